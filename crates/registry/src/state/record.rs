//! The records of `_schemas`, and what their keys mean. One key has had several spellings over the releases.

use bytes::Bytes;
use serde_json::Value;

use crate::names::{DEFAULT_CONTEXT, qualified};

/// Other registries pass over the value of a NOOP; by the space, compaction tells this one from theirs.
const HIGHEST_IDS: &str = r#"{"keytype":"NOOP", "magic":0}"#;

/// One record; without a value it is a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub value: Option<Bytes>,
}

/// What the registry writes about. The empty subject is the default context.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Schema(String, i32),
    Config(String),
    Mode(String),
    DeleteSubject(String),
    Context(String),
    /// Of each context: compaction leaves no other trace of an id that was deleted for good.
    HighestIds,
}

/// What it reads.
pub enum Found {
    Own(Key),
    ClearSubject(String),
    Association,
    Noop,
}

impl Found {
    pub fn of(bytes: &[u8]) -> Result<Self, &'static str> {
        let key: Value = serde_json::from_slice(bytes).map_err(|_| "a key that is no JSON")?;
        let subject = match &key["subject"] {
            Value::Null => String::new(),
            given => qualified(DEFAULT_CONTEXT, given.as_str().ok_or("a subject that is no text")?),
        };
        Ok(Self::Own(match key["keytype"].as_str().unwrap_or_default() {
            "SCHEMA" => {
                let version = number(&key["version"]).filter(|version| *version > 0);
                Key::Schema(subject, version.ok_or("a schema without a version")?)
            }
            "CONFIG" => Key::Config(subject),
            "MODE" => Key::Mode(subject),
            "DELETE_SUBJECT" => Key::DeleteSubject(subject),
            "CONTEXT" => Key::Context(key["context"].as_str().ok_or("a context without a name")?.to_owned()),
            "NOOP" if bytes == HIGHEST_IDS.as_bytes() => Key::HighestIds,
            "NOOP" => return Ok(Self::Noop),
            "CLEAR_SUBJECT" => return Ok(Self::ClearSubject(subject)),
            "ASSOC" => return Ok(Self::Association),
            _ => return Err("an unknown keytype"),
        }))
    }
}

impl Key {
    /// As Confluent's current release spells it.
    pub fn spelled(&self) -> Bytes {
        let quoted = |text: &str| Value::from(text);
        let about = |keytype, subject: &str| match subject {
            "" => format!(r#"{{"keytype":"{keytype}","magic":0}}"#),
            _ => format!(r#"{{"keytype":"{keytype}","subject":{},"magic":0}}"#, quoted(subject)),
        };
        Bytes::from(match self {
            Self::Schema(subject, version) => {
                format!(
                    r#"{{"keytype":"SCHEMA","subject":{},"version":{version},"magic":1}}"#,
                    quoted(subject)
                )
            }
            Self::Config(subject) => about("CONFIG", subject),
            Self::Mode(subject) => about("MODE", subject),
            Self::DeleteSubject(subject) => about("DELETE_SUBJECT", subject),
            Self::Context(context) => {
                format!(
                    r#"{{"keytype":"CONTEXT","tenant":"default","context":{},"magic":0}}"#,
                    quoted(context)
                )
            }
            Self::HighestIds => HIGHEST_IDS.to_owned(),
        })
    }
}

/// An id or a version, also in quotes.
pub fn number(value: &Value) -> Option<i32> {
    value.as_i64().and_then(|number| number.try_into().ok()).or_else(|| value.as_str()?.parse().ok())
}
