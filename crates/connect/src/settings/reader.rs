//! Typed access to a configuration.
//!
//! The code that reads a setting is also its only definition. The reader records each key that is requested, so
//! that it can describe the settings to the REST API and report every other key as unknown. A getter never fails:
//! it records the problem and returns a substitute, so that one pass finds all problems.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use fancy_regex::Regex;
use klamm_util::nearest::nearest_key;

pub type Config = BTreeMap<String, String>;

/// A view of the keys that start with one prefix. All views of a configuration share their findings.
#[derive(Clone)]
pub struct Settings<'a> {
    config: &'a Config,
    prefix: String,
    findings: Rc<RefCell<Findings>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub key: String,
    pub message: String,
}

#[derive(Clone, Debug)]
pub struct Definition {
    /// The name of the type in Kafka's `ConfigDef`.
    pub kind: &'static str,
    pub default: Option<String>,
    pub is_required: bool,
    pub choices: Vec<&'static str>,
}

/// A regular expression that must match a whole text.
#[derive(Clone, Debug)]
pub struct Pattern(pub Regex);

#[derive(Default)]
struct Findings {
    definitions: BTreeMap<String, Definition>,
    problems: Vec<Problem>,
    ignored: Vec<String>,
    java_families: Option<&'static str>,
}

impl<'a> Settings<'a> {
    pub fn new(config: &'a Config) -> Self {
        Self { config, prefix: String::new(), findings: Rc::default() }
    }

    pub fn within(&self, prefix: &str) -> Self {
        Self { prefix: self.full_key(prefix), ..self.clone() }
    }

    /// Returns a view for reading settings a second time, whose findings are discarded.
    pub fn unrecorded(&self) -> Self {
        Self { findings: Rc::default(), ..self.clone() }
    }

    /// Returns the view of the whole configuration.
    pub fn root(&self) -> Self {
        Self { prefix: String::new(), ..self.clone() }
    }

    /// Returns whether `connector.class` is one of Klamm's names. Each has a hyphen, which no Java class can have.
    pub fn has_own_class(&self) -> bool {
        self.config.get("connector.class").is_some_and(|class| class.contains('-'))
    }

    /// Returns whether the connector is a source whose records follow Debezium's even where that loses something.
    pub fn imitates_debezium(&self) -> bool {
        self.config.get("connector.class").is_some_and(|class| class.trim().ends_with("PostgresConnector"))
    }

    pub fn full_key(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    pub fn problem(&self, key: &str, message: impl ToString) {
        self.findings
            .borrow_mut()
            .problems
            .push(Problem { key: self.full_key(key), message: message.to_string() });
    }

    /// Returns the value without surrounding spaces, or `None` if it is missing or empty.
    pub fn optional(&self, key: &str) -> Option<&'a str> {
        self.read(key, "STRING", None)
    }

    pub fn text(&self, key: &str, default: &str) -> String {
        self.read(key, "STRING", Some(default.to_owned())).unwrap_or(default).to_owned()
    }

