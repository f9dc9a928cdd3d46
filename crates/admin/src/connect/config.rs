//! Reads a connector's configuration from JSON or from a properties file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use klamm_util::ordered::CollectOrdered;
use klamm_util::properties::{MalformedEscape, decode_properties, parse_properties};
use klamm_util::text::{UnreadableText, decode_text};
use serde_json::Value;

/// What Klamm's worker shows in place of a secret. In a request, it stands for the stored value.
pub const HIDDEN: &str = "[hidden]";

/// A connector's settings.
pub type ConnectorConfig = BTreeMap<String, String>;

/// The contents of a file that defines a connector.
pub struct ConfigFile {
    /// The name in the file, or else the file's name without its extension.
    pub name: String,
    /// The settings.
    pub config: ConnectorConfig,
}

/// The reason why a document is not a connector's configuration.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum ConfigError {
    #[error("invalid JSON: {0}")]
    InvalidJson(serde_json::Error),
    #[error(transparent)]
    InvalidProperties(#[from] MalformedEscape),
    #[error(transparent)]
    Encoding(#[from] UnreadableText),
    #[error("The configuration must be a JSON object")]
    NotAnObject,
    #[error("The value of {key} must be a string; separate the items of a list with commas")]
    NestedValue { key: String },
    #[error("{key} is not supported beside name and config; settings belong in config")]
    MisplacedKey { key: String },
    #[error("the name in config differs from the connector's name")]
    ConflictingNames,
}

/// A fault in a file that defines a connector.
#[derive(Debug, thiserror::Error)]
#[error("{}: {fault}", path.display())]
pub struct ConfigFileError {
    path: PathBuf,
    fault: ConfigError,
}

/// Converts a JSON object to settings. Numbers and booleans become text, and null values are left out.
///
/// # Errors
/// Fails if `json` is not an object, or if a value is an array or an object.
pub fn config_from_json(json: &Value) -> Result<ConnectorConfig, ConfigError> {
    let mut config = ConnectorConfig::new();
    for (key, value) in json.as_object().ok_or(ConfigError::NotAnObject)? {
        match value {
            Value::Null => None,
            Value::String(text) => config.insert(key.clone(), text.clone()),
            Value::Bool(_) | Value::Number(_) => config.insert(key.clone(), value.to_string()),
            Value::Array(_) | Value::Object(_) => {
                return Err(ConfigError::NestedValue { key: key.clone() });
            }
        };
    }
    Ok(config)
}

impl ConfigFile {
    /// Parses properties, a JSON object of settings, or a JSON object with `name` and `config`. JSON may have comments and
    /// trailing commas.
    ///
    /// # Errors
    /// Fails if the file has none of these forms.
    pub fn parse(path: &Path, bytes: &[u8]) -> Result<Self, ConfigFileError> {
        let config = parse_any(bytes).map_err(|fault| ConfigFileError { path: path.to_owned(), fault })?;
        let stem = || path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Self { name: config.get("name").map_or_else(stem, |name| name.trim().to_owned()), config })
    }
}

fn parse_any(bytes: &[u8]) -> Result<ConnectorConfig, ConfigError> {
    let text = decode_properties(bytes)?;
    let json = strict_json(&text);
    if !json.trim_start().starts_with(['{', '[']) && !json.trim_start().starts_with("/*") {
        return parse_lines(&text);
    }
    // Only properties may be in Latin-1.
    decode_text(bytes)?;
    parse_json(&json)
}

/// Replaces comments (`//`, `#` and `/* */`), Markdown's fences and trailing commas with spaces, so that
/// errors keep their positions.
fn strict_json(mut rest: &str) -> String {
    let mut json = String::with_capacity(rest.len());
    while let Some(first) = rest.chars().next() {
        let comment_bytes = match rest.as_bytes() {
            [b'#', ..] | [b'`', b'`', b'`', ..] | [b'/', b'/', ..] => {
                Some(rest.find(['\n', '\r']).unwrap_or(rest.len()))
            }
            [b'/', b'*', ..] => rest[2..].find("*/").map(|end| end + 4),
            _ => None,
        };
        let token_bytes = if first == '"' { string_bytes(rest) } else { first.len_utf8() };
        let (token, tail) = rest.split_at(comment_bytes.unwrap_or(token_bytes));
        rest = tail;

        if matches!(first, '}' | ']')
            && let Some(comma) = json.trim_end().strip_suffix(',').map(str::len)
        {
            json.replace_range(comma..=comma, " ");
        }
        match comment_bytes {
            Some(_) => json.extend(token.bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' })),
            None => json.push_str(token),
        }
    }
    json
}

/// Returns the length of the JSON string at the start of `text`, with its quotes.
fn string_bytes(text: &str) -> usize {
    let mut is_escaped = false;
    for (index, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return index + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

fn parse_json(text: &str) -> Result<ConnectorConfig, ConfigError> {
    let json: Value = serde_json::from_str(text).map_err(ConfigError::InvalidJson)?;
    if !json["config"].is_object() {
        return config_from_json(&json);
    }
    let mut keys = json.as_object().into_iter().flat_map(|object| object.keys());
    if let Some(key) = keys.find(|key| !["name", "config", "tasks", "type"].contains(&key.as_str())) {
        return Err(ConfigError::MisplacedKey { key: key.clone() });
    }
    let mut config = config_from_json(&json["config"])?;
    if let Some(name) = json["name"].as_str()
        && config.insert("name".to_owned(), name.to_owned()).is_some_and(|inner| inner != name)
    {
        return Err(ConfigError::ConflictingNames);
    }
    Ok(config)
}

/// Spaces at the end of a line are invisible in an editor, so they are removed, except from a password.
fn parse_lines(text: &str) -> Result<ConnectorConfig, ConfigError> {
    let properties = parse_properties(text)?.into_iter();
    let entries = properties.map(|property| {
        let value =
            if property.key.ends_with("password") { &property.value } else { property.value.trim_end() };
        (property.key.clone(), value.to_owned())
    });
    Ok(entries.collect_ordered())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<(String, String), String> {
        let file = ConfigFile::parse(Path::new("dir/shop.json"), text.as_bytes())
            .map_err(|error| error.to_string())?;
        Ok((file.name, file.config["tasks.max"].clone()))
    }

    #[test]
    fn all_customary_forms_give_the_same_settings() {
        let forms = [
            "\u{feff}# a comment\r\ntasks.max = 2 \r\n",
            "\u{feff} {\"tasks.max\": 2, \"unset\": null}",
            "// it's \"new\n# two\n/* { */ {\"tasks.max\": /**/ 2, // größe\n} // end",
            "```json\n{\"tasks.max\": 2}\n```",
            r#"{"name": "shop", "config": {"tasks.max": "2"}, "tasks": []}"#,
        ];
        for text in forms {
            assert_eq!(parse(text), Ok(("shop".to_owned(), "2".to_owned())), "{text}");
        }
        assert_eq!(parse("name=other\ntasks.max=2").unwrap().0, "other");
        assert_eq!(parse(r#"{"tasks.max": "\"//a/*#*/,}\\"} #"#).unwrap().1, r#""//a/*#*/,}\"#);
    }

    #[test]
    fn a_fault_is_reported_with_the_file() {
        assert!(
            parse("/*\n*/ {\"a\": }")
                .unwrap_err()
                .starts_with("dir/shop.json: invalid JSON: expected value at line 2")
        );
        assert!(parse(r#"{"topics": ["a"]}"#).unwrap_err().contains("separate the items"));
        assert!(parse(r#"{"topics": "a", "config": {}}"#).unwrap_err().contains("settings belong in config"));
    }
}
