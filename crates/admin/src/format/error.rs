//! The faults of a format string, and of the input that is read with it.

/// The reason why a text is not a format string.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum InvalidFormat {
    #[error("{specifier} is unknown; allowed: %t %p %o %k %s %h %T %K %S %%")]
    UnknownSpecifier { specifier: String },
    #[error(
        "%{letter} does not accept that modifier; %t %k %s %h accept {{hex}}, {{base64}} or {{json}}, and %T \
         accepts {{iso}} or {{local}}"
    )]
    MisplacedModifier { letter: char },
}

/// The reason why the input does not match a format.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum ReadError {
    #[error("the format has no fields")]
    NoFields,
    #[error("\"{}\" is missing", literal.escape_ascii())]
    MissingLiteral { literal: Vec<u8> },
    #[error("\"{text:.40}\" is not a number")]
    InvalidNumber { text: String },
    #[error("\"{text:.40}\" is not a valid time; expected a value such as 2026-01-31T12:00:00Z")]
    InvalidTime { text: String },
    #[error("the field is not valid hexadecimal")]
    InvalidHex,
    #[error("the field is not valid base64")]
    InvalidBase64,
    #[error("\"{text:.40}\" is not a valid {type_name}")]
    NumberOutOfType { text: String, type_name: &'static str },
    #[error("a cell begins with a quote, but has no closing one")]
    UnclosedQuote,
    #[error("a quoted cell is followed by other text; check the separator and the quotes")]
    TextAfterQuote,
    #[error("the row has too few cells; check the separator, and leave out a title with --skip LINES")]
    MissingCells,
    #[error(
        "the row has more cells than the format; quote a cell that contains the separator, or describe all columns with -f"
    )]
    FurtherCells,
    #[error(
        "--json expects one record on each line; convert an array with jq -c '.[]', and indented JSON with jq -c ."
    )]
    NotJsonLines,
    #[error("the console marked this export as incomplete: {reason}")]
    IncompleteExport { reason: String },
    #[error("invalid JSON at column {column}")]
    InvalidJson { column: usize },
    #[error(r#"--json expects {{"key": .., "value": ..}}; omit --json to send a JSON document as the value"#)]
    NoValueField,
    #[error("{name} is not a number")]
    NonNumericField { name: &'static str },
    #[error(r#"the field "{name}" is unknown; did you mean "{known}"?"#)]
    MisspelledField { name: String, known: &'static str },
    #[error(r#"a header must have the fields "key" and "value", not "{name}""#)]
    UnknownHeaderField { name: String },
    #[error(r#"headers must have the form [{{"key": .., "value": ..}}]"#)]
    InvalidHeaders,
    #[error(r#"a key or value must be a string, null, or {{"base64": ".."}}"#)]
    InvalidBytes,
}
