//! What the operator has chosen to copy, and how.

use std::num::NonZeroU64;

use klamm_protocol::schedule::schedule_topic_of;
use regex::Regex;

/// A name that only an ACL for all topics or groups covers.
pub(crate) const PROBE_NAME: &str = "0-klamm-mirror-probe";

/// Selects names. Each pattern must match a whole name.
#[derive(Clone, Debug)]
pub struct NameFilter {
    /// The names to include.
    pub include: Regex,
    /// The names to leave out, even if they are included.
    pub exclude: Vec<Regex>,
}

/// What to copy.
#[derive(Clone, Debug)]
pub struct Selection {
    /// The topics, by their names on the source. Those that begin with two underscores are never copied.
    pub topics: NameFilter,
    /// The groups whose offsets and settings are copied.
    pub groups: NameFilter,
    /// What is put before each topic's name on the target.
    pub prefix: String,
    /// Whether a topic is refused if the target's schema registry has given its schemas' IDs to others.
    pub checks_schemas: bool,
}

/// The options of a running mirror.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Whether the source's ACLs are copied.
    pub has_acls: bool,
    /// The topic settings that do not follow the source. A later entry takes precedence.
    pub overrides: Vec<Override>,
    /// The most bytes to read from the source in a second.
    pub bytes_per_second_max: Option<NonZeroU64>,
    /// The time from which a new copy has its records, unless the topic is compacted.
    pub start_ms: Option<i64>,
    /// The number of replicas of a new topic.
    pub replication_factor: Option<i16>,
}

/// Decides where a topic setting gets its value.
#[derive(Clone, Debug)]
pub struct Override {
    /// The topics, by their names on the source.
    pub topics: Regex,
    /// The setting.
    pub key: String,
    /// Its value.
    pub value: OverrideValue,
}

/// The value of an [`Override`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OverrideValue {
    /// This value.
    Fixed(String),
    /// Whichever value the target has.
    Target,
    /// The source's value, which ends an earlier override.
    Source,
}

impl NameFilter {
    /// Returns whether `name` is selected.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.include.is_match(name) && !self.excludes(name)
    }

    /// Returns whether `name` is left out on purpose.
    #[must_use]
    pub fn excludes(&self, name: &str) -> bool {
        self.exclude.iter().any(|pattern| pattern.is_match(name))
    }

    /// Returns a filter that also includes `name`, unless it is left out on purpose.
    #[must_use]
    pub fn and(&self, name: &str) -> Self {
        let include = Regex::new(&format!("(?:{})|^{}$", self.include, regex::escape(name)));
        Self { include: include.unwrap_or_else(|_| self.include.clone()), exclude: self.exclude.clone() }
    }

    /// Describes the loss if the schedule topic of `target` is neither copied nor left out on purpose.
    #[must_use]
    pub fn missing_schedule(&self, target: &str, is_copied: &dyn Fn(&str) -> bool) -> Option<String> {
        let name = schedule_topic_of(target);
        (!is_copied(&name) && !self.excludes(&name)).then(|| {
            format!(
                "its scheduled records are in {name}, which is not selected or not visible; add it to --topics and allow \
                 access to it, or leave it out with --exclude-topics"
            )
        })
    }

    /// Returns whether the filter includes everything that it does not exclude, rather than certain names.
    #[must_use]
    pub fn selects_any_name(&self) -> bool {
        self.include.is_match(PROBE_NAME)
    }
}

impl Selection {
    pub(crate) fn has_topic(&self, name: &str) -> bool {
        !name.starts_with("__") && self.topics.contains(name)
    }

    pub(crate) fn target_name(&self, source_name: &str) -> String {
        format!("{}{source_name}", self.prefix)
    }
}
