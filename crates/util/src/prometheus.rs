//! Writes Prometheus's text format.
//!
//! `prometheus-client` cannot write summaries, which the broker reports, or the older format of the JMX exporter.

use std::fmt::{Display, Write as _};

/// The name and the value of a label.
pub type Label<'a> = (&'a str, &'a dyn Display);

/// Returns `counter` or `gauge`, as a family's name implies.
#[must_use]
pub fn kind_of(name: &str) -> &'static str {
    if name.ends_with("_total") { "counter" } else { "gauge" }
}

/// Starts a family. An empty help text is left out.
pub fn write_family(text: &mut String, name: &str, kind: &str, help: &str) {
    if !help.is_empty() {
        text.extend(["# HELP ", name, " ", &help.replace('\\', r"\\").replace('\n', r"\n"), "\n"]);
    }
    text.extend(["# TYPE ", name, " ", kind, "\n"]);
}

/// Writes one sample.
pub fn write_sample(text: &mut String, name: &str, labels: &[Label<'_>], value: &dyn Display) {
    text.push_str(name);
    for (index, label) in labels.iter().enumerate() {
        text.push(if index == 0 { '{' } else { ',' });
        write_label(text, *label);
    }
    // Writing to a String cannot fail.
    let _ = writeln!(text, "{} {value}", if labels.is_empty() { "" } else { "}" });
}

fn write_label(text: &mut String, (name, value): Label<'_>) {
    text.extend([name, "=\""]);
    let start = text.len();
    let _ = write!(text, "{value}");
    if text[start..].bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\n')) {
        let value = text.split_off(start);
        text.push_str(&value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"));
    }
    text.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_can_break_a_line() {
        let mut text = String::new();
        write_family(&mut text, "a_total", kind_of("a_total"), "One\ntwo");
        write_sample(&mut text, "a_total", &[("group", &"\"\\\n"), ("partition", &1)], &2.5);
        write_sample(&mut text, "a_total", &[], &3);
        let lines = [
            r"# HELP a_total One\ntwo",
            "# TYPE a_total counter",
            r#"a_total{group="\"\\\n",partition="1"} 2.5"#,
            "a_total 3",
        ];
        assert_eq!(Vec::from_iter(text.lines()), lines);
    }
}
