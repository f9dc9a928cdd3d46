//! Properties as they were given, unchecked, each with where it stood.

use klamm_protocol::properties::{decode_text, parse_properties};

use crate::error::Error;

/// Settings under Kafka's names, such as a `client.properties`; of two for one key the later counts.
///
/// One set serves all kinds of clients: each takes its own keys. `${env:NAME}` and `${file:PATH:KEY}` in a value are
/// looked up when a client connects (KIP-297).
#[derive(Clone, Default)]
pub struct Properties {
    pub(super) entries: Vec<Entry>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) value: String,
    /// `file:line`.
    pub(super) origin: Option<String>,
    /// Not to be trimmed or looked up.
    pub(super) is_verbatim: bool,
}

impl Entry {
    pub(super) fn error(&self, problem: String) -> Error {
        Error::Config { origin: self.origin.clone(), key: self.key.clone(), problem }
    }
}

impl Properties {
    /// None yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Reads Java's properties format, in UTF-8, Latin-1 or UTF-16; `name` is for messages. Files hold keys of other
    /// libraries too, so an unknown key in one is a warning in the log, not an error.
    ///
    /// # Errors
    /// A malformed `\u` escape.
    pub fn parse(name: &str, content: &[u8]) -> Result<Self, Error> {
        let properties = parse_properties(&decode_text(content)).map_err(|error| Error::Config {
            origin: None,
            key: name.to_owned(),
            problem: error.to_string(),
        })?;
        let entries = properties.into_iter().map(|it| Entry {
            key: it.key,
            value: it.value,
            origin: Some(format!("{name}:{}", it.line)),
            is_verbatim: false,
        });
        Ok(Self { entries: entries.collect() })
    }

    /// With one more.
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

    /// The same for a value that somebody else has typed, such as a password: its spaces count, and `${…}` is just text.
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

    /// With all of `stronger` on top.
    #[must_use]
    pub fn and(mut self, stronger: &Self) -> Self {
        self.entries.extend_from_slice(&stronger.entries);
        self
    }

    /// The value that counts for `key`, as it was written.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().filter(|entry| entry.0 == key).last().map(|entry| entry.1)
    }

    /// Keys and values, the weakest first.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.entries.iter().map(|entry| (&*entry.key, &*entry.value))
    }
}

/// Keys alone: values hold passwords.
impl std::fmt::Debug for Properties {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter().map(|entry| entry.0)).finish()
    }
}
