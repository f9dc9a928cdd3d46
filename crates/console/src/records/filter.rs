//! The criteria of a message search. A filter is plain data and never runs a script.

use klamm_admin::records::{
    Decoded, Decoder, Exact, JsonPath, PARSED_BYTES_MAX, Pattern, Problem, RecordPart, legacy_text,
    parse_json,
};
use klamm_client::ConsumedRecord;
use regex::bytes::RegexBuilder;
use serde_json::Value;

use crate::page::input::{Input, ValidationError};

/// A record matches if it meets every criterion that is set.
#[derive(Default)]
pub(crate) struct Filter {
    pub(crate) key: Option<Exact>,
    text: Option<Pattern>,
    /// A path and the value that it must have. Without a value, the field only has to exist.
    field: Option<(JsonPath, Option<Exact>)>,
}

/// The reason why it is unknown whether a record matches.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unsearchable {
    #[error(transparent)]
    Undecodable(Problem),
    #[error("the value is too large to search by JSON path")]
    TooLarge,
    #[error("the value is binary and refers to no schema, so it has no JSON paths")]
    Binary,
    #[error("the value is not valid JSON; search it by text")]
    InvalidJson,
}

impl Filter {
    pub(crate) fn from_input(input: &Input) -> Result<Self, ValidationError> {
        let text = |text: &str| {
            let regex =
                RegexBuilder::new(&regex::escape(text)).case_insensitive(true).size_limit(1 << 20).build();
            regex.map(Pattern::new).map_err(|_| "the search text is too long")
        };
        let equals = input.text("equals").map(Exact::new);
        if equals.is_some() {
            input.required("path")?;
        }
        Ok(Self {
            key: input.raw("key").filter(|key| !key.is_empty()).map(Exact::new),
            text: input.parsed("text", text)?,
            field: input.parsed("path", str::parse)?.map(|path| (path, equals)),
        })
    }

    /// Returns whether the record matches. Fails with the reason if the record cannot be decoded and might
    /// otherwise have matched.
    pub(super) async fn matches(
        &self,
        record: &ConsumedRecord<'_>,
        decoder: Decoder<'_>,
    ) -> Result<bool, Unsearchable> {
        let needs_key = self.key.is_some() || self.text.is_some();
        let key = if needs_key { decoder.decode(record, RecordPart::Key).await } else { None };
        if self.key.as_ref().is_some_and(|wanted| !key.as_ref().is_some_and(|key| wanted.matches(key))) {
            return no_match([key]);
        }
        if self.text.is_none() && self.field.is_none() {
            return Ok(true);
        }

        let value = decoder.decode(record, RecordPart::Value).await;
        let has_text = |pattern: &Pattern| {
            let is_in_header = |(name, value): (&[u8], Option<&[u8]>)| {
                let value = value.unwrap_or_default();
                let whole = [name, b"=", value].concat();
                [name, value, &whole].into_iter().any(|bytes| pattern.matches(&Decoded::plain(bytes)))
            };
            key.iter().chain(&value).any(|part| pattern.matches(part)) || record.headers().any(is_in_header)
        };
        if !self.text.as_ref().is_none_or(has_text) {
            return no_match([value, key]);
        }

        let Some((path, wanted)) = &self.field else { return Ok(true) };
        let Some(value) = value else { return Ok(false) };
        let has_field = |text: &str| {
            let tree = parse_json(text);
            let actual = tree.as_ref().and_then(|tree| find_field(tree, path));
            actual.is_some_and(|actual| wanted.as_ref().is_none_or(|wanted| wanted.matches_json(actual)))
        };
        let other_text = || value.number().or_else(|| legacy_text(value.bytes));
        match (&value.text, value.text.is_none().then(other_text).flatten()) {
            _ if value.any_text(&has_field) => Ok(true),
            (Some(text), _) if text.len() > PARSED_BYTES_MAX => Err(Unsearchable::TooLarge),
            (Some(text), _) if text.trim_start().starts_with('{') && parse_json(text).is_none() => {
                Err(Unsearchable::InvalidJson)
            }
            (Some(_), _) => Ok(false),
            (None, Some(text)) if value.problem.is_none() || has_field(&text) => Ok(has_field(&text)),
            (None, _) => Err(value.problem.map_or(Unsearchable::Binary, Unsearchable::Undecodable)),
        }
    }
}

/// Returns the result for parts that do not match. That is certain only if they could be decoded.
fn no_match<const N: usize>(parts: [Option<Decoded<'_>>; N]) -> Result<bool, Unsearchable> {
    let problem = parts.into_iter().flatten().find_map(|part| part.problem);
    problem.map_or(Ok(false), |problem| Err(Unsearchable::Undecodable(problem)))
}

/// Follows a path, also into the envelope of Kafka Connect's JSON converter. Protobuf's JSON renames `order_id` to `orderId`.
fn find_field<'a>(tree: &'a Value, path: &JsonPath) -> Option<&'a Value> {
    let follow = |root: &'a Value| {
        path.0.iter().try_fold(root, |parent, name| match parent {
            Value::Array(items) => items.get(name.parse::<usize>().ok()?),
            _ => parent.get(name).or_else(|| parent.get(camel_case(name))),
        })
    };
    follow(tree).or_else(|| follow(tree.get("schema").and(tree.get("payload"))?))
}

fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |mut text, word| {
        let mut characters = word.chars();
        text.extend(
            characters.next().map(|initial| initial.to_ascii_uppercase()).into_iter().chain(characters),
        );
        text
    })
}
