//! Decides which settings of a connector are secret, for the worker's API and for the console.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use klamm_client::ConsumedRecord;
use klamm_util::providers::references;
use serde_json::{Value, json};

use super::config::{ConnectorConfig, HIDDEN, config_from_json};

/// A segment of a URL's path with this length is taken for a token, as in the webhooks of chat services.
const TOKEN_BYTES_MIN: usize = 20;

/// Returns the configuration as the REST API shows it. A reference to a provider is not a secret.
#[must_use]
pub fn hide_secrets(config: &ConnectorConfig) -> ConnectorConfig {
    let mut shown = config.clone();
    for (key, value) in &mut shown {
        let is_reference = references(value).next().is_some_and(|reference| reference.text == value.as_str());
        if is_secret(key, value) && !is_reference {
            HIDDEN.clone_into(value);
        }
    }
    shown
}

/// Returns the value of a record from Connect's config topic without its secrets, if it has any. That topic can have any name.
#[must_use]
pub fn value_without_secrets(record: &ConsumedRecord<'_>) -> Option<String> {
    hide_in_value(record.key()?, record.value()?)
}

fn hide_in_value(key: &[u8], value: &[u8]) -> Option<String> {
    let is_session_key = key == b"session-key";
    if !is_session_key && !key.starts_with(b"connector-") && !key.starts_with(b"task-") {
        return None;
    }

    let mut value: Value = serde_json::from_slice(value).ok()?;
    if is_session_key {
        value.get("algorithm")?;
        *value.get_mut("key")? = HIDDEN.into();
    } else {
        let config = config_from_json(value.get("properties")?).ok()?;
        config.get("connector.class").or(config.get("task.class"))?;
        value["properties"] = json!(Some(hide_secrets(&config)).filter(|shown| *shown != config)?);
    }
    Some(value.to_string())
}

/// Returns whether a setting is or contains a secret.
#[must_use]
pub fn is_secret(key: &str, value: &str) -> bool {
    let endings = [
        "password",
        "passphrase",
        "secret",
        "token",
        "user.info",
        "jaas.config",
        "keystore.key",
        "key.pem",
        "secret.key",
        "credential",
    ];
    let is_url_with_secret = ["url", "uri", "proxy", "endpoint"].iter().any(|ending| key.ends_with(ending))
        && (value.contains(['@', '?']) || !secret_url_parts(value).is_empty());
    !value.is_empty()
        && (endings.iter().any(|ending| key.ends_with(ending))
            || key.starts_with("http.header.")
            || is_url_with_secret)
}

/// Returns a URL's credentials, and the parts of its path and query that may be tokens.
#[must_use]
pub fn secret_url_parts(url: &str) -> Vec<String> {
    let rest = url.trim().split_once("://").map_or(url, |(_, rest)| rest);
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));

    let mut parts: Vec<String> =
        path.split('/').filter(|segment| segment.len() >= TOKEN_BYTES_MIN).map(str::to_owned).collect();

    let parameters = query.split('&').filter_map(|parameter| parameter.split_once('='));
    let is_visible = |name: &str| {
        [
            "user",
            "currentSchema",
            "sslmode",
            "sslrootcert",
            "ssl",
            "channel_binding",
            "channelBinding",
            "targetServerType",
            "target_session_attrs",
        ]
        .contains(&name)
    };
    parts.extend(parameters.filter(|(name, _)| !is_visible(name)).map(|(_, value)| value.to_owned()));

    if let Some((credentials, _)) = authority.rsplit_once('@') {
        parts.push(BASE64_STANDARD.encode(credentials));
        parts.extend(
            credentials
                .split_once(':')
                .filter(|(user, password)| user != password)
                .map(|(_, password)| password.to_owned()),
        );
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connectors_record_with_a_secret_is_changed() {
        let value = br#"{"properties":{"connector.class":"c","database.password":"p"}}"#;
        let shown = r#"{"properties":{"connector.class":"c","database.password":"[hidden]"}}"#;
        assert_eq!(
            [&b"connector-a"[..], b"task-a-0"].map(|key| hide_in_value(key, value).unwrap()),
            [shown; 2]
        );
        assert_eq!(hide_in_value(b"order-1", value), None);
        assert_eq!(hide_in_value(b"task-1", br#"{"properties":{"url":"/?a=1"}}"#), None);
    }
}
