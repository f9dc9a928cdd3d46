//! Checks the `oauth.*` JAAS options, which only Strimzi's handlers read.
//!
//! Klamm refuses those handlers. Without them, an option that restricts access or names users would silently stop applying, so
//! it is an error unless the equivalent setting of Kafka has the same value.

use klamm_security::sasl::Mechanism;

use super::keys::{SecurityConfigs, SecurityError};
use super::listener::jaas_options;

/// The options, after `oauth.`, that have an equivalent, after `sasl.oauthbearer.`.
const EQUIVALENTS: [(&str, &str); 3] = [
    ("jwks.endpoint.uri", "jwks.endpoint.url"),
    ("valid.issuer.uri", "expected.issuer"),
    ("username.claim", "sub.claim.name"),
];
/// The beginnings of the options that only tune requests, or say how a node gets its own token.
const HARMLESS: [&str; 16] = [
    "audience",
    "client.",
    "config.id",
    "connect.timeout",
    "crypto.",
    "enable.metrics",
    "fail.fast",
    "http.",
    "include.accept",
    "jwks.expiry",
    "jwks.refresh",
    "read.timeout",
    "scope",
    "server.bearer.",
    "ssl.",
    "token.endpoint",
];

/// Returns a warning about the options that have no effect, if there are any.
pub(super) fn check_options(configs: &SecurityConfigs) -> Result<Option<String>, SecurityError> {
    let options = jaas_options(configs, Mechanism::OAuthBearer)?;
    let setting = |name: &str| {
        configs.get(&configs.mechanism_key(Mechanism::OAuthBearer, &format!("sasl.oauthbearer.{name}")))
    };

    let mut ignored = Vec::new();
    for (name, value) in
        options.iter().filter_map(|(key, value)| Some((key.strip_prefix("oauth.")?, value.trim())))
    {
        let problem = match EQUIVALENTS.iter().find(|(option, _)| *option == name) {
            Some((_, equivalent)) if setting(equivalent) == Some(value) => None,
            Some((_, equivalent)) => Some(format!("replace it with sasl.oauthbearer.{equivalent}={value}")),
            None if HARMLESS.iter().any(|start| name.starts_with(start)) => None,
            // Turning a check off cannot let anyone in whom Klamm would not have refused.
            None if name.starts_with("check.") && value == "false" => None,
            None if name == "check.audience" => {
                let is_checked = options.get("oauth.client.id").is_some_and(|id| setting("expected.audience") == Some(id));
                (!is_checked).then(|| "replace it with sasl.oauthbearer.expected.audience, set to oauth.client.id".to_owned())
            }
            None => Some(
                "it has no equivalent, and without it, every valid token of the issuer for the expected audience is accepted, \
                 under the name in sasl.oauthbearer.sub.claim.name; have the provider issue that audience only to the users who \
                 may log in, check the names in your ACLs, and only then remove the option"
                    .to_owned(),
            ),
        };
        if let Some(problem) = problem {
            let problem = format!("Klamm does not support Strimzi's option oauth.{name}; {problem}");
            return Err(configs.jaas_error(Mechanism::OAuthBearer, problem));
        }
        ignored.push(format!("oauth.{name}"));
    }

    let warning = || format!("these options of Strimzi have no effect: {}", ignored.join(", "));
    Ok((!ignored.is_empty()).then(|| configs.jaas_error(Mechanism::OAuthBearer, warning()).to_string()))
}
