//! Properties that have been validated against the table, with the table's defaults as a fallback.

use std::collections::BTreeMap;

use klamm_util::nearest::nearest_key;
use klamm_util::providers::{LookupError, Reference, replace_references};

use super::properties::{Entry, Properties};
use super::table::{ALIASES, CLASS_KEYS, Definition, Key, Kind, MSK_PACKAGE, Role, TABLE};
use crate::error::Error;

/// Resolves a `${provider:argument}` reference to its value or to an error. Returns `None` if the
/// provider is unknown.
pub(crate) type Provider<'a> = &'a dyn Fn(Reference<'_>) -> Option<Result<String, LookupError>>;

/// Prefixes of keys that the client ignores without a warning.
///
/// Java uses `config.providers` to declare providers that are built in here. The other keys belong to the
/// command line and the serializers.
const IGNORED_PREFIXES: [&str; 6] =
    ["config.providers", "connect.url", "klamm.monitor", "schema.registry.", "basic.auth.", "bearer.auth."];

/// If one of these is misspelt, the default sends records in plaintext, or reads aborted ones.
const SAFEGUARDS: [&str; 2] = ["security.protocol", "isolation.level"];

#[derive(Clone, Default)]
pub(crate) struct ConfigValues {
    explicit: BTreeMap<Key, Entry>,
    /// The unknown keys that came from files, each with its warning.
    pub(crate) unknown: BTreeMap<String, Error>,
}

impl ConfigValues {
    pub(crate) fn check(properties: &Properties, role: Role, provider: Provider<'_>) -> Result<Self, Error> {
        Self::check_among(properties, role, provider, &[])
    }

    /// Like [`check`](Self::check), and also considers `other_keys` when it suggests a fix for an unknown key.
    pub(crate) fn check_among(
        properties: &Properties,
        role: Role,
        provider: Provider<'_>,
        other_keys: &[&'static str],
    ) -> Result<Self, Error> {
        let mut latest_entries = BTreeMap::new();
        for entry in &properties.entries {
            latest_entries.insert(java_name(&entry.key), entry);
        }

        let mut values = Self::default();
        for (name, entry) in latest_entries {
            if let Some(definition) = TABLE.iter().find(|definition| definition.name == name) {
                if [role, Role::Any].contains(&definition.role) {
                    values.explicit.insert(definition.key, checked_entry(entry, definition, provider)?);
                }
            } else if let Some((_, reader, package)) = CLASS_KEYS.iter().find(|(key, ..)| *key == name) {
                let class = entry.value.trim();
                if name.starts_with("sasl.") && class.starts_with(MSK_PACKAGE) {
                    // Either of AWS's handlers selects IAM.
                    let handler = Entry { value: "msk-iam".to_owned(), ..entry.clone() };
                    values.explicit.insert(Key::SaslLoginCallbackHandlerClass, handler);
                } else if [role, Role::Any].contains(reader)
                    && !class.is_empty()
                    && !class.starts_with(package)
                {
                    return Err(entry.error(format!(
                        "{class} is a Java class, which this client cannot load; remove the property"
                    )));
                }
            } else if !IGNORED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                // A file often holds keys for other libraries too, so most unknown keys in it are no error.
                let error = unknown_key_error(entry, other_keys);
                let is_safeguard = nearest_key(name, SAFEGUARDS.into_iter())
                    .is_some_and(|key| properties.get(key).is_none());
                if entry.origin.is_none() || is_safeguard {
                    return Err(error);
                }
                values.unknown.insert(name.to_owned(), error);
            }
        }
        Ok(values)
    }

    /// Returns the properties that another client inherits, under their Java names. They say how to reach the
    /// cluster and authenticate.
    pub(crate) fn common(&self) -> Properties {
        let common = TABLE.iter().filter(|definition| definition.role == Role::Any);
        let entries = common.filter_map(|Definition { key, name, .. }| {
            Some(Entry { key: (*name).to_owned(), ..self.explicit.get(key)?.clone() })
        });
        Properties { entries: entries.collect() }
    }

    /// Returns a copy in which `key` has its default value.
    pub(crate) fn without(&self, key: Key) -> Self {
        let mut copy = self.clone();
        copy.explicit.remove(&key);
        copy
    }

    pub(crate) fn is_set(&self, key: Key) -> bool {
        self.explicit.contains_key(&key)
    }

    pub(crate) fn text(&self, key: Key) -> &str {
        self.explicit.get(&key).map_or(key.default_value(), |entry| &entry.value)
    }

    pub(crate) fn optional(&self, key: Key) -> Option<&str> {
        Some(self.text(key)).filter(|text| !text.is_empty())
    }

    pub(crate) fn list(&self, key: Key) -> impl Iterator<Item = &str> {
        items(self.text(key))
    }

    /// Returns whether the client connects to the controllers instead of the brokers.
    pub(crate) fn addresses_controllers(&self) -> bool {
        self.text(Key::BootstrapServers).is_empty() && !self.text(Key::BootstrapControllers).is_empty()
    }

    pub(crate) fn flag(&self, key: Key) -> bool {
        self.text(key) == "true"
    }

    pub(crate) fn number<T: std::str::FromStr>(&self, key: Key) -> T {
        self.text(key).parse().ok().expect("the property's range fits the requested type")
    }

    #[cfg(feature = "tls")]
    pub(crate) fn fraction(&self, key: Key) -> Result<f64, Error> {
        let parsed = self.text(key).parse::<f64>().ok().filter(|part| (0.0..=1.0).contains(part));
        parsed.ok_or_else(|| self.error(key, "must be from 0 to 1"))
    }

    pub(crate) fn error(&self, key: Key, problem: impl ToString) -> Error {
        match self.explicit.get(&key) {
            Some(entry) => entry.error(problem.to_string()),
            None => Error::Config { origin: None, key: key.name().to_owned(), problem: problem.to_string() },
        }
    }

    #[cfg(test)]
    pub(crate) fn from_text(role: Role, text: &str) -> Result<Self, Error> {
        let provider = |reference: Reference<'_>| {
            (reference.provider == "env").then(|| Ok(reference.argument.len().to_string()))
        };
        Self::check(&Properties::parse("f", text.replace(' ', "\n").as_bytes())?, role, &provider)
    }
}

