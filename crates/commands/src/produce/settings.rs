//! What `klamm produce` needs to know about a topic's settings.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use klamm_admin::format::iso_time;
use klamm_admin::units::describe_value;
use klamm_client::Admin;
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_util::ordered::CollectOrdered;

use crate::support::spec::now_ms;

/// Kafka's default, which is assumed if the topic's setting cannot be read.
const DEFAULT_RETENTION_MS: i64 = 7 * 86_400_000;

/// A topic's settings. It is empty if they cannot be read.
#[derive(Default)]
pub(super) struct Settings(BTreeMap<String, String>);

/// The age at which a topic deletes records by the timestamps that they arrive with.
pub(super) struct Retention {
    oldest_kept_ms: i64,
    description: String,
}

impl Settings {
    /// A topic that does not exist yet gets the defaults of a broker.
    pub(super) async fn fetch(admin: &Admin, topic: &str, exists: bool) -> Self {
        let fetch = async {
            let resource = match exists {
                true => ConfigResource::new(ConfigKind::Topic, topic),
                false => ConfigResource::new(
                    ConfigKind::Broker,
                    admin.describe_cluster().await.ok()?.brokers.first()?.id,
                ),
            };
            let entries = admin.describe_configs([resource]).await.ok()?.one().ok()?.into_iter();
            let values = entries
                .filter_map(|(key, entry)| Some((key.trim_start_matches("log.").to_owned(), entry.value?)));
            Some(values.collect_ordered())
        };
        Self(fetch.await.unwrap_or_default())
    }

    /// Returns `None` if that is not known.
    pub(super) fn is_compacted(&self) -> Option<bool> {
        Some(self.get("cleanup.policy")?.contains("compact"))
    }

    pub(super) fn retention(&self) -> Option<Retention> {
        let in_ms = |key, unit_ms| Some(self.get(key)?.parse::<i64>().ok()?.saturating_mul(unit_ms));
        let known_ms = in_ms("retention.ms", 1)
            .or(in_ms("retention.minutes", 60_000))
            .or(in_ms("retention.hours", 3_600_000));
        let deletes = self.get("cleanup.policy").is_none_or(|policy| policy.contains("delete"))
            && self.get("message.timestamp.type") != Some("LogAppendTime");

        let retention_ms = Some(known_ms.unwrap_or(DEFAULT_RETENTION_MS)).filter(|ms| deletes && *ms >= 0)?;
        let description = match known_ms {
            Some(ms) => {
                format!("the topic's retention.ms of {}", describe_value("retention.ms", &ms.to_string()))
            }
            None => "the usual retention of 7 days (the topic's own cannot be read)".to_owned(),
        };
        Some(Retention { oldest_kept_ms: now_ms().saturating_sub(retention_ms), description })
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }
}

impl Retention {
    pub(super) fn check(&self, timestamp_ms: i64) -> Result<()> {
        if timestamp_ms >= self.oldest_kept_ms {
            return Ok(());
        }
        let time = iso_time(timestamp_ms)
            .map_or(timestamp_ms.to_string(), |time| format!("{timestamp_ms} ({time})"));
        bail!(
            "the timestamp {time} is older than {}, so the record would soon be deleted; raise the topic's retention.ms, \
             give the records another time with --timestamp, or add --accept-expired",
            self.description
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_is_refused_only_if_retention_would_delete_its_record() {
        let is_refused = |pairs: &[(&str, &str)]| {
            let settings =
                pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect_ordered();
            Settings(settings)
                .retention()
                .is_some_and(|retention| retention.check(now_ms() - 7_200_000).is_err())
        };
        let hour = ("retention.ms", "3600000");
        assert!(is_refused(&[hour]) && is_refused(&[("retention.hours", "1")]));
        for other in [
            ("retention.ms", "-1"),
            ("cleanup.policy", "compact"),
            ("message.timestamp.type", "LogAppendTime"),
        ] {
            assert!(!is_refused(&[hour, other]), "{other:?}");
        }
    }
}
