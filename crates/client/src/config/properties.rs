//! Unvalidated properties as the user supplied them, each with its origin.

use klamm_util::properties::{decode_properties, parse_properties};

use crate::error::Error;

/// A set of client settings that uses Kafka's property names, such as the contents of a `client.properties`
/// file.
///
/// If a key is set more than once, the last value wins. One set can configure every kind of client, because
/// each client reads only the keys that apply to it. The [`properties`](crate::properties) module lists all
/// keys.
///
/// A value can contain the references `${env:NAME}`, `${file:PATH:KEY}` and `${directory:PATH:NAME}`
/// (KIP-297). They are resolved when a client connects.
///
/// # Examples
///
/// ```
/// use klamm_client::Properties;
///
/// let properties = Properties::new()
///     .set("bootstrap.servers", "127.0.0.1:9092")
///     .set("linger.ms", 5)
///     .set("linger.ms", 20);
/// assert_eq!(properties.get("linger.ms"), Some("20"));
/// ```
#[derive(Clone, Default)]
pub struct Properties {
    pub(super) entries: Vec<Entry>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: String,
    /// Where the entry was read from, as `file:line`.
    pub(super) origin: Option<String>,
    /// Whether the value is used as it is, without trimming it or resolving references.
    pub(super) is_verbatim: bool,
}

impl Entry {
    pub(super) fn error(&self, problem: String) -> Error {
        Error::Config { origin: self.origin.clone(), key: self.key.clone(), problem }
    }
}

impl Properties {
    /// Creates an empty set of properties.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Parses text in Java's properties format, encoded as UTF-8, Latin-1 or UTF-16.
    ///
    /// `name` identifies the source in error messages. Such files often hold keys for other libraries too, so
    /// a client logs a warning for an unknown key from a file instead of failing.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the text is in another encoding, or contains a malformed `\u` escape.
    pub fn parse(name: &str, content: &[u8]) -> Result<Self, Error> {
        let invalid = |problem: String| Error::Config { origin: None, key: name.to_owned(), problem };
        let text = decode_properties(content).map_err(|error| invalid(error.to_string()))?;
        let properties = parse_properties(&text).map_err(|error| invalid(error.to_string()))?;
        let entries = properties.into_iter().map(|property| Entry {
            // Only librdkafka has these keys, and its files have no escapes.
            value: match &*property.key {
                "sasl.username" | "sasl.password" => property.raw_value,
                _ => property.value,
            },
            key: property.key,
            origin: Some(format!("{name}:{}", property.line)),
            is_verbatim: false,
        });
        Ok(Self { entries: entries.collect() })
    }

    /// Sets a property, overriding any earlier value.
    ///
    /// The value is validated when a client connects.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.entries.push(Entry {
            key: key.to_owned(),
            value: value.to_string(),
            origin: None,
            is_verbatim: false,
        });
        self
    }

    /// Sets a property to exactly this value, without trimming spaces or resolving `${…}` references.
    ///
    /// Use this for a value that someone else has entered, such as a password.
    #[must_use]
    pub fn set_verbatim(mut self, key: &str, value: impl ToString) -> Self {
        self.entries.push(Entry {
            key: key.to_owned(),
            value: value.to_string(),
            origin: None,
            is_verbatim: true,
        });
        self
    }

    /// Adds all properties of `overrides`, which take precedence over the existing ones.
    #[must_use]
    pub fn and(mut self, overrides: &Self) -> Self {
        self.entries.extend_from_slice(&overrides.entries);
        self
    }

    /// Returns the last value that was set for `key`, as it was written.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().filter(|(name, _)| *name == key).last().map(|(_, value)| value)
    }

    /// Iterates over all keys and values in the order in which they were set, including overridden values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.entries.iter().map(|entry| (&*entry.key, &*entry.value))
    }
}

/// Shows only the keys, because values may contain passwords.
impl std::fmt::Debug for Properties {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter().map(|(key, _)| key)).finish()
    }
}
