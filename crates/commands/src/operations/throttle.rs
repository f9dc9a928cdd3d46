//! Replication throttles for reassignments.
//!
//! A throttle consists of a rate on each broker and, on each topic, lists of the replicas to which the rate
//! applies. In-sync traffic of a listed replica also uses up the rate, so only moving partitions are listed.
//! A list that is `*` belongs to the operator and is never changed.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::Result;
use klamm_admin::cluster::state::{ClusterState, partition_of};
use klamm_admin::cluster::throttles::{FOLLOWER_LIST, LEADER_LIST, Lists, fetch_lists, partition_in};
use klamm_admin::sizes::parse_byte_rate;
use klamm_balance::Move;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{Admin, ErrorCode};

use super::rates::{self, REPLICATION_RATES, ReplacedRates};
use crate::support::spec::InvalidValue;

/// Parses bytes per second, such as `50MiB`, `50MB/s` or `1000000`.
pub(crate) fn parse_rate(text: &str) -> Result<NonZeroU64, InvalidValue> {
    parse_byte_rate(text).ok().and_then(NonZeroU64::new).ok_or(InvalidValue::ByteRate)
}

/// Sets the rate on every live broker, and keeps the standing rates in `replaced`.
pub(crate) async fn set_rates(
    admin: &Admin,
    replaced: &mut ReplacedRates,
    bytes_per_second: u64,
) -> Result<()> {
    let is_resumed =
        replaced.is_empty() && fetch_lists(admin).await?.values().any(|entries| !entries.contains("*"));
    replaced.replace(admin, &REPLICATION_RATES, bytes_per_second, is_resumed).await
}

/// Lists the replicas of `throttled`, and removes the entries of partitions for which `keeps` is false.
pub(crate) async fn update_lists(
    admin: &Admin,
    throttled: &[Move],
    keeps: &dyn Fn(&str, i32) -> bool,
) -> Result<ListUpdate> {
    let current = fetch_lists(admin).await?;
    let wanted = edited(&current, throttled, keeps);
    let mut changes = BTreeMap::<_, BTreeMap<_, _>>::new();
    for key @ (topic, list) in
        current.keys().chain(wanted.keys()).filter(|key| current.get(key) != wanted.get(key))
    {
        let change = wanted.get(key).map_or(ConfigChange::Delete, |entries| {
            ConfigChange::Set(crate::support::report::to_strings(entries).join(","))
        });
        changes
            .entry(ConfigResource::new(ConfigKind::Topic, topic))
            .or_default()
            .insert((*list).to_owned(), change);
    }
    let mut results = admin.alter_configs(changes).await?;
    results.0.retain(|_, result| {
        !result.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION))
    });
    results.all()?;
    Ok(ListUpdate { has_changed: wanted != current, remaining: wanted })
}

pub(crate) struct ListUpdate {
    pub(crate) has_changed: bool,
    remaining: Lists,
}

impl ListUpdate {
    /// Restores the brokers' standing rates, unless a throttled topic `is_moving`.
    ///
    /// If none are known, another tool may have set the rates. With `deletes_unknown`, they are then deleted, unless a
    /// list still depends on them.
    pub(crate) async fn restore_rates(
        &self,
        admin: &Admin,
        replaced: &mut ReplacedRates,
        is_moving: &dyn Fn(&str) -> bool,
        deletes_unknown: bool,
    ) -> Result<()> {
        if self.remaining.keys().any(|(topic, _)| is_moving(topic)) {
            if !replaced.is_empty() {
                tracing::warn!(
                    "the brokers keep the throttle, because other throttled moves are still running"
                );
            }
            return Ok(());
        }

        if !replaced.restore(admin).await? && deletes_unknown && self.remaining.is_empty() {
            rates::delete(admin).await?;
        }
        Ok(())
    }
}

