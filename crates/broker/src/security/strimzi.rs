//! Checks the `oauth.*` options, which only Strimzi's handlers read: in JAAS, as system properties, and as variables.
//!
//! Klamm refuses those handlers. Without them, an option that restricts access or names users would silently stop applying, so
//! it is an error unless the equivalent setting of Kafka has the same value.

use std::collections::BTreeMap;

use klamm_security::sasl::Mechanism;

use super::keys::{SecurityConfigs, SecurityError};

const NO_EQUIVALENT: &str = "it has no equivalent, and without it, every valid token of the issuer for the expected audience is \
    accepted, under the name in sasl.oauthbearer.sub.claim.name; have the provider issue that audience only to the users who may \
    log in, check the names in your ACLs, and only then remove the option";

/// Returns a warning about the JAAS options that have no effect, if there are any.
pub(super) fn check_options(
    configs: &SecurityConfigs,
    in_jaas: &BTreeMap<String, String>,
) -> Result<Option<String>, SecurityError> {
    let options = || in_jaas.iter().chain(&configs.java_properties);
    let client_id = options().find(|(key, _)| *key == "oauth.client.id").map(|(_, id)| id.trim());

    // The advice has the listener's prefix, because a plain key would also rename the users of other listeners.
    let require = |name: &str, value: &str| {
        let key = configs.mechanism_key(Mechanism::OAuthBearer, &format!("sasl.oauthbearer.{name}"));
        (configs.get(&key) != Some(value))
            .then(|| format!("replace it with {}={value}", configs.prefixed(&key)))
    };

    for (key, value) in options() {
        let value = value.trim();
        let is_on = !["false", "no", "n", "0"].contains(&value.to_lowercase().as_str());
        let problem = match key.strip_prefix("oauth.").filter(|_| !value.is_empty()) {
            Some("valid.issuer.uri") => require("expected.issuer", value),
            // Brackets select a nested claim.
            Some("username.claim") if !value.starts_with('[') => require("sub.claim.name", value),
            Some("check.audience") if is_on => require("expected.audience", client_id.unwrap_or("CLIENT_ID")),
            Some("check.access.token.type") if is_on => Some(NO_EQUIVALENT.to_owned()),
            Some(
                "custom.claim.check"
                | "fallback.username.claim"
                | "fallback.username.prefix"
                | "introspection.endpoint.uri"
                | "userinfo.endpoint.uri"
                | "username.claim"
                | "username.prefix"
                | "valid.token.type",
            ) => Some(NO_EQUIVALENT.to_owned()),
            _ => None,
        };

        if let Some(problem) = problem {
            let variable = key.to_uppercase().replace('.', "_");
            let origin = if in_jaas.contains_key(key) {
                String::new()
            } else {
                format!(", from -D{key} or the variable {variable} or {key}")
            };
            let problem = format!("Klamm does not support Strimzi's option {key}{origin}; {problem}");
            return Err(configs.jaas_error(Mechanism::OAuthBearer, problem));
        }
    }

    let ignored = Vec::from_iter(in_jaas.keys().map(String::as_str).filter(|key| key.starts_with("oauth.")));
    let warning = || format!("these options of Strimzi have no effect: {}", ignored.join(", "));
    Ok((!ignored.is_empty()).then(|| configs.jaas_error(Mechanism::OAuthBearer, warning()).to_string()))
}

#[cfg(test)]
mod tests {
    use klamm_cluster::config::ConfigLayers;
    use klamm_util::ordered::singleton;

    use super::*;

    #[test]
    fn only_an_option_that_restricts_or_renames_is_an_error() {
        for (option, value, advice) in [
            ("custom.claim.check", "@.admin", Some("no equivalent")),
            ("username.claim", "[a].[b]", Some("no equivalent")),
            ("username.claim", "email", Some("listener.name.clients.sasl.oauthbearer.sub.claim.name=email")),
            ("username.claim", "sub", None),
            ("check.audience", "true", Some("expected.audience")),
            ("check.audience", "false", None),
            ("groups.claim", "$.groups", None),
        ] {
            let mut configs = SecurityConfigs::without_files("CLIENTS", &ConfigLayers::default());
            configs.java_properties = singleton((format!("oauth.{option}"), value.to_owned()));

            let problem = check_options(&configs, &BTreeMap::new()).err().map(|error| error.problem);
            assert_eq!(problem.is_some(), advice.is_some(), "{option}");
            assert!(problem.unwrap_or_default().contains(advice.unwrap_or_default()), "{option}");
        }
    }
}