    /// Returns the value exactly as it was given, even if it is empty.
    pub fn verbatim(&self, key: &str) -> Option<&'a str> {
        self.optional(key);
        self.config.get(&self.full_key(key)).map(String::as_str)
    }

    pub fn password(&self, key: &str) -> Option<String> {
        self.read(key, "PASSWORD", None);
        self.config.get(&self.full_key(key)).filter(|value| !value.is_empty()).cloned()
    }

    pub fn required(&self, key: &str) -> String {
        let value = self.optional(key);
        self.update_definition(key, |definition| definition.is_required = true);
        if value.is_none() {
            self.problem(key, "is required");
        }
        value.unwrap_or_default().to_owned()
    }

    pub fn flag(&self, key: &str, default: bool) -> bool {
        match self.read(key, "BOOLEAN", Some(default.to_string())).map(|text| text.to_lowercase().parse()) {
            Some(Ok(value)) => value,
            Some(Err(_)) => {
                self.problem(key, "must be true or false");
                default
            }
            None => default,
        }
    }

    pub fn number(&self, key: &str, default: i64, range: RangeInclusive<i64>) -> i64 {
        let Some(text) = self.read(key, "LONG", Some(default.to_string())) else { return default };
        text.parse().ok().filter(|number| range.contains(number)).unwrap_or_else(|| {
            self.problem(key, format!("must be a whole number from {} to {}", range.start(), range.end()));
            default
        })
    }

    /// Returns one of `choices`, ignoring case. The first choice is the default.
    pub fn choice(&self, key: &str, choices: &[&'static str]) -> &'static str {
        let value = self.read(key, "STRING", Some(choices[0].to_owned())).unwrap_or(choices[0]);
        self.update_definition(key, |definition| definition.choices = choices.to_vec());
        choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(value)).unwrap_or_else(|| {
            let expected = if choices.len() == 1 { "the only supported value is" } else { "must be one of" };
            self.problem(key, format!("{expected} {}", choices.join(", ")));
            choices[0]
        })
    }

    pub fn list(&self, key: &str) -> Vec<String> {
        let items = self.read(key, "LIST", None).unwrap_or_default().split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    pub fn required_list(&self, key: &str) -> Vec<String> {
        self.required(key);
        self.list(key)
    }

    /// Reads a list of `NAME:VALUE` pairs.
    pub fn pairs(&self, key: &str) -> Vec<(String, String)> {
        let pair = |item: String| {
            let parts = item.split_once(':');
            if parts.is_none() {
                self.problem(key, "each item must be two names that are separated by a colon");
            }
            parts.map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
        };
        self.list(key).into_iter().filter_map(pair).collect()
    }

    pub fn pattern(&self, key: &str, text: &str) -> Option<Pattern> {
        let regex = Regex::new(text).and_then(|_| Regex::new(&format!("^(?:{text})$")));
        regex
            .map_err(|error| self.problem(key, format!("is not a valid regular expression: {error}")))
            .ok()
            .map(Pattern)
    }

    /// Reads a list of regular expressions that ignore case. A comma inside braces does not end an expression.
    pub fn patterns(&self, key: &str) -> Vec<Pattern> {
        let mut texts: Vec<String> = Vec::new();
        for part in self.list(key) {
            match texts.last_mut().filter(|last| last.rfind('{') > last.rfind('}')) {
                Some(last) => *last += &format!(",{part}"),
                None => texts.push(part),
            }
        }
        texts.iter().filter_map(|text| self.pattern(key, &format!("(?i){text}"))).collect()
    }

    /// Returns all settings whose keys start with `prefix`, without the prefix.
    pub fn all_within(&self, prefix: &str) -> Vec<(&'a str, &'a str)> {
        let full_prefix = self.full_key(prefix);
        let entries = self
            .config
            .iter()
            .filter_map(|(key, value)| Some((key.strip_prefix(&full_prefix)?, value.as_str())));
        entries.inspect(|(key, _)| _ = self.optional(&format!("{prefix}{key}"))).collect()
    }

    /// Accepts keys that only tune Java's implementation. A key that ends with a period is a prefix.
    pub fn ignore(&self, keys: &[&str]) {
        let full_keys: Vec<String> = keys.iter().map(|key| self.full_key(key)).collect();
        let is_listed = |key: &&String| {
            full_keys
                .iter()
                .any(|full_key| full_key == *key || full_key.ends_with('.') && key.starts_with(full_key))
        };
        self.findings.borrow_mut().ignored.extend(self.config.keys().filter(is_listed).cloned());
    }

    /// Rejects a setting that has been replaced by another.
    pub fn reject_replaced(&self, key: &str, replacement: &str) {
        self.ignore(&[key]);
        if self.config.contains_key(&self.full_key(key)) {
            self.problem(key, format!("is obsolete; use {replacement}"));
        }
    }

    /// Rejects those of the keys that are set.
    pub fn reject_if_set(&self, keys: &[&str]) {
        self.ignore(keys);
        for key in keys.iter().filter(|key| self.unrecorded().optional(key).is_some()) {
            self.problem(key, "is not supported");
        }
    }

    /// Accepts the keys of this view that nothing has read so far.
    pub fn ignore_unread(&self) {
        let unread = self.unread_keys().into_iter().filter(|key| key.starts_with(&self.prefix));
        self.findings.borrow_mut().ignored.extend(unread.map(str::to_owned));
    }

    /// Returns the keys that nothing has read.
    pub fn unread_keys(&self) -> Vec<&'a str> {
        let findings = self.findings.borrow();
        let unread = self
            .config
            .keys()
            .filter(|key| !findings.definitions.contains_key(*key) && !findings.ignored.contains(key));
        unread.map(String::as_str).collect()
    }

    /// Declares the prefixes, separated by spaces, of the Java class's settings that this connector does not support.
    pub fn declare_java_families(&self, families: &'static str) {
        self.findings.borrow_mut().java_families = Some(families);
    }

    /// Returns whether an unread key has no effect in Java either, and is not a misspelling of one that has.
    pub fn is_foreign(&self, key: &str) -> bool {
        const COMMON_FAMILIES: &str = "admin.override. errors. header.converter key.converter klamm. offsets.storage. \
            predicates transforms value.converter";
        let findings = self.findings.borrow();
        let Some(families) = findings.java_families.filter(|_| !self.has_own_class()) else { return false };
        !COMMON_FAMILIES
            .split_whitespace()
            .chain(families.split_whitespace())
            .any(|family| key.starts_with(family))
            && nearest_key(
                key,
                findings
                    .definitions
                    .keys()
                    .map(String::as_str)
                    .filter(|known| known.len().abs_diff(key.len()) <= 2),
            )
            .is_none()
    }

    pub fn reject_unknown(&self, key: &str) {
        let findings = self.findings.borrow();
        let message = match nearest_key(key, findings.definitions.keys().map(String::as_str)) {
            Some(nearest) => format!("is not a supported setting; did you mean {nearest}?"),
            None => "is not a supported setting".to_owned(),
        };
        drop(findings);
        self.problem(key, message);
    }

    pub fn problems(&self) -> Vec<Problem> {
        self.findings.borrow().problems.clone()
    }

    pub fn definitions(&self) -> BTreeMap<String, Definition> {
        self.findings.borrow().definitions.clone()
    }

    pub fn ignored_keys(&self) -> Vec<String> {
        self.findings.borrow().ignored.clone()
    }

    fn read(&self, key: &str, kind: &'static str, default: Option<String>) -> Option<&'a str> {
        let key = self.full_key(key);
        let value = self.config.get(&key).map(|value| value.trim()).filter(|value| !value.is_empty());
        let definition = Definition { kind, default, is_required: false, choices: Vec::new() };
        self.findings.borrow_mut().definitions.entry(key).or_insert(definition);
        value
    }

    fn update_definition(&self, key: &str, update: impl FnOnce(&mut Definition)) {
        self.findings.borrow_mut().definitions.entry(self.full_key(key)).and_modify(update);
    }
}

impl Problem {
    pub fn new(key: &str, message: impl ToString) -> Self {
        Self { key: key.to_owned(), message: message.to_string() }
    }

    /// Returns one line for each problem.
    pub fn join(problems: &[Self]) -> String {
        problems
            .iter()
            .map(|problem| format!("{}: {}", problem.key, problem.message))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

impl Pattern {
    /// Returns the expression as the user wrote it.
    pub fn text(&self) -> &str {
        let text = self.0.as_str();
        text.strip_prefix("^(?:")
            .and_then(|text| text.strip_suffix(")$"))
            .unwrap_or(text)
            .trim_start_matches("(?i)")
    }

    pub fn matches(&self, text: &str) -> bool {
        self.0.is_match(text).unwrap_or(false)
    }
}

/// A name that Kafka does not accept for a topic.
#[derive(Debug, thiserror::Error)]
#[error(
    "{name:?} is not a valid topic name; use up to 249 ASCII letters, digits, periods, hyphens and underscores"
)]
pub struct InvalidTopic {
    name: String,
}

/// Checks Kafka's rules for topic names. The error shows the name, because a transform may have produced it.
pub fn check_topic_name(name: &str) -> Result<(), InvalidTopic> {
    klamm_protocol::topics::check_topic_name(name).map_err(|_| InvalidTopic { name: name.to_owned() })
}

/// Parses `KEY=VALUE` pairs that are separated by spaces.
#[cfg(test)]
pub fn config_of(text: &str) -> Config {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_pass_finds_every_problem() {
        let pairs = [
            ("a.count", "x"),
            ("a.flag", " TRUE "),
            ("tabels", "t"),
            ("jvm.heap", "1"),
            ("match", "a{1,2}, b"),
        ];
        let config = Config::from(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let settings = Settings::new(&config);

        assert_eq!(settings.within("a.").number("count", 3, 1..=9), 3);
        assert!(settings.within("a.").flag("flag", false));
        assert_eq!(
            Vec::from_iter(settings.patterns("match").iter().map(|pattern| pattern.matches("AA"))),
            [true, false]
        );
        settings.required("tables");
        settings.ignore(&["jvm."]);
        settings.unread_keys().into_iter().for_each(|key| settings.reject_unknown(key));

        assert_eq!(
            Problem::join(&settings.problems()),
            "a.count: must be a whole number from 1 to 9\ntables: is required\n\
             tabels: is not a supported setting; did you mean tables?"
        );
    }
}
