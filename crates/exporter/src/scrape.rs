//! Collects the attributes of one scrape, and writes them in Prometheus' text format.
//!
//! **Invariants:**
//! - The output is valid whatever the rules are: no series or label appears twice, and every name has only allowed characters.
//! - The rules run once for each attribute, unless their result contains its value.
//! - An attribute that a scrape has not seen is forgotten.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_util::prometheus::{Label, write_family, write_sample};
use klamm_util::sort::SharedSort;

use crate::attribute::{Attribute, Value};
use crate::config::Config;
use crate::rule::{Mapping, MetricType};

const RESERVED_SUFFIXES: [&str; 4] = ["_total", "_info", "_created", "_bucket"];

/// The exporter's major version, on which the names depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Generation {
    /// Names are as the rules give them. Of two equal series, one is dropped.
    V0,
    /// Counters end in `_total`, and nothing else does. Equal series are told apart by the label `_objectname`.
    V1,
}

/// Applies one configuration file to successive scrapes.
pub struct Exporter {
    config: Config,
    generation: Generation,
    /// By `domain<properties><>attribute`.
    entries: BTreeMap<Box<str>, Entry>,
    /// The help text of each family, by its name.
    families: BTreeMap<Arc<str>, String>,
    key_buffer: String,
}

struct Entry {
    /// `None` if the attribute is not exported.
    series: Option<Series>,
    /// The kind of value for which `series` stays valid, if there is one.
    valid_for: Option<ValueKind>,
    /// The attribute's value in this scrape.
    value: f64,
    is_seen: bool,
}

struct Series {
    family: Arc<str>,
    /// The names and values of the labels, in the order of their names.
    labels: Box<[(Box<str>, Box<str>)]>,
    metric_type: MetricType,
    fixed_value: Option<f64>,
    factor: f64,
}

/// What a pattern such as `: (\d+)` can tell about a number.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ValueKind(Option<std::cmp::Ordering>);

/// One line of the output.
struct Sample<'a> {
    key: &'a str,
    series: &'a Series,
    value: f64,
}

impl Exporter {
    /// Creates an exporter that has seen no attribute yet.
    #[must_use]
    pub fn new(config: Config, generation: Generation) -> Self {
        Self {
            config,
            generation,
            entries: BTreeMap::new(),
            families: BTreeMap::new(),
            key_buffer: String::new(),
        }
    }

    /// Adds an attribute to the current scrape.
    pub fn add(&mut self, attribute: &Attribute<'_>) {
        self.key_buffer.clear();
        attribute.write_bean(&mut self.key_buffer);
        self.key_buffer.push_str(attribute.name);
        let kind = attribute.value.number().map(|number| ValueKind(number.partial_cmp(&0.0)));
        let value = attribute.value.number().unwrap_or(f64::NAN);

        let known = self.entries.get_mut(self.key_buffer.as_str());
        if let Some(entry) = known.filter(|entry| kind.is_some() && entry.valid_for == kind) {
            entry.value = value;
            entry.is_seen = true;
            return;
        }

        let mapping = self.config.map(attribute);
        let valid_for = kind.filter(|_| !mapping.as_ref().is_some_and(|mapping| mapping.depends_on_value));
        let series = mapping.and_then(|mapping| self.series(attribute, mapping));
        self.entries
            .insert(self.key_buffer.as_str().into(), Entry { series, valid_for, value, is_seen: true });
    }

