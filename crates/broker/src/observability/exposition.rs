//! Collects the series that the broker builds during a scrape.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use klamm_util::prometheus::{Label, write_family, write_sample};

/// The label value that stands for all clients beyond a cap.
pub(crate) const OTHER: &str = "other";
const LABEL_BYTES_MAX: usize = 128;

/// Truncates a client-chosen name for use as a label value.
pub(crate) fn label(name: &str) -> &str {
    &name[..name.floor_char_boundary(LABEL_BYTES_MAX)]
}

/// The label value under which the series are added up whose names a caller may not see. No topic can have this name.
const HIDDEN: &str = "(hidden)";

/// The names that a caller may see in the labels of `/metrics`.
#[derive(Clone, Debug, Default)]
pub enum VisibleNames {
    /// Those of all topics, groups, users and clients.
    #[default]
    All,
    /// None but these.
    Only {
        /// The visible topics.
        topics: BTreeSet<String>,
        /// The visible groups.
        groups: BTreeSet<String>,
    },
}

/// A scrape that is being written.
#[derive(Default)]
pub(crate) struct Exposition {
    text: String,
    family: &'static str,
    visible: VisibleNames,
    /// Whether the family has durations, of which the longest counts instead of the sum.
    takes_maximum: bool,
    /// The family's series with hidden names, by their labels and their suffix.
    hidden: BTreeMap<(Vec<(String, String)>, String), f64>,
}

impl VisibleNames {
    /// What an anonymous caller of a secured node sees.
    pub const NONE: Self = Self::Only { topics: BTreeSet::new(), groups: BTreeSet::new() };

    fn hides(&self, (label, name): (&str, &str)) -> bool {
        let Self::Only { topics, groups } = self else { return false };
        match label {
            "topic" => !topics.contains(name),
            "group" => !groups.contains(name),
            _ => matches!(label, "user" | "client_id" | "software" | "name"),
        }
    }
}

impl Exposition {
    pub(crate) fn showing(visible: VisibleNames) -> Self {
        Self { visible, ..Self::default() }
    }

    /// Starts the metric family `klamm_NAME`.
    pub(crate) fn family(&mut self, name: &'static str, kind: &str, help: &str) {
        self.write_hidden();
        self.family = name;
        self.takes_maximum = kind == "gauge" && name.ends_with("_seconds");
        write_family(&mut self.text, &format!("klamm_{name}"), kind, &format!("{help}."));
    }

    /// Writes one sample of the current family.
    pub(crate) fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        self.add_sample(suffix, labels, &value);
    }

    fn add_sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: &dyn Display) {
        if !labels.iter().any(|label| self.visible.hides(*label)) {
            let labels = Vec::from_iter(labels.iter().map(|(name, text)| -> Label<'_> { (name, text) }));
            return write_sample(&mut self.text, &format!("klamm_{}{suffix}", self.family), &labels, value);
        }

        let shown = |label: &(&str, &str)| {
            (label.0.to_owned(), if self.visible.hides(*label) { HIDDEN } else { label.1 }.to_owned())
        };
        let total = self.hidden.entry((labels.iter().map(shown).collect(), suffix.to_owned())).or_default();
        let value: f64 = value.to_string().parse().unwrap_or_default();
        *total = if self.takes_maximum { total.max(value) } else { *total + value };
    }

    fn write_hidden(&mut self) {
        for ((labels, suffix), total) in std::mem::take(&mut self.hidden) {
            let labels = Vec::from_iter(labels.iter().map(|(name, text)| -> Label<'_> { (name, text) }));
            write_sample(&mut self.text, &format!("klamm_{}{suffix}", self.family), &labels, &total);
        }
    }

    /// Returns the text, without the final `# EOF`.
    pub(crate) fn finish(mut self) -> String {
        self.write_hidden();
        self.text
    }

    /// Writes the `_count` and `_sum` samples for `count` events that took `total_us` in total.
    pub(crate) fn count_and_sum(&mut self, labels: &[(&str, &str)], count: u64, total_us: u64) {
        self.sample("_count", labels, count);
        self.sample("_sum", labels, total_us as f64 / 1e6);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_whose_names_are_hidden_are_added_up() {
        let topics = ["public".to_owned()].into();
        let mut out = Exposition::showing(VisibleNames::Only { topics, groups: BTreeSet::new() });
        out.family("bytes", "counter", "Bytes");
        for (topic, value) in [("merger", 1), ("public", 2), ("pay", 4)] {
            out.sample("_total", &[("topic", topic)], value);
        }
        out.family("errors", "counter", "Errors");
        out.sample("_total", &[("user", "alice"), ("api", "Fetch")], 1);

        let text = out.finish();
        assert_eq!(
            Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))),
            [
                r#"klamm_bytes_total{topic="public"} 2"#,
                r#"klamm_bytes_total{topic="(hidden)"} 5"#,
                r#"klamm_errors_total{user="(hidden)",api="Fetch"} 1"#
            ]
        );
    }
}
