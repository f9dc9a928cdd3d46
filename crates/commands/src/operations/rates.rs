//! Replaces the brokers' throttle rates for the duration of a move, and restores them.
//!
//! A Klamm broker stores the replaced rates in a setting that changes together with the rates, so any later command can
//! restore them. Apache Kafka has no such setting, and only the command that replaced its rates knows them.

use std::collections::BTreeMap;

use anyhow::Result;
use klamm_admin::cluster::state::{number, settings_by_broker};
use klamm_admin::cluster::throttles::REPLACED;
use klamm_client::Admin;
use klamm_client::admin::{ConfigChange, ConfigEntry, ConfigKind, ConfigResource, ConfigSource};
use klamm_util::ordered::CollectOrdered;

pub(super) const REPLICATION_RATES: [&str; 2] =
    ["leader.replication.throttled.rate", "follower.replication.throttled.rate"];
pub(super) const DIRECTORY_RATE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";
const RATES: [&str; 3] = [REPLICATION_RATES[0], REPLICATION_RATES[1], DIRECTORY_RATE];

type Changes = BTreeMap<String, ConfigChange>;
type Replacements = BTreeMap<&'static str, Replacement>;

#[derive(Clone, Copy)]
struct Replacement {
    standing: Option<u64>,
    temporary: u64,
}

/// The rates that this command has replaced.
#[derive(Default)]
pub(crate) struct ReplacedRates(BTreeMap<ConfigResource, Replacements>);

impl ReplacedRates {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets these rates on every live broker. `is_resumed` says that a throttled move was begun earlier, whose rates are
    /// not the standing ones.
    pub(super) async fn replace(
        &mut self,
        admin: &Admin,
        keys: &[&'static str],
        rate: u64,
        is_resumed: bool,
    ) -> Result<()> {
        let mut changes = BTreeMap::new();
        for (broker, settings) in settings_by_broker(admin, &all_keys()).await?.all()? {
            let mut current = BrokerRates::read(&settings);
            if current.stored.is_none() && !self.0.contains_key(&broker) {
                current.own.retain(|_, _| !is_resumed);
                warn_of_unstored(&broker, keys, &current);
            }
            let remembered = self.0.entry(broker.clone()).or_default();
            changes.insert(broker, current.replace(remembered, keys, rate));
        }
        apply(admin, changes).await
    }

    /// Restores the rates that this command or an earlier one has replaced. Returns whether there were any.
    pub(super) async fn restore(&mut self, admin: &Admin) -> Result<bool> {
        let mut changes = BTreeMap::new();
        for (broker, settings) in settings_by_broker(admin, &all_keys()).await? {
            let remembered = self.0.get(&broker).cloned();
            // A command without a throttle needs no permission to read the settings.
            if settings.is_ok() || remembered.is_some() {
                changes.insert(broker, BrokerRates::read(&settings?).restore(remembered.unwrap_or_default()));
            }
        }
        for broker in self.0.keys().filter(|broker| !changes.contains_key(broker)) {
            tracing::warn!(
                "{broker} is down and keeps its throttle; run `klamm cluster reassign --cancel` once it is back"
            );
        }

        changes.retain(|_, changes| !changes.is_empty());
        let has_restored = !changes.is_empty();
        apply(admin, changes).await?;
        self.0.clear();
        Ok(has_restored)
    }
}

/// Deletes the replication rates of every live broker, as Kafka's tool does after a move.
pub(super) async fn delete(admin: &Admin) -> Result<()> {
    let deletions: Changes = REPLICATION_RATES.map(|key| (key.to_owned(), ConfigChange::Delete)).into();
    let brokers = admin.list_config_resources(ConfigKind::Broker).await?;
    apply(admin, brokers.into_iter().map(|broker| (broker, deletions.clone())).collect_ordered()).await
}

fn all_keys() -> Vec<&'static str> {
    RATES.into_iter().chain([REPLACED]).collect()
}

async fn apply(admin: &Admin, changes: BTreeMap<ConfigResource, Changes>) -> Result<()> {
    Ok(admin.alter_configs(changes).await?.all().map(drop)?)
}

fn warn_of_unstored(broker: &ConfigResource, keys: &[&str], current: &BrokerRates) {
    for (key, rate) in current.own.iter().filter(|(key, _)| keys.contains(key)) {
        match rate {
            Some(rate) => {
                tracing::warn!("if this command ends before its moves, set {key}={rate} on {broker} again")
            }
            None => tracing::warn!("{broker} does not reveal its {key}; set it again after the moves"),
        }
    }
}

/// What one broker reports.
struct BrokerRates {
    /// The rates that are set for this broker alone, with their values unless the broker hides them.
    own: BTreeMap<&'static str, Option<u64>>,
    /// `None` if the broker does not know [`REPLACED`].
    stored: Option<Replacements>,
}

