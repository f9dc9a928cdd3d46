//! A parsed JSON Schema. The document determines its identity, and the compiled graph determines its meaning.

use klamm_util::sort::SharedSort;

use super::graph::Graph;
use crate::comparison::{Incompatibility, Policy};
use crate::error::{InputError, TooComplex, fail};
use crate::json::{self, Json, Quoted, push};
use crate::limits::{Budget, RECORD_BYTES_MAX, check_record_size};
use crate::outline::Outline;
use crate::source::{Dependency, Validation};
use crate::tags::EntityVisitor;
use std::collections::BTreeMap;

pub(crate) struct JsonSchema {
    document: Json,
    references: BTreeMap<String, Json>,
    graph: Graph,
}

impl JsonSchema {
    pub(crate) fn parse(
        text: &str,
        dependencies: &[Dependency],
        validation: Validation,
    ) -> Result<Self, InputError> {
        let document = parse_document(text)?;
        let mut references = BTreeMap::new();
        for Dependency { name, text } in dependencies {
            references.insert(name.clone(), parse_document(text).map_err(|error| error.in_reference(name))?);
        }
        Ok(Self { graph: Graph::compile(&document, &references, validation)?, document, references })
    }

    pub(crate) fn canonical(&self) -> String {
        self.document.to_string()
    }

    pub(crate) fn normalized(&self) -> String {
        self.document.clone().sorted().to_string()
    }

    /// Returns the text by which schemas are compared for equality. Member order matters, as it does in other
    /// registries, but the notation of numbers does not.
    pub(crate) fn structure(&self) -> String {
        let mut structure = self.document.clone().with_normalized_numbers().to_string();
        for (name, document) in &self.references {
            push(
                &mut structure,
                format_args!("{}{}", Quoted(name), document.clone().with_normalized_numbers()),
            );
        }
        structure
    }

    pub(crate) fn field_names(&self) -> Vec<String> {
        let nodes = self.graph.in_place_nodes(&self.graph.nodes[self.graph.root]);
        let mut names: Vec<String> = nodes.iter().flat_map(|node| node.properties.keys().cloned()).collect();
        names.shared_sort();
        names.dedup();
        names
    }

    pub(crate) fn outline(&self) -> Outline {
        self.graph.outline()
    }

    pub(crate) fn check_can_read(
        &self,
        writer: &Self,
        policy: Policy,
    ) -> Result<Vec<Incompatibility>, TooComplex> {
        let result = self.graph.check_can_read(&writer.graph, policy);
        // Free the compiled patterns, because a registry accounts for cached schemas only by the size of
        // their text.
        self.release_patterns();
        writer.release_patterns();
        result
    }

    pub(crate) fn release_patterns(&self) {
        self.graph.patterns.release();
    }

    pub(crate) fn decode(payload: &[u8]) -> Result<String, InputError> {
        check_record_size(payload.len(), RECORD_BYTES_MAX)?;
        Ok(json::parse(str::from_utf8(payload).map_err(InputError::new)?)?.to_string())
    }

    pub(crate) fn encode(&self, value: &Json, input_bytes: usize) -> Result<Vec<u8>, InputError> {
        self.graph.validate(value, Budget::for_input(input_bytes))?;
        Ok(value.to_string().into_bytes())
    }

    pub(crate) fn title(&self) -> Option<&str> {
        self.document.as_object()?.get_str("title")
    }

    pub(crate) fn visit_entities(&self, visitor: &mut EntityVisitor<'_>) -> Result<String, InputError> {
        let mut document = self.document.clone();
        super::tags::visit_entities(&mut document, "", false, visitor)?;
        Ok(document.to_string())
    }
}

fn parse_document(text: &str) -> Result<Json, InputError> {
    match json::parse(text)? {
        document @ (Json::Object(_) | Json::Bool(_)) => Ok(document),
        other => fail!("expected an object, true or false, found {}", other.summary()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compatibility_check_releases_compiled_patterns() {
        let parse = |text: &str| JsonSchema::parse(text, &[], Validation::Lenient).unwrap();
        let reader = parse(r#"{"patternProperties":{"^a+$":{"type":"string"}}}"#);
        let writer = parse(r#"{"properties":{"aa":{"type":"null"}}}"#);
        assert!(
            reader.encode(&json::parse(r#"{"aa":1}"#).unwrap(), 0).is_err()
                && reader.graph.patterns.spent_bytes() > 0
        );
        assert!(!reader.check_can_read(&writer, Policy::Strict).unwrap().is_empty());
        assert_eq!(reader.graph.patterns.spent_bytes(), 0);
    }
}
