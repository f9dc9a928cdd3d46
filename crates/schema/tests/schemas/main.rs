//! Tests of the crate's public API, in one binary: rule tables, generated schemas, invalid input, and
//! comparisons with reference implementations.
//!
//! In the schemas and records of these tests, `'` stands for `"`.

mod avro;
mod bad_input;
mod generate;
mod json_schema;
mod logical;
mod oracles;
mod properties;
mod protobuf;
mod serde_types;
mod tags;

use klamm_schema::{Dependency, InvalidSchema, Policy, Schema, SchemaType, Validation};

fn double_quoted(text: &str) -> String {
    text.replace('\'', "\"")
}

fn parse_with(
    language: SchemaType,
    text: &str,
    references: &[(&str, &str)],
) -> Result<Schema, InvalidSchema> {
    let dependencies = references
        .iter()
        .map(|(name, text)| Dependency { name: (*name).to_owned(), text: double_quoted(text).into() });
    Schema::parse(language, &double_quoted(text), &dependencies.collect::<Vec<_>>(), Validation::Strict)
}

fn parse(language: SchemaType, text: &str) -> Schema {
    parse_with(language, text, &[]).unwrap_or_else(|error| panic!("{error}: {text:.3000}"))
}

/// Parses a table that has one row on each line and ` | ` between columns.
fn rows<const COLUMNS: usize>(table: &str) -> impl Iterator<Item = [&str; COLUMNS]> {
    let lines = table.lines().filter(|line| !line.trim().is_empty());
    lines.map(|line| line.split(" | ").map(str::trim).collect::<Vec<_>>().try_into().expect(line))
}

/// Returns the first violated rule, or `fine` if there is none.
fn verdict(reader: &Schema, writer: &Schema, policy: Policy) -> &'static str {
    reader.check_can_read(writer, policy).map_or("too complex", |incompatibilities| {
        incompatibilities.first().map_or("fine", |first| first.rule)
    })
}

/// Checks a table whose rows are the old schema, the new schema, and prefixes of the backward and forward
/// verdicts.
fn check_changes(parse: impl Fn(&str) -> Schema, policy: Policy, table: &str) {
    let failures = rows(table).filter_map(|[old, new, backward, forward]| {
        let verdicts =
            [(new, old), (old, new)].map(|(reader, writer)| verdict(&parse(reader), &parse(writer), policy));
        (!verdicts[0].starts_with(backward) || !verdicts[1].starts_with(forward))
            .then(|| format!("{old} to {new}: {verdicts:?}"))
    });
    assert_eq!(failures.collect::<Vec<_>>(), [""; 0]);
}

/// Checks a table whose rows are an invalid schema, a substring of its error, and whether lenient parsing
/// accepts it (`read` or `refused`).
fn check_invalid_schemas(language: SchemaType, table: &str) {
    for [text, expected, stored] in rows(table) {
        let error = parse_with(language, text, &[]).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
        assert_eq!(
            Schema::parse(language, &double_quoted(text), &[], Validation::Lenient).is_ok(),
            stored == "read",
            "{text}"
        );
    }
}

fn from_hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    (0..digits.len())
        .step_by(2)
        .map(|start| u8::from_str_radix(&digits[start..start + 2], 16).expect(text))
        .collect()
}

#[test]
fn schemas_of_different_languages_are_incompatible_and_not_equivalent() {
    fn shared(schema: Schema) -> impl Send + Sync + std::ops::Deref<Target = Schema> {
        Box::new(schema)
    }
    let [avro, json] =
        ["AVRO", "json"].map(|name| shared(parse(name.parse().unwrap(), "{'type':'string','a':1}")));
    assert_eq!(avro.canonical(), json.canonical());
    assert!(!avro.is_same_as(&json));
    assert_eq!(verdict(&avro, &json, Policy::Lenient), "SCHEMA_TYPE_CHANGED");
    assert_eq!(avro.formatted("serialized"), None);
    assert!("XML".parse::<SchemaType>().is_err());
}
