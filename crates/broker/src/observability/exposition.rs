//! Collects the series that the broker builds during a scrape.

use std::fmt::Display;

use klamm_util::prometheus::{Label, write_family, write_sample};

/// The label value that stands for all clients beyond a cap.
pub(crate) const OTHER: &str = "other";
const LABEL_BYTES_MAX: usize = 128;

/// Truncates a client-chosen name for use as a label value.
pub(crate) fn label(name: &str) -> &str {
    &name[..name.floor_char_boundary(LABEL_BYTES_MAX)]
}

/// The text written so far, without the final `# EOF`.
#[derive(Default)]
pub(crate) struct Exposition {
    pub(crate) text: String,
    family: &'static str,
}

impl Exposition {
    /// Starts the metric family `klamm_NAME`.
    pub(crate) fn family(&mut self, name: &'static str, kind: &str, help: &str) {
        self.family = name;
        write_family(&mut self.text, &format!("klamm_{name}"), kind, &format!("{help}."));
    }

    /// Writes one sample of the current family.
    pub(crate) fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        let labels = Vec::from_iter(labels.iter().map(|(name, text)| -> Label<'_> { (name, text) }));
        write_sample(&mut self.text, &format!("klamm_{}{suffix}", self.family), &labels, &value);
    }

    /// Writes the `_count` and `_sum` samples for `count` events that took `total_us` in total.
    pub(crate) fn count_and_sum(&mut self, labels: &[(&str, &str)], count: u64, total_us: u64) {
        self.sample("_count", labels, count);
        self.sample("_sum", labels, total_us as f64 / 1e6);
    }
}