    /// Ends the scrape, and returns the families whose names `is_wanted` accepts.
    pub fn finish(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> String {
        self.entries.retain(|_, entry| std::mem::take(&mut entry.is_seen));
        self.families.retain(|name, _| Arc::strong_count(name) > 1);

        let mut families: BTreeMap<&str, Vec<Sample<'_>>> = BTreeMap::new();
        for (key, entry) in &self.entries {
            let Some(series) = &entry.series else { continue };
            let value = series.fixed_value.unwrap_or(entry.value) * series.factor;
            families.entry(&series.family).or_default().push(Sample { key, series, value });
        }

        let mut text = String::new();
        for (family, samples) in families {
            let first_type = samples[0].series.metric_type;
            let is_uniform = samples.iter().all(|sample| sample.series.metric_type == first_type);
            let metric_type = if is_uniform { first_type } else { MetricType::Untyped };
            let has_suffix = self.generation == Generation::V1 && metric_type == MetricType::Counter;
            let name = [family, if has_suffix { "_total" } else { "" }].concat();

            if is_wanted(&name) {
                write_family(&mut text, &name, metric_type.name(), &self.families[family]);
                self.write_samples(&name, samples, &mut text);
            }
        }
        text
    }

    fn write_samples(&self, name: &str, mut samples: Vec<Sample<'_>>, text: &mut String) {
        samples.shared_sort_by_key(|sample| &sample.series.labels);
        if self.generation == Generation::V0 {
            samples.dedup_by_key(|sample| &sample.series.labels);
        }
        let has_duplicates = samples.windows(2).any(|pair| pair[0].series.labels == pair[1].series.labels);

        for Sample { key, series, value } in samples {
            let own = series.labels.iter().map(|(name, value)| -> Label<'_> { (name, value) });
            let object_name: Label<'_> = ("_objectname", &key);
            let labels = Vec::from_iter(has_duplicates.then_some(object_name).into_iter().chain(own));
            write_sample(text, name, &labels, &format_args!("{value:?}"));
        }
    }

    /// Returns `None` if the result has no name or no number.
    fn series(&mut self, attribute: &Attribute<'_>, mapping: Mapping) -> Option<Series> {
        let fixed_value = match (&mapping.value, attribute.value) {
            (Some(text), _) => Some(text.trim().parse().ok()?),
            (None, Value::Text(_)) => return None,
            (None, _) => None,
        };

        let full_name = safe_name(&mapping.name, self.config.lowercases_names);
        let is_inferred = self.config.infers_counters && full_name.ends_with("_total");
        let metric_type = if is_inferred { MetricType::Counter } else { mapping.metric_type };
        let name = if self.generation == Generation::V1 {
            without_reserved_suffixes(&full_name)
        } else {
            &full_name
        };
        if name.is_empty() {
            return None;
        }

        let mut labels = BTreeMap::new();
        for [name, value] in mapping.labels.iter().filter(|label| !label.contains(&String::new())) {
            labels.insert(safe_name(&name.replace(':', "_"), self.config.lowercases_labels), value);
        }
        labels.remove("_objectname");
        let labels = labels.into_iter().map(|(name, value)| (name.into(), value.as_str().into())).collect();

        let family = self.families.entry(name.into());
        let name = family.key().clone();
        family.or_insert_with(|| mapping.help.unwrap_or_else(|| default_help(attribute)));
        Some(Series { family: name, labels, metric_type, fixed_value, factor: mapping.factor })
    }
}

fn default_help(attribute: &Attribute<'_>) -> String {
    let [name, kind] = ["name", "type"].map(|key| attribute.property(key).unwrap_or("null"));
    format!("{}:name={name},type={kind},attribute={}", attribute.domain, attribute.name)
}

/// Replaces each run of characters that Prometheus does not allow, and of underscores, with one underscore.
fn safe_name(name: &str, lowercases: bool) -> String {
    let mut safe =
        String::from(if name.starts_with(|first: char| first.is_ascii_digit()) { "_" } else { "" });
    for character in name.chars() {
        if character.is_ascii_alphanumeric() || character == ':' {
            safe.push(if lowercases { character.to_ascii_lowercase() } else { character });
        } else if !safe.ends_with('_') {
            safe.push('_');
        }
    }
    safe
}

fn without_reserved_suffixes(mut name: &str) -> &str {
    while let Some(shorter) = RESERVED_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix)) {
        name = shorter;
    }
    name
}
