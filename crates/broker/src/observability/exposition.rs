//! OpenMetrics text for series that are made at a scrape. Their labels hold what clients have chosen, and
//! `prometheus-client` writes label values without escaping them.

use std::fmt::{Display, Write as _};

/// The label of everybody beyond a cap.
pub(crate) const OTHER: &str = "other";
const LABEL_BYTES_MAX: usize = 128;

/// What is kept of a name that a client has chosen.
pub(crate) fn label(name: &str) -> &str {
    &name[..name.floor_char_boundary(LABEL_BYTES_MAX)]
}

/// The text so far, without its `# EOF`.
#[derive(Default)]
pub(crate) struct Exposition {
    pub(crate) text: String,
    family: &'static str,
}

impl Exposition {
    /// Begins `klamm_NAME`.
    pub(crate) fn family(&mut self, name: &'static str, kind: &str, help: &str) {
        self.family = name;
        let _ = writeln!(self.text, "# HELP klamm_{name} {help}.\n# TYPE klamm_{name} {kind}");
    }

    /// One line of the family that was begun last.
    pub(crate) fn sample(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let labels: Vec<_> =
            labels.iter().map(|(name, text)| format!("{name}=\"{}\"", escaped(text))).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let _ = writeln!(self.text, "klamm_{}{suffix}{labels} {value}", self.family);
    }

    /// The two lines of so many events that took so long together.
    pub(crate) fn timed(&mut self, labels: &[(&str, &str)], count: u64, took_us: u64) {
        self.sample("_count", labels, count);
        self.sample("_sum", labels, took_us as f64 / 1e6);
    }
}