/// Returns the broker that needs the highest rate merely to keep up with the growth of the moving
/// partitions, and that rate. A leader sends each new record to all its followers.
pub(super) fn highest_demand(
    before: &ClusterState,
    after: &ClusterState,
    elapsed: Duration,
) -> Option<(i32, u64)> {
    let mut sent = BTreeMap::<i32, u64>::new();
    let mut received = sent.clone();
    for running in after.running_moves() {
        let Some(leader) = running.leader else { continue };
        let Some(old_size) = before.replica_size(&partition_of(&running), leader) else { continue };
        let growth = running.size_bytes.saturating_sub(old_size);
        for id in running.adding() {
            *received.entry(id).or_default() += growth;
        }
        *sent.entry(leader).or_default() +=
            growth * (running.from.len() + running.adding().count()).saturating_sub(1) as u64;
    }
    let (id, bytes) = sent.into_iter().chain(received).max_by_key(|(_, bytes)| *bytes)?;
    Some((id, (bytes as f64 / elapsed.as_secs_f64()) as u64))
}

fn edited(current: &Lists, throttled: &[Move], keeps: &dyn Fn(&str, i32) -> bool) -> Lists {
    let mut lists = current.clone();
    for ((topic, _), entries) in &mut lists {
        entries.retain(|entry| partition_in(entry).is_none_or(|index| keeps(topic, index)));
    }
    for change in throttled.iter().filter(|change| change.adding().next().is_some()) {
        for (list, brokers) in
            [(LEADER_LIST, change.from.clone()), (FOLLOWER_LIST, change.adding().collect())]
        {
            let entries = lists.entry((change.topic.clone(), list)).or_default();
            if !entries.contains("*") {
                entries.extend(brokers.iter().map(|id| format!("{}:{id}", change.index)));
            }
        }
    }
    lists.retain(|_, entries| !entries.is_empty());
    lists
}

#[cfg(test)]
mod tests {
    use super::*;
    use klamm_admin::cluster::state::{BrokerState, PartitionState};

    fn lists(leaders: &[&str], followers: &[&str]) -> Lists {
        let lists = [(LEADER_LIST, leaders), (FOLLOWER_LIST, followers)]
            .into_iter()
            .filter(|(_, entries)| !entries.is_empty());
        lists
            .map(|(list, entries)| {
                (("t".to_owned(), list), entries.iter().map(ToString::to_string).collect())
            })
            .collect()
    }

    #[test]
    fn finished_entries_are_replaced_by_starting_ones_and_a_wildcard_stays() {
        let starting = [Move { topic: "t".into(), index: 2, from: vec![1], to: vec![3], ..Move::default() }];
        let current = lists(&["0:1", "1:1"], &["0:2", "1:2"]);
        assert_eq!(
            edited(&current, &starting, &|_, index| index == 1),
            lists(&["1:1", "2:1"], &["1:2", "2:3"])
        );
        assert_eq!(edited(&current, &[], &|_, _| false), Lists::new());
        assert_eq!(edited(&lists(&["*"], &["0:2"]), &starting, &|_, _| false), lists(&["*"], &["2:3"]));
    }

    #[test]
    fn rates_have_units_and_are_positive() {
        let rate = |text| parse_rate(text).ok().map(NonZeroU64::get);
        assert_eq!(["7", "2KiB", "3 MB/s"].map(rate), [Some(7), Some(2_048), Some(3_000_000)]);
        assert_eq!(["0", "", "-1", "1.5", "9999999999999GiB"].map(rate), [None; 5]);
        assert_eq!(rate("1.5M"), Some(1_572_864));
    }

    #[test]
    fn a_leader_needs_the_growth_once_for_each_follower() {
        let name = klamm_client::TopicPartition::new("t", 0);
        let moving = PartitionState {
            replicas: vec![1, 2, 3],
            leader: Some(1),
            adding: vec![3],
            ..Default::default()
        };
        let with_size = |size| ClusterState {
            brokers: [(1, BrokerState { sizes: Some([(name.clone(), size)].into()), ..Default::default() })]
                .into(),
            partitions: [(name.clone(), moving.clone())].into(),
        };
        assert_eq!(highest_demand(&with_size(100), &with_size(600), Duration::from_secs(5)), Some((1, 200)));
    }
}
