//! Writes OpenMetrics text for series that are built during a scrape.
//!
//! Their labels contain names chosen by clients, and `prometheus-client` does not escape label values.

use std::fmt::{Display, Write as _};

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
        let _ = writeln!(self.text, "# HELP klamm_{name} {help}.\n# TYPE klamm_{name} {kind}");
    }

    /// Writes one sample of the current family.
    pub(crate) fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let labels: Vec<_> =
            labels.iter().map(|(name, text)| format!("{name}=\"{}\"", escaped(text))).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let _ = writeln!(self.text, "klamm_{}{suffix}{labels} {value}", self.family);
    }

    /// Writes the `_count` and `_sum` samples for `count` events that took `total_us` in total.
    pub(crate) fn count_and_sum(&mut self, labels: &[(&str, &str)], count: u64, total_us: u64) {
        self.sample("_count", labels, count);
        self.sample("_sum", labels, total_us as f64 / 1e6);
    }
}
