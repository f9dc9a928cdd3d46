//! What makes one schema: type, text, references, metadata and rules; and its GUID.
//!
//! Metadata and rules are carried out by clients. Here they are checked for their shape and brought into one spelling.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use klamm_protocol::ordered::CollectOrdered;
use md5::{Digest as _, Md5};
use serde_json::{Map, Value, json};

use super::record::number;
use crate::error::{Code, Result, refuse};

pub const AVRO: &str = "AVRO";
/// Each in the order in which it goes into the GUID.
const RULE_LISTS: [&str; 3] = ["migrationRules", "domainRules", "encodingRules"];
const METADATA: [(&str, Shape); 3] =
    [("tags", Shape::Map(&Shape::Set)), ("properties", Shape::Map(&Shape::Text)), ("sensitive", Shape::Set)];
const RULE: [(&str, Shape); 11] = [
    ("name", Shape::Text),
    ("doc", Shape::Text),
    ("kind", Shape::OneOf(&["TRANSFORM", "CONDITION"])),
    ("mode", Shape::OneOf(&["WRITEREAD", "WRITE", "READ", "UPGRADE", "DOWNGRADE", "UPDOWN"])),
    ("type", Shape::Text),
    ("tags", Shape::Set),
    ("params", Shape::Map(&Shape::Text)),
    ("expr", Shape::Text),
    ("onSuccess", Shape::Text),
    ("onFailure", Shape::Text),
    ("disabled", Shape::Flag),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    /// A topic that was taken over may hold the types of plug-ins: they are served, never parsed.
    pub schema_type: String,
    pub text: Arc<str>,
    pub references: Vec<Reference>,
    /// Null where there are none.
    pub metadata: Value,
    pub rule_set: Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    pub name: String,
    /// As it was given: without a prefix it is in the context of who refers to it.
    pub subject: String,
    pub version: i32,
}

/// A content that has an id; its versions share it.
#[derive(Debug)]
pub struct Stored {
    pub content: Content,
    pub guid: [u8; 16],
    /// Once somebody has needed it.
    pub structure_hash: OnceLock<u64>,
}

/// The body of a request with a schema.
#[derive(Clone, Debug)]
pub struct Submission {
    pub content: Content,
    pub id: Option<i32>,
    pub version: Option<i32>,
}

enum Shape {
    Text,
    Flag,
    /// The first is the default.
    OneOf(&'static [&'static str]),
    Set,
    Map(&'static Shape),
}

impl Submission {
    pub fn of(body: &Value) -> Result<Self> {
        // Clients write "none" as 0 or -1.
        let positive = |name, code: Code| match &body[name] {
            Value::Null => Ok(None),
            given => number(given)
                .map(|number| (number > 0).then_some(number))
                .ok_or_else(|| code.because(format!("\"{name}\" must be a number below 2^31"))),
        };
        let content = Content {
            metadata: metadata(&body["metadata"])?,
            rule_set: rule_set(&body["ruleSet"])?,
            ..Content::of(body)?
        };
        Ok(Self {
            content,
            id: positive("id", Code::InvalidSchema)?,
            version: positive("version", Code::InvalidVersion)?,
        })
    }
}

impl Content {
    /// Metadata and rules of a shape that is not known here stay as they are.
    pub fn of(value: &Value) -> Result<Self> {
        let text = |name| match &value[name] {
            Value::Null => Ok(""),
            Value::String(text) => Ok(text.as_str()),
            _ => refuse!(InvalidSchema, "\"{name}\" must be a string"),
        };
        let reference = |it: &Value| {
            let (name, subject) = (it["name"].as_str()?.to_owned(), it["subject"].as_str()?.to_owned());
            Some(Reference { name, subject, version: number(&it["version"])? })
        };
        let Some(references) = list(&value["references"]).and_then(|all| all.iter().map(reference).collect())
        else {
            refuse!(InvalidSchema, "\"references\" must be a list, each with name, subject and version");
        };
        Ok(Self {
            schema_type: Some(text("schemaType")?).filter(|name| !name.is_empty()).unwrap_or(AVRO).to_owned(),
            text: text("schema")?.into(),
            references,
            metadata: metadata(&value["metadata"]).unwrap_or_else(|_| value["metadata"].clone()),
            rule_set: rule_set(&value["ruleSet"]).unwrap_or_else(|_| value["ruleSet"].clone()),
        })
    }

    /// Without what is empty or the default: older clients stop at a property that they do not know.
    pub fn to_json(&self) -> Value {
        let mut all = json!({ "schema": &*self.text });
        if self.schema_type != AVRO {
            all["schemaType"] = self.schema_type.as_str().into();
        }
        if !self.references.is_empty() {
            let one =
                |it: &Reference| json!({ "name": it.name, "subject": it.subject, "version": it.version });
            all["references"] = self.references.iter().map(one).collect();
        }
        for (name, value) in [("metadata", &self.metadata), ("ruleSet", &self.rule_set)] {
            if !value.is_null() {
                all[name] = value.clone();
            }
        }
        all
    }

    pub fn property(&self, name: &str) -> Option<&str> {
        self.metadata["properties"][name].as_str()
    }

