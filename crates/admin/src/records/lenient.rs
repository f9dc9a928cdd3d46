//! Reads JSON as common serializers write it, which is not always valid.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use serde_json::Value;

use super::decode::PARSED_BYTES_MAX;

/// A string, or one of the numbers that Python writes without quotes.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| pattern(r#""(?:[^"\\]|\\.)*"|(NaN|-?Infinity)"#));
/// An escape. The group is half a surrogate pair, which JavaScript writes when it has cut a string.
static ESCAPE: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"\\u[dD][89abAB]..\\u[dD][c-fC-F]..|(\\u[dD][89a-fA-F]..)|\\."));

/// Returns `None` if the text is too large or is no JSON. A document that was serialized twice is parsed twice.
#[must_use]
pub fn parse_json(text: &str) -> Option<Value> {
    let text = Some(text.trim_start_matches('\u{feff}')).filter(|text| text.len() <= PARSED_BYTES_MAX)?;
    let is_document = |text: &str| text.trim_start().starts_with(['{', '[']);

    let value: Value =
        text.parse().ok().or_else(|| is_document(text).then(|| repair(text).parse().ok())?)?;
    value.as_str().filter(|inner| is_document(inner)).and_then(parse_json).or(Some(value))
}

fn repair(text: &str) -> Cow<'_, str> {
    let repair_escape = |escape: &Captures<'_>| escape.get(1).map_or(&escape[0], |_| "\u{fffd}").to_owned();
    TOKEN.replace_all(text, |token: &Captures<'_>| match token.get(1) {
        Some(number) => format!("\"{}\"", number.as_str()),
        None => ESCAPE.replace_all(&token[0], repair_escape).into_owned(),
    })
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the pattern is valid")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_habits_of_serializers_are_accepted() {
        for (text, expected) in [
            (
                r#"{"a": NaN, "b": [-Infinity], "c": "NaN"}"#,
                json!({"a": "NaN", "b": ["-Infinity"], "c": "NaN"}),
            ),
            (r#"["\ud83d", "\ud83d\ude00", "\\ud83d"]"#, json!(["\u{fffd}", "😀", r"\ud83d"])),
            ("\u{feff}{\"a\":1}", json!({"a": 1})),
            (r#""{\"a\":1}""#, json!({"a": 1})),
            (r#""[INFO] up""#, json!("[INFO] up")),
        ] {
            assert_eq!(parse_json(text), Some(expected), "{text}");
        }
        assert_eq!(parse_json("{'a': 1}"), None);
    }
}
