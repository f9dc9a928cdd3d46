//! The values that the settings of a topic, group or broker have, and those that they would have if they were removed.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::{ConfigChange, ConfigEntry, ConfigKind, ConfigResource, ConfigSource};
use klamm_client::{Admin, Error};
use klamm_util::ordered::CollectOrdered;

/// How many resources are described at once. The full description of thousands takes hundreds of MiB, here and in the broker.
pub const DESCRIBED_MAX: usize = 500;
const DEFAULT_RETENTION: &str = "log.retention.ms";

/// The settings of one resource, by key.
pub type Settings = BTreeMap<String, Setting>;

/// A setting that is not a secret.
#[derive(Clone, Debug, Default)]
pub struct Setting {
    /// The value that is set on the resource itself.
    pub own: Option<String>,
    /// The value that applies without `own`, if it is known.
    pub inherited: Option<String>,
}

impl Setting {
    /// Returns the value that applies, if it is known.
    #[must_use]
    pub fn value(&self) -> Option<&str> {
        self.own.as_deref().or(self.inherited.as_deref())
    }

    /// Returns the value that would apply after `change`, if it is known.
    #[must_use]
    pub fn value_after(&self, change: &ConfigChange) -> Option<String> {
        let joined = |items: BTreeSet<&str>| Vec::from_iter(items).join(",");
        match change {
            ConfigChange::Set(value) => Some(value.clone()),
            ConfigChange::Delete => self.inherited.clone(),
            ConfigChange::Append(added) => Some(joined(&items(self.value()?) | &items(added))),
            ConfigChange::Subtract(removed) => Some(joined(&items(self.value()?) - &items(removed))),
        }
    }
}

/// Interprets the description of a resource.
#[must_use]
pub fn settings_of(entries: BTreeMap<String, ConfigEntry>, own_source: ConfigSource) -> Settings {
    let setting = |entry: ConfigEntry| {
        let next = entry.synonyms.iter().find(|(source, ..)| *source != own_source);
        let next = next.and_then(|(_, key, value)| in_milliseconds(key, value.as_deref()?));
        if entry.source == own_source {
            Setting { own: entry.value, inherited: next }
        } else {
            Setting { own: None, inherited: entry.value }
        }
    };
    entries
        .into_iter()
        .filter(|(_, entry)| !entry.is_sensitive)
        .map(|(key, entry)| (key, setting(entry)))
        .collect_ordered()
}

/// Completes the inherited values. The cluster-wide resource lists only what has been set, and no resource names
/// `log.retention.hours` as its default.
///
/// # Errors
/// Fails if the cluster cannot be reached, or if the cluster-wide resource is among `resources` and no broker describes itself.
pub async fn inherit_broker_defaults(
    admin: &Admin,
    resources: &mut BTreeMap<ConfigResource, Settings>,
) -> Result<(), Error> {
    let all_brokers = ConfigResource::new(ConfigKind::Broker, "");
    let results = admin.describe_configs(admin.list_config_resources(ConfigKind::Broker).await?).await?;
    if resources.contains_key(&all_brokers) && results.values().all(Result::is_err) {
        return results.all().map(drop);
    }

    // A value is unknown if the brokers disagree.
    let mut defaults = BTreeMap::<String, Option<String>>::new();
    for (key, value) in results.successes().into_values().flat_map(defaults_of) {
        defaults.entry(key).or_insert(value.clone()).take_if(|first| Some(&*first) != value.as_ref());
    }

    for (key, setting) in resources.values_mut().flatten() {
        if setting.inherited.is_none() && ["retention.ms", DEFAULT_RETENTION].contains(&key.as_str()) {
            setting.inherited = defaults.get(DEFAULT_RETENTION).cloned().flatten();
        }
    }
    if let Some(settings) = resources.get_mut(&all_brokers) {
        for (key, value) in defaults {
            settings.entry(key).or_default().inherited = value;
        }
    }
    Ok(())
}

/// Returns whether a broker that has been given `wanted` may report it as `reported`.
#[must_use]
pub fn is_same_value(reported: &str, wanted: &str) -> bool {
    let wanted = wanted.trim();
    if let Ok(number) = reported.parse::<i64>() {
        return wanted.parse() == Ok(number);
    }
    if let Some(number) = reported.parse::<f64>().ok().filter(|number| number.is_finite()) {
        return wanted.parse() == Ok(number);
    }
    if matches!(reported, "true" | "false") {
        return wanted.eq_ignore_ascii_case(reported);
    }

    // The order matters in a list of delays.
    let numbers =
        |list: &str| list.split(',').map(|item| item.trim().parse::<u64>().ok()).collect::<Option<Vec<_>>>();
    numbers(reported).map_or(items(reported) == items(wanted), |delays| Some(delays) == numbers(wanted))
}

pub(crate) fn items(list: &str) -> BTreeSet<&str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).collect_ordered()
}

/// Returns the values that a broker would have without any dynamic setting.
fn defaults_of(entries: BTreeMap<String, ConfigEntry>) -> BTreeMap<String, Option<String>> {
    let is_static = |source: ConfigSource| matches!(source, ConfigSource::File | ConfigSource::Default);
    let default = |entry: &ConfigEntry| match entry.synonyms.iter().find(|(source, ..)| is_static(*source)) {
        _ if is_static(entry.source) => entry.value.clone(),
        synonym => synonym.and_then(|(_, key, value)| in_milliseconds(key, value.as_deref()?)),
    };
    let mut defaults: BTreeMap<_, _> = entries
        .iter()
        .filter(|(_, entry)| !entry.is_sensitive)
        .map(|(key, entry)| (key.clone(), default(entry)))
        .collect_ordered();

    let keys = [DEFAULT_RETENTION, "log.retention.minutes", "log.retention.hours"];
    let retention = keys.into_iter().find_map(|key| in_milliseconds(key, defaults.get(key)?.as_deref()?));
    defaults.insert(DEFAULT_RETENTION.to_owned(), retention);
    defaults
}

/// A setting in milliseconds can inherit from one in hours or minutes.
fn in_milliseconds(key: &str, value: &str) -> Option<String> {
    let unit_ms = match key.rsplit('.').next() {
        Some("hours") => 3_600_000,
        Some("minutes") => 60_000,
        _ => return Some(value.to_owned()),
    };
    Some(value.trim().parse::<i64>().ok()?.saturating_mul(unit_ms).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_compared_as_a_broker_reads_them() {
        let equal = [
            ("0.0", "0"),
            ("1.0E-4", "0.0001"),
            ("true", "True"),
            ("compact,delete", "delete, compact"),
            ("7", " 07"),
        ];
        for (reported, wanted) in equal {
            assert!(is_same_value(reported, wanted), "{reported} and {wanted}");
        }
        for (reported, wanted) in
            [("9223372036854775807", "9223372036854775806"), ("dlq.a", "dlq.A"), ("delete", "")]
        {
            assert!(!is_same_value(reported, wanted), "{reported} and {wanted}");
        }
    }
}
