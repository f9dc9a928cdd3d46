//! What a running mirror publishes about itself.

use std::collections::BTreeMap;
use std::fmt;

use klamm_util::prometheus::{kind_of, write_family, write_sample};

use crate::clusters::now_ms;
use crate::findings::{Finding, Kind};
use crate::progress::Activity;
use crate::shared::Shared;

/// The state of a running mirror. It is displayed in Prometheus's text format.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metrics {
    /// The topics that are being mirrored, by their names on the source.
    pub topics: BTreeMap<String, TopicMetrics>,
    /// The number of partitions that are being copied.
    pub copying_count: usize,
    /// The number of partitions that are being verified or are unavailable.
    pub waiting_count: usize,
    /// The number of partitions that need an operator.
    pub stopped_count: usize,
    /// The bytes that this process has written.
    pub copied_bytes: u64,
    /// The age of the group offsets that were last copied.
    pub groups_lag_ms: i64,
    /// Whether the target has taken over.
    pub is_fenced: bool,
    /// Everything that is wrong, apart from warnings.
    pub problems: Vec<Finding>,
}

/// How far a topic is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicMetrics {
    /// The sum over its partitions.
    pub lag_offsets: i64,
    /// The time since all its partitions were last known to be complete.
    pub lag_ms: i64,
}

impl Metrics {
    pub(crate) fn of(shared: &Shared, started_at_ms: i64) -> Self {
        let now = now_ms();
        let is_fenced = shared.layout().is_fenced();
        let mut metrics = Self {
            copied_bytes: shared.copied_bytes.get(),
            groups_lag_ms: if is_fenced {
                0
            } else {
                now - shared.groups_at_ms.get().unwrap_or(started_at_ms)
            },
            is_fenced,
            problems: shared
                .findings
                .borrow()
                .values()
                .flatten()
                .filter(|finding| finding.kind != Kind::Warning)
                .cloned()
                .collect(),
            ..Self::default()
        };

        for (name, progress) in shared.progress.borrow().iter() {
            let topic = metrics.topics.entry(name.topic.to_string()).or_default();
            topic.lag_offsets += progress.lag_offsets();
            topic.lag_ms = topic.lag_ms.max(progress.lag_ms(now));
            match progress.activity {
                Activity::Copying => metrics.copying_count += 1,
                Activity::Starting | Activity::Waiting => metrics.waiting_count += 1,
                Activity::Stopped => metrics.stopped_count += 1,
            }
        }
        metrics
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut family = |name: &str, help: &str, samples: Vec<(Option<(&str, &str)>, f64)>| {
            let mut text = String::new();
            write_family(&mut text, name, kind_of(name), help);
            for (label, value) in samples {
                match label {
                    Some((label, content)) => write_sample(&mut text, name, &[(label, &content)], &value),
                    None => write_sample(&mut text, name, &[], &value),
                }
            }
            f.write_str(&text)
        };
        let single = |value: f64| vec![(None, value)];
        let by_topic = |value: fn(&TopicMetrics) -> f64| {
            self.topics.iter().map(|(name, topic)| (Some(("topic", name.as_str())), value(topic))).collect()
        };
        let states = [
            ("copying", self.copying_count),
            ("waiting", self.waiting_count),
            ("stopped", self.stopped_count),
        ];
        let states = states.map(|(state, count)| (Some(("state", state)), count as f64));

        family(
            "klamm_mirror_lag_seconds",
            "The time since the copy was last known to be complete.",
            by_topic(|topic| topic.lag_ms as f64 / 1e3),
        )?;
        family(
            "klamm_mirror_lag_offsets",
            "The offsets that remain to be copied.",
            by_topic(|topic| topic.lag_offsets as f64),
        )?;
        family(
            "klamm_mirror_group_lag_seconds",
            "The age of the group offsets that were last copied.",
            single(self.groups_lag_ms as f64 / 1e3),
        )?;
        family("klamm_mirror_partitions", "The number of mirrored partitions.", states.into())?;
        family(
            "klamm_mirror_problems",
            "The number of problems, which /health lists.",
            single(self.problems.len() as f64),
        )?;
        family(
            "klamm_mirror_fenced",
            "Whether the target has taken over, so that nothing is copied.",
            single(u8::from(self.is_fenced).into()),
        )?;
        family(
            "klamm_mirror_copied_bytes_total",
            "The bytes that have been written to the target.",
            single(self.copied_bytes as f64),
        )
    }
}
