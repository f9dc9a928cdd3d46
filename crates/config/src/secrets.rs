//! Keeps secrets in the configuration out of support bundles and messages. This module is pure.
//!
//! **Invariant:** a value is shown only if its key is known and its type is not sensitive.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::config::{
    broker_definition, client_metrics_definitions, group_definitions, topic_definitions,
};
use klamm_cluster::image::ConfigResourceType;
use klamm_security::jaas;

/// The shortest secret that is searched for. Anything shorter would match most lines by chance.
const SECRET_BYTES_MIN: usize = 4;

/// Returns true if a broker setting may contain a secret and must therefore not be displayed.
#[must_use]
pub fn is_secret(key: &str, value: &str) -> bool {
    broker_definition(key).is_none_or(|definition| definition.is_sensitive())
        || embedded_secrets(value).next().is_some()
}

/// Redacts the secrets that are embedded in `value` from `message`, which may quote that value.
pub fn redact_embedded(message: &str, value: &str) -> String {
    let parts = embedded_secrets(value).map(str::trim).filter(|part| !part.is_empty());
    let spellings =
        parts.flat_map(|part| [part.escape_debug().to_string(), part.to_owned(), part.to_uppercase()]);
    spellings.fold(message.to_owned(), |message, part| message.replace(&part, "[hidden]"))
}

/// Returns true if a line with an unknown key may really be part of a secret. That happens when the backslash
/// before a continuation line is missing.
pub(crate) fn is_stray_continuation(key: &str, value: &str) -> bool {
    !key.contains('.') || value.trim_matches('=').is_empty()
}

/// Formats a setting as `key=value`, with anything that may be secret hidden.
pub fn redacted_setting(resource_type: ConfigResourceType, key: &str, value: &str) -> String {
    let definition = match resource_type {
        ConfigResourceType::Topic => topic_definitions().get(key),
        ConfigResourceType::Group => group_definitions().get(key),
        ConfigResourceType::ClientMetrics => client_metrics_definitions().get(key),
        _ => broker_definition(key),
    };
    match definition {
        Some(definition) if !definition.is_sensitive() && embedded_secrets(value).next().is_none() => {
            format!("{key}={}", value.escape_debug())
        }
        None if is_stray_continuation(key, value) => "[hidden]".to_owned(),
        _ => format!("{key}=[hidden]"),
    }
}

/// The text of all known secrets and of their parts.
#[derive(Default)]
pub struct Secrets(BTreeSet<String>);

impl Secrets {
    /// Records any secrets in a setting.
    pub fn collect(&mut self, key: &str, value: &str) {
        for part in embedded_secrets(value) {
            self.add(part);
        }
        if key.ends_with("jaas.config") {
            self.collect_jaas(value, &BTreeMap::new());
        } else if broker_definition(key).map_or(has_secret_name(key), |definition| definition.is_sensitive())
        {
            self.add(value);
            // Also record the parts: the lines of a key, the tokens in headers, the password after a user
            // name.
            for part in value.split(['\n', ' ', ',', ':']).filter(|part| part.len() >= 12) {
                self.add(part);
            }
        } else if broker_definition(key).is_none() && is_stray_continuation(key, value) && key.len() >= 16 {
            self.add(key);
        }
    }

    /// Records the secrets in a `sasl.jaas.config` value or a JAAS file.
    pub fn collect_jaas(&mut self, text: &str, java_properties: &BTreeMap<String, String>) {
        let sections = jaas::parse_file(text).unwrap_or_default().into_values().chain(jaas::parse(text));
        let options = sections.flatten().flat_map(|module| module.options);
        for (_, value) in options.filter(|(key, _)| has_secret_name(key)) {
            self.add(&jaas::expand(&value, java_properties).unwrap_or(value));
        }
    }

    /// Returns whether `line` contains one of the secrets.
    pub fn appear_in(&self, line: &str) -> bool {
        self.0.iter().any(|secret| line.contains(secret))
    }

    fn add(&mut self, text: &str) {
        if text.trim().len() >= SECRET_BYTES_MIN {
            // Also record the escaped form, because logs write strings in quotes.
            self.0.extend([text.trim().to_owned(), text.trim().replace('\\', "\\\\").replace('"', "\\\"")]);
        }
    }
}

fn has_secret_name(key: &str) -> bool {
    let key = key.to_lowercase();
    key.starts_with("user_")
        || ["password", "secret", "token", "key", "key.pem", "passphrase", "user.info"]
            .iter()
            .any(|end| key.ends_with(end))
}

/// Returns the secrets within a value whose own key is not sensitive.
fn embedded_secrets(value: &str) -> impl Iterator<Item = &str> {
    url_secrets(value).chain(joined_line_secrets(value))
}

/// Finds secrets that became part of `value` because a stray backslash joined the next line to it. Returns
/// the text that follows each secret key.
fn joined_line_secrets(value: &str) -> impl Iterator<Item = &str> {
    let splits =
        value.match_indices(['=', ':']).take(64).map(|(at, _)| (value[..at].trim_end(), &value[at + 1..]));
    let is_secret = |key: &str| {
        has_secret_name(key)
            || ["jaas.config", "notify.url", "notify.headers"].iter().any(|end| key.ends_with(end))
    };
    splits.filter(move |(key, _)| is_secret(key)).map(|(_, rest)| rest)
}

/// Returns the password and the query string of a URL.
fn url_secrets(value: &str) -> impl Iterator<Item = &str> {
    let rest = value.split_once("://").map_or("", |(_, rest)| rest);
    let password = rest.rsplit_once('@').and_then(|(user_info, _)| user_info.splitn(2, ':').last());
    password.into_iter().chain(rest.split_once('?').map(|(_, query)| query))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_secret_is_hidden_and_detected_in_log_lines() {
        let secret = "c2VjcmV0IHRleHQ0";
        for (key, value) in [
            ("ssl.key.password", "$"),
            ("listener.name.a.ssl.keystore.key", "-----BEGIN\n$\n-----END"),
            ("listener.name.a.plain.sasl.jaas.config", "M required username=ann user_ann='$';"),
            ("klamm.cluster.far.sasl.password", "$"),
            ("klamm.lag.notify.headers", "Authorization: Bearer $"),
            ("sasl.oauthbearer.jwks.endpoint.url", "https://ann:$@host/"),
            ("sasl.oauthbearer.jwks.endpoint.url", "https://host/?$"),
            (secret, ""),
            ("ssl.keystore.location", "/a.p12 ssl.keystore.password = $"),
        ] {
            let value = value.replace('$', secret);
            let mut secrets = Secrets::default();
            secrets.collect(key, &value);
            assert!(!redacted_setting(ConfigResourceType::Broker, key, &value).contains(secret), "{key}");
            assert!(secrets.appear_in(&format!("WARN {secret}!")) && !secrets.appear_in("User:ann"), "{key}");
        }
        assert_eq!(redacted_setting(ConfigResourceType::Broker, "wrapped.pw", ""), "[hidden]");
        assert_eq!(redacted_setting(ConfigResourceType::Broker, "listeners", "A://:1"), "listeners=A://:1");
    }
}