impl BrokerRates {
    fn read(settings: &BTreeMap<String, ConfigEntry>) -> Self {
        let own_rate = |key: &'static str| {
            settings
                .get(key)
                .filter(|entry| entry.source == ConfigSource::Broker)
                .map(|entry| (key, number(entry)))
        };
        Self {
            own: RATES.into_iter().filter_map(own_rate).collect_ordered(),
            stored: settings.get(REPLACED).and_then(|entry| entry.value.as_deref()).map(parse),
        }
    }

    /// Returns the rate to which `key` returns. A rate that an operator has set during the move becomes the standing one.
    fn standing(&self, key: &str, replacement: Option<&Replacement>) -> Option<u64> {
        let current = self.own.get(key).copied().flatten();
        replacement
            .filter(|replaced| current == Some(replaced.temporary))
            .map_or(current, |replaced| replaced.standing)
    }

    fn replace(&self, remembered: &mut Replacements, keys: &[&'static str], rate: u64) -> Changes {
        remembered.extend(self.stored.iter().flatten());
        let mut changes = Changes::new();
        for key in keys {
            let standing = self.standing(key, remembered.get(key));
            remembered.insert(key, Replacement { standing, temporary: rate });
            changes.insert((*key).to_owned(), ConfigChange::Set(rate.to_string()));
        }

        if self.stored.is_some() {
            changes.insert(REPLACED.to_owned(), ConfigChange::Set(format(remembered)));
        }
        changes
    }

    /// Every replaced rate is written, because the broker's report may lag behind the replacement.
    fn restore(&self, mut remembered: Replacements) -> Changes {
        remembered.extend(self.stored.iter().flatten());
        let mut changes = Changes::new();
        for (key, replacement) in &remembered {
            let standing = self.standing(key, Some(replacement));
            changes.insert(
                (*key).to_owned(),
                standing.map_or(ConfigChange::Delete, |rate| ConfigChange::Set(rate.to_string())),
            );
        }

        if self.stored.is_some() && !changes.is_empty() {
            changes.insert(REPLACED.to_owned(), ConfigChange::Delete);
        }
        changes
    }
}

fn parse(text: &str) -> Replacements {
    let parse_item = |item: &str| {
        let (name, rates) = item.split_once(':')?;
        let (standing, temporary) = rates.split_once(':')?;
        let key = RATES.into_iter().find(|key| *key == name)?;
        Some((key, Replacement { standing: standing.parse().ok(), temporary: temporary.parse().ok()? }))
    };
    text.split(',').filter_map(parse_item).collect_ordered()
}

fn format(replacements: &Replacements) -> String {
    let items = replacements.iter().map(|(key, Replacement { standing, temporary })| {
        format!("{key}:{}:{temporary}", standing.map_or(String::new(), |rate| rate.to_string()))
    });
    Vec::from_iter(items).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: &str = REPLICATION_RATES[0];

    fn broker(is_klamm: bool) -> BrokerRates {
        BrokerRates { own: [(LEADER, Some(100))].into(), stored: is_klamm.then(Replacements::new) }
    }

    impl BrokerRates {
        fn apply(&mut self, changes: Changes) {
            for (name, change) in changes {
                let text = if let ConfigChange::Set(text) = change { text } else { String::new() };
                match RATES.into_iter().find(|key| *key == name) {
                    Some(key) => self.own.extend([(key, text.parse().ok())]),
                    None => *self.stored.as_mut().expect("only Klamm has the setting") = parse(&text),
                }
            }
            self.own.retain(|_, rate| rate.is_some());
        }
    }

    #[test]
    fn a_later_command_restores_the_rates_from_before_the_first_throttle() {
        let mut rates = broker(true);
        for rate in [1, 2] {
            rates.apply(rates.replace(&mut Replacements::new(), &REPLICATION_RATES, rate));
            assert_eq!(rates.own[LEADER], Some(rate));
        }

        rates.apply(rates.restore(Replacements::new()));
        assert_eq!(rates.own, broker(true).own);
        assert!(rates.restore(Replacements::new()).is_empty());
    }

    #[test]
    fn the_same_command_restores_the_rates_of_a_kafka_broker() {
        let mut rates = broker(false);
        let mut remembered = Replacements::new();
        for _ in 0..2 {
            rates.apply(rates.replace(&mut remembered, &REPLICATION_RATES, 1));
        }

        rates.apply(rates.restore(remembered));
        assert_eq!(rates.own, broker(false).own);
    }

    #[test]
    fn a_rate_that_is_set_during_the_move_stays() {
        let mut rates = broker(true);
        rates.apply(rates.replace(&mut Replacements::new(), &REPLICATION_RATES, 1));
        rates.own.insert(LEADER, Some(7));

        rates.apply(rates.restore(Replacements::new()));
        assert_eq!(rates.own, [(LEADER, Some(7))].into());
    }
}
