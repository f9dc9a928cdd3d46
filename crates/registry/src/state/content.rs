//! What makes one schema: type, text, references, metadata and rules; and its GUID.

use std::sync::{Arc, OnceLock};

use md5::{Digest as _, Md5};
use serde_json::{Value, json};

use super::contract::{self, list, metadata, rule_set};
use super::record::number;
use crate::error::{Result, refuse};

pub const AVRO: &str = "AVRO";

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
        self.digest().chain_update(self.rule_set["enableAt"].as_str().unwrap_or_default()).finalize().into()
    }

    /// The GUID of a version whose record in the topic names none. It leaves out the rule set's `enableAt`, because
    /// existing topics hold such records, and keys and values that were written with their GUIDs.
    pub fn implied_guid(&self) -> [u8; 16] {
        self.digest().finalize().into()
    }

    fn digest(&self) -> Md5 {
        let mut digest = Md5::new_with_prefix(self.text.as_bytes());
        for Reference { name, subject, version } in &self.references {
            digest = digest.chain_update(name).chain_update(subject).chain_update(version.to_be_bytes());
        }
        contract::digest(&mut digest, &self.metadata, &self.rule_set);
        digest
    }

    /// But for spaces and the order of properties, in which Karapace's releases have differed under one id.
    pub fn has_text_of(&self, other: &Self) -> bool {
        let json = |text| serde_json::from_str::<Value>(text).ok();
        self.text.split_whitespace().eq(other.text.split_whitespace())
            || json(&self.text).is_some_and(|own| Some(own) == json(&other.text))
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
        let mut content = Content::of(&body).unwrap();
        assert_eq!(content.guid(), expected[..]);
        content.rule_set["enableAt"] = "CLIENT".into();
        assert_eq!(content.implied_guid(), expected[..]);
        assert_ne!(content.guid(), expected[..]);
    }
}