    /// Records carry it, so it is Confluent's to the bit. MD5 can be made to collide: it finds candidates, never decides.
    pub fn guid(&self) -> [u8; 16] {
        let mut digest = Md5::new_with_prefix(self.text.as_bytes());
        for Reference { name, subject, version } in &self.references {
            digest = digest.chain_update(name).chain_update(subject).chain_update(version.to_be_bytes());
        }
        if !self.metadata.is_null() {
            digest.update([1]);
            METADATA.iter().for_each(|(name, _)| feed(&mut digest, &self.metadata[name]));
        }
        if !self.rule_set.is_null() {
            digest.update([1]);
            for rule in RULE_LISTS.iter().filter_map(|name| self.rule_set[name].as_array()).flatten() {
                RULE.iter().for_each(|(name, _)| feed(&mut digest, &rule[name]));
            }
        }
        digest.finalize().into()
    }

    /// But for spaces and the order of properties, in which Karapace's releases have differed under one id.
    pub fn has_text_of(&self, other: &Self) -> bool {
        let json = |text| serde_json::from_str::<Value>(text).ok();
        self.text.split_whitespace().eq(other.text.split_whitespace())
            || json(&self.text).is_some_and(|own| Some(own) == json(&other.text))
    }
}

fn feed(digest: &mut Md5, value: &Value) {
    match value {
        Value::String(text) => digest.update(text),
        Value::Bool(true) => digest.update([1]),
        Value::Array(all) => all.iter().for_each(|value| feed(digest, value)),
        Value::Object(all) => all.iter().for_each(|(name, value)| {
            digest.update(name);
            feed(digest, value);
        }),
        Value::Null | Value::Bool(false) | Value::Number(_) => {}
    }
}

fn list(value: &Value) -> Option<&[Value]> {
    value.as_array().map(Vec::as_slice).or(value.is_null().then_some(&[]))
}

fn metadata(given: &Value) -> Result<Value> {
    if given.is_null() { Ok(Value::Null) } else { shaped("metadata", given, &METADATA) }
}

fn rule_set(given: &Value) -> Result<Value> {
    if given.is_null() {
        return Ok(Value::Null);
    }
    let mut all = shaped("ruleSet", given, &[])?;
    for name in RULE_LISTS {
        let Some(rules) = list(&given[name]) else { refuse!(InvalidSchema, "ruleSet.{name} must be a list") };
        let rules = rules.iter().map(|rule| shaped(name, rule, &RULE)).collect::<Result<Vec<_>>>()?;
        let whole = rules.iter().filter(|rule| rule["type"].is_string());
        if whole.filter_map(|rule| rule["name"].as_str()).collect_ordered::<BTreeSet<_>>().len() < rules.len()
        {
            refuse!(InvalidSchema, "each of ruleSet.{name} needs a type, and a name of its own");
        }
        if !rules.is_empty() {
            all[name] = rules.into();
        }
    }
    Ok(all)
}

/// Other properties stay, for clients that are newer than this; empty ones go.
fn shaped(what: &str, given: &Value, shapes: &[(&str, Shape)]) -> Result<Value> {
    let Some(mut all) = given.as_object().cloned() else {
        refuse!(InvalidSchema, "{what}: an object is expected")
    };
    for (name, shape) in shapes {
        let Some(value) = shape.fit(&given[name]) else {
            refuse!(InvalidSchema, "{what}.{name} must be {shape}")
        };
        all.insert((*name).to_owned(), value);
    }
    all.retain(|_, value| {
        !list(value).is_some_and(<[_]>::is_empty) && !value.as_object().is_some_and(Map::is_empty)
    });
    Ok(all.into())
}

impl Shape {
    fn fit(&self, value: &Value) -> Option<Value> {
        match (self, value) {
            (Self::OneOf(all), Value::Null) => Some(all[0].into()),
            (Self::Flag, Value::Null) => Some(false.into()),
            (_, Value::Null) | (Self::Text, Value::String(_)) | (Self::Flag, Value::Bool(_)) => {
                Some(value.clone())
            }
            (Self::Text, Value::Number(_) | Value::Bool(_)) => Some(value.to_string().into()),
            (Self::OneOf(all), Value::String(text)) => all.contains(&text.as_str()).then(|| value.clone()),
            (Self::Set, Value::Array(all)) => {
                all.iter().map(Value::as_str).collect::<Option<BTreeSet<_>>>().map(Value::from_iter)
            }
            (Self::Map(inner), Value::Object(all)) => {
                let given = all.iter().filter(|(_, value)| !value.is_null());
                given.map(|(name, value)| Some((name, inner.fit(value)?))).collect()
            }
            _ => None,
        }
    }
}

impl std::fmt::Display for Shape {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Text => f.write_str("a string"),
            Self::Flag => f.write_str("true or false"),
            Self::OneOf(all) => write!(f, "one of {}", all.join(", ")),
            Self::Set => f.write_str("a list of strings"),
            Self::Map(inner) => write!(f, "an object, each of whose values is {inner}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guid_is_the_digest_of_all_parts_in_their_order() {
        let body = json!({
            "schema": "S",
            "references": [{ "name": "n", "subject": "s", "version": 258 }],
            "metadata": { "sensitive": ["z"], "properties": { "b": "2", "a": "1" }, "tags": { "f": ["y", "x"] } },
            "ruleSet": { "domainRules": [{ "type": "CEL", "expr": "e", "name": "r", "disabled": true }] },
        });
        let expected = Md5::digest(b"Sns\0\0\x01\x02\x01fxya1b2z\x01rTRANSFORMWRITEREADCELe\x01");
        assert_eq!(Content::of(&body).unwrap().guid(), expected[..]);
    }
}