/// Translates one of librdkafka's names, and returns any other name unchanged.
fn java_name(name: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, java_name)| java_name)
}

/// Returns the entry with its references resolved and its value in canonical form.
fn checked_entry(entry: &Entry, definition: &Definition, provider: Provider<'_>) -> Result<Entry, Error> {
    let value = resolved_value(entry, provider)?;
    let value = normalize(definition.kind, value).map_err(|error| entry.error(error.to_string()))?;
    Ok(Entry { value, is_verbatim: true, ..entry.clone() })
}

fn unknown_key_error(entry: &Entry, other_keys: &[&'static str]) -> Error {
    let known = TABLE.iter().map(|definition| definition.name);
    let nearest = nearest_key(&entry.key, known.chain(other_keys.iter().copied()));
    let hint = nearest.map_or(String::new(), |key| format!("; did you mean {key}?"));

    // A lone word on a line of a file may be the continuation of a password, so do not show it.
    let is_lone_word = entry.value.trim().is_empty() && nearest.is_none() && entry.origin.is_some();
    let shown = if is_lone_word { "a key without a value" } else { &entry.key };
    Entry { key: shown.to_owned(), ..entry.clone() }.error(format!("this client has no such property{hint}"))
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{value:?} is not allowed; allowed: {allowed}")]
struct InvalidValue {
    value: String,
    allowed: String,
}

/// Validates `value` and converts it to the canonical form that the getters expect.
///
/// A `Text` value is always valid, so a secret never appears in an error message.
fn normalize(kind: Kind, value: String) -> Result<String, InvalidValue> {
    let invalid = |allowed: String| InvalidValue { value: value.clone(), allowed };
    match kind {
        Kind::Text => Ok(value),
        Kind::Flag => normalize(Kind::OneOf(&["true", "false"]), value),
        Kind::Number(min, max) => match value.parse::<i64>() {
            Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
            _ => Err(invalid(format!("integers from {min} to {max}"))),
        },
        Kind::OneOf(choices) => {
            let matching = choices.iter().find(|choice| choice.eq_ignore_ascii_case(&value));
            matching.map(|choice| (*choice).to_owned()).ok_or_else(|| invalid(choices.join(", ")))
        }
        Kind::Classes(choices) => {
            let name = |item: &str| {
                let class = item
                    .strip_prefix("org.apache.kafka.")
                    .or(item.strip_prefix(MSK_PACKAGE))
                    .and_then(|path| path.rsplit('.').next());
                choices
                    .iter()
                    .find(|(name, java_class)| *name == item || class == Some(java_class))
                    .map(|(name, _)| *name)
            };
            let names: Option<Vec<_>> = items(&value).map(name).collect();
            let allowed = || {
                choices.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ")
                    + ", or the corresponding Kafka class"
            };
            names.map(|names| names.join(",")).ok_or_else(|| invalid(allowed()))
        }
    }
}

/// Returns the entry's value, trimmed and with its references resolved, unless it is verbatim.
pub(super) fn resolved_value(entry: &Entry, provider: Provider<'_>) -> Result<String, Error> {
    if entry.is_verbatim {
        return Ok(entry.value.clone());
    }
    replace_references(entry.value.trim(), &mut |reference| provider(reference).transpose())
        .map_err(|error| entry.error(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbatim_values_stay_verbatim_when_another_client_inherits_them() {
        let check = |properties| {
            ConfigValues::check(&properties, Role::Any, &|_| Some(Ok("secret".to_owned()))).unwrap()
        };
        let first = check(Properties::new().set_verbatim("sasl.password", " ${env:A}"));
        assert_eq!(check(first.common()).text(Key::SaslPassword), " ${env:A}");
    }

    #[test]
    fn an_invalid_property_is_reported_with_its_line_and_the_allowed_values() {
        let message_for = |text| {
            ConfigValues::from_text(Role::Producer, text)
                .map_or_else(|error| error, |values| values.unknown["linger.sm"].clone())
                .to_string()
        };
        assert_eq!(
            message_for("retries=1 acks=2"),
            "f:2: acks: \"2\" is not allowed; allowed: all, -1, 0, 1"
        );
        assert_eq!(
            message_for("linger.sm=2"),
            "f:1: linger.sm: this client has no such property; did you mean linger.ms?"
        );
        assert!(
            message_for("message.timeout.ms=1s")
                .starts_with("f:1: message.timeout.ms: \"1s\" is not allowed; allowed: integers")
        );
        assert!(
            message_for("value.serializer=com.example.Avro").contains("com.example.Avro is a Java class")
        );
        assert!(
            ConfigValues::check(&Properties::new().set("linger.sm", 2), Role::Producer, &|_| None).is_err()
        );
    }

    #[test]
    fn java_and_librdkafka_spellings_are_equivalent() {
        let text = "partition.assignment.strategy=org.apache.kafka.clients.consumer.StickyAssignor,range check.crcs=FALSE acks=7 \
                    fetch.wait.max.ms=1${env:AB} client.id=${x:y}${ security.protocol=sasl_ssl";
        let values = ConfigValues::from_text(Role::Consumer, text).unwrap();
        let keys = [
            Key::PartitionAssignmentStrategy,
            Key::CheckCrcs,
            Key::FetchMaxWaitMs,
            Key::ClientId,
            Key::SecurityProtocol,
        ];
        assert_eq!(keys.map(|key| values.text(key)), ["sticky,range", "false", "12", "${x:y}${", "SASL_SSL"]);
    }

    #[test]
    fn the_documentation_lists_every_property_with_its_default() {
        let page = include_str!("../../PROPERTIES.md");
        for Definition { name: key, kind, default, .. } in TABLE {
            assert!(default.is_empty() || normalize(*kind, (*default).to_owned()).as_deref() == Ok(default));
            let row = page
                .lines()
                .find(|row| row.split('|').nth(1).is_some_and(|keys| keys.contains(&format!("`{key}`"))));
            assert!(
                row.and_then(|row| row.split('|').nth(2)).is_some_and(|cell| cell.contains(default)),
                "{key}"
            );
        }
        assert!(ALIASES.iter().all(|alias| page.contains(&format!("`{}`", alias.0))));
    }

    #[test]
    fn compatibility_of_properties() {
        let snapshot = klamm_compatibility::Snapshot::load("settings/client");
        snapshot.assert_accepted(|entry| {
            let (reader, property) = entry.split_once(' ').unwrap();
            let (key, value) = property.split_once('=').unwrap();
            let role =
                TABLE.iter().map(|definition| definition.role).find(|role| format!("{role:?}") == reader);
            match ConfigValues::check(&Properties::new().set(key, value), role.unwrap_or(Role::Any), &|_| {
                None
            }) {
                Ok(values) if values.explicit.is_empty() && role.is_some() => Err("it is ignored".to_owned()),
                checked => checked.map(drop).map_err(|error| error.to_string()),
            }
        });

        let ignored = CLASS_KEYS.iter().map(|(key, ..)| *key).chain(IGNORED_PREFIXES);
        let mut current: std::collections::BTreeSet<_> =
            ignored.map(|key| format!("Ignored {key}=")).collect();
        for Definition { name: key, role, kind, .. } in TABLE {
            let values: Vec<String> = match *kind {
                Kind::Text => vec!["text".to_owned()],
                Kind::Flag => vec!["true".to_owned()],
                Kind::Number(min, max) => vec![min.to_string(), max.to_string()],
                Kind::OneOf(choices) => choices.iter().map(ToString::to_string).collect(),
                Kind::Classes(classes) => classes.iter().map(|(name, _)| name.to_string()).collect(),
            };
            let aliases = ALIASES.iter().filter(|(_, java_key)| java_key == key).map(|(alias, _)| alias);
            for name in aliases.chain([key]) {
                current.extend(values.iter().map(|value| format!("{role:?} {name}={value}")));
            }
        }
        snapshot.assert_contains(&current);
    }
}
