//! Validates each key by itself, and reports the keys that have no effect.

use std::collections::BTreeMap;

use klamm_cluster::config::{
    ConfigError, Definition, Support, broker_definition, broker_definitions, is_listener_security_override,
    nearest_key, parse_value, topic_definitions, without_listener_prefix,
};

use super::broker::BrokerConfig;
use super::listeners::SecurityProtocol;
use super::problem::Mistake;
use super::remote::PLUGIN_PREFIXES;
use super::secrets::is_stray_continuation;
use super::sources::{Origin, RawSetting, env_var_to_key, key_to_env_var};
use super::{image, java_agents, legacy};

const UNKNOWN_KEY_WARNING: &str = "is not a known key and has no effect";
/// The settings whose defaults may delete records that the operator wants to keep, each with its other forms.
const SAFEGUARDS: [&[&str]; 5] = [
    &["log.retention.ms", "log.retention.minutes", "log.retention.hours"],
    &["log.cleanup.policy"],
    &["log.dirs", "log.dir"],
    &["default.replication.factor"],
    &["min.insync.replicas"],
];

/// The reason why a node cannot start with a setting. The message follows the setting's key.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidSetting {
    #[error("has an invalid value, which is not shown because it is sensitive")]
    Sensitive,
    #[error("{value:?} is not allowed; allowed: {allowed}")]
    NotAllowed { value: String, allowed: String },
    #[error(transparent)]
    Malformed(ConfigError),
    #[error(
        "is not supported yet, and starting without it would weaken the protection that it provides; remove it \
         only if that is acceptable{}",
        default.map_or(String::new(), |text| format!(" (the default is {text})"))
    )]
    Unsupported { default: Option<&'static str> },
}

/// Validates each key individually. Returns (key, problem) pairs.
pub(super) fn validate_keys(
    settings: &BTreeMap<String, RawSetting>,
    is_in_image: bool,
    warnings: &mut Vec<String>,
    mistakes: &mut Vec<Mistake>,
) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    let mut harmless = Vec::new();
    let plugin_prefixes = PLUGIN_PREFIXES
        .map(|(key, default)| settings.get(key).map_or(default, |setting| setting.value.trim()));

    for (key, setting) in settings {
        let origin = &setting.origin;
        // The settings of remote storage report these keys themselves.
        if broker_definition(key).is_none() && plugin_prefixes.iter().any(|prefix| key.starts_with(prefix)) {
            continue;
        }
        if let Origin::Environment(variable) = origin
            && is_in_image
            && broker_definition(key).is_none()
            && let Some(nearest) = nearest_image_variable(variable, key)
        {
            warnings.push(format!(
                "{variable} is not a known variable and has no effect; did you mean {nearest}?"
            ));
            continue;
        }

        match validate_key(key, setting) {
            Ok(None) => {}
            Ok(Some(_)) if is_harmless_to_ignore(key) => harmless.push(key.as_str()),
            Ok(Some(warning)) if broker_definition(key).is_none() && is_misspelt_safeguard(key, settings) => {
                problems.push((key.clone(), warning));
            }
            Ok(Some(warning)) if broker_definition(key).is_none() => {
                let nearest = nearest_key(key, broker_definitions().iter().map(|definition| definition.name));
                let is_stray = nearest.is_none()
                    && topic_definitions().get(key).is_none()
                    && matches!(origin, Origin::File { .. })
                    && is_stray_continuation(key, &setting.value);
                let warning = match is_stray {
                    true => format!(
                        "{origin}: this line has no known key and has no effect; does it belong to the previous line?"
                    ),
                    false => format!("{origin}: {key} {warning}"),
                };
                mistakes.push(Mistake { key: nearest.unwrap_or(key).to_owned(), warning });
            }
            Ok(Some(warning)) => warnings.push(format!("{origin}: {key} {warning}")),
            Err(problem) => problems.push((key.clone(), problem.to_string())),
        }
    }

    // These share a line, so that they do not hide a warning that matters.
    if !harmless.is_empty() {
        warnings.push(format!("these settings have no effect in Klamm: {}", harmless.join(", ")));
    }
    problems
}

/// Returns whether an unknown key is meant as one of Klamm's own, or as a setting that keeps records and is not set.
fn is_misspelt_safeguard(key: &str, settings: &BTreeMap<String, RawSetting>) -> bool {
    let meant = match topic_definitions().get(key) {
        Some(topic) => topic.synonyms.first().map(|synonym| synonym.name),
        None => nearest_key(key, broker_definitions().iter().map(|definition| definition.name)),
    };
    let is_unset = |family: &&[&str]| !family.iter().any(|key| settings.contains_key(*key));
    key.starts_with("klamm.")
        || SAFEGUARDS
            .into_iter()
            .filter(is_unset)
            .any(|family| meant.is_some_and(|meant| family.contains(&meant)))
}

/// Returns whether `key` only tunes Kafka, or belongs to a part of Kafka or Confluent Server that Klamm does not have.
fn is_harmless_to_ignore(key: &str) -> bool {
    let concerns_security =
        ["ssl.", "sasl.", "security.", "principal.", "auth"].iter().any(|part| key.contains(part));
    match broker_definition(key) {
        _ if legacy::is_removed(key) => true,
        _ if concerns_security => false,
        Some(definition) => matches!(definition.support, Support::NotImplemented | Support::NotApplicable),
        None => key.starts_with("confluent."),
    }
}

/// Finds security settings that have no effect. Returns (key, problem) pairs.
pub(super) fn check_security_settings(
    config: &BrokerConfig,
    settings: &BTreeMap<String, RawSetting>,
    warnings: &mut Vec<String>,
) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    for (key, setting) in settings {
        if let Some(problem) = misspelled_security_key(config, key, &setting.value) {
            problems.push((key.clone(), problem));
        } else if let Some(prerequisite) = missing_prerequisite(config, key, setting) {
            warnings.push(format!("{}: {key} has no effect without {prerequisite}", setting.origin));
        } else if key.ends_with("sasl.jaas.config") && setting.value.contains("\"${") {
            warnings.push(format!(
                "{}: {key} contains a value that starts with ${{, which is taken literally, as in \
                 Kafka; to substitute a variable, see config.providers",
                setting.origin
            ));
        }
    }
    problems
}

/// Returns the missing prerequisite of a security setting, if it has no effect without one.
fn missing_prerequisite(config: &BrokerConfig, key: &str, setting: &RawSetting) -> Option<&'static str> {
    let definition = broker_definition(key).filter(|definition| {
        definition.support == Support::Honoured && !is_empty_or_default(definition, &setting.value)
    })?;
    let listener_name = key.strip_prefix("listener.name.").and_then(|rest| rest.split('.').next());
    let mut protocols = config.protocols.iter().filter_map(|(name, protocol)| {
        listener_name.is_none_or(|listener_name| listener_name.eq_ignore_ascii_case(name)).then_some(protocol)
    });
    match definition.name {
        "super.users" | "allow.everyone.if.no.acl.found" if !config.has_authorizer => {
            Some("authorizer.class.name")
        }
        java_agents::EXPORTER_RULES if config.exporter_listener.is_none() => {
            Some(java_agents::EXPORTER_LISTENER)
        }
        "sasl.jaas.config" if listener_name.is_none() => Some("the prefix listener.name.NAME.MECHANISM."),
        name if name.starts_with("ssl.") && !protocols.any(|protocol| protocol.has_tls()) => {
            Some("an SSL or SASL_SSL listener")
        }
        name if name.starts_with("sasl.") && !protocols.any(|protocol| protocol.has_sasl()) => {
            Some("a SASL listener")
        }
        _ => None,
    }
}

/// Detects a key that is meant to enable an authorizer or require client certificates, but has no effect
/// because it is misspelled.
fn misspelled_security_key(config: &BrokerConfig, key: &str, value: &str) -> Option<String> {
    const AUTHORIZER: &str = "authorizer.class.name";
    const CLIENT_AUTH: &str = "ssl.client.auth";

    let is_disabled = ["", "none", "false"].iter().any(|word| value.trim().eq_ignore_ascii_case(word));
    let is_for_other_component =
        ["klamm.cluster.", "confluent.", "log4j.", "rlmm.config.", "rest.", "kafka.rest."]
            .iter()
            .any(|prefix| key.starts_with(prefix));
    let listener = key.strip_prefix("listener.name.").and_then(|rest| rest.split_once('.'));
    let is_effective = match listener {
        Some((name, CLIENT_AUTH)) => config.protocols.contains_key(&name.to_uppercase()),
        Some(_) => false,
        None => broker_definition(key).is_some(),
    };
    if is_disabled || is_for_other_component || is_effective {
        return None;
    }

    let letters: String = key.to_lowercase().chars().filter(char::is_ascii_alphabetic).collect();
    let is_near = |security_key: &str| {
        nearest_key(listener.map_or(key, |(_, base)| base), [security_key].into_iter()).is_some()
    };
    // The value must look like a class name, because Kubernetes sets `KAFKA_AUTHORIZER_*` variables for a
    // service named `kafka-authorizer`.
    let means_authorizer =
        is_near(AUTHORIZER) || letters.contains("authorizer") && value.contains("Authorizer");
    let means_client_auth = is_near(CLIENT_AUTH) || letters.contains("clientauth");

    let is_required =
        |key: &str| config.layers.text(key).map(|value| value.trim().eq_ignore_ascii_case("required"));
    // A SASL_SSL listener ignores ssl.client.auth unless it has the listener's prefix.
    let requires_certificates = |name: &str, protocol: &SecurityProtocol| {
        let unprefixed = if protocol.has_sasl() { None } else { is_required(CLIENT_AUTH) };
        is_required(&format!("listener.name.{name}.{CLIENT_AUTH}")).or(unprefixed) == Some(true)
    };
    let with_tls = config
        .protocols
        .iter()
        .filter(|(_, protocol)| protocol.has_tls())
        .map(|(name, protocol)| (name.to_lowercase(), protocol));
    let unprotected = Vec::from_iter(
        with_tls.filter(|(name, protocol)| !requires_certificates(name, protocol)).map(|(name, _)| name),
    );

    let advice = if means_authorizer && !config.has_authorizer {
        format!("did you mean {AUTHORIZER}?")
    } else if means_client_auth && !unprotected.is_empty() {
        format!(
            "use {CLIENT_AUTH}, or listener.name.NAME.{CLIENT_AUTH} where NAME is one of: {}. In an \
             environment variable, write each _ in a listener name as __",
            unprotected.join(", ")
        )
    } else {
        return None;
    };
    Some(format!("has no effect, and starting without it would leave the broker unprotected; {advice}"))
}

/// Validates one key. Returns `Ok(Some(_))` for a warning and `Err(_)` for an error.
pub(super) fn validate_key(key: &str, setting: &RawSetting) -> Result<Option<String>, InvalidSetting> {
    let Some(definition) = broker_definition(key) else {
        // Keys with this prefix are client properties for other clusters. The console validates them.
        return Ok((!key.starts_with("klamm.cluster.")).then(|| unknown_key_warning(key, &setting.origin)));
    };
    parse_value(definition, &setting.value)
        .map_err(|error| invalid_value(definition, &setting.value, error))?;

    Ok(match definition.support {
        Support::Honoured
            if without_listener_prefix(key).is_some_and(|key| {
                !["max.connections", "max.connection.creation.rate", "connections.max.reauth.ms"]
                    .contains(&key)
            }) && !is_listener_security_override(key) =>
        {
            Some("cannot be set per listener yet and has no effect".to_owned())
        }
        Support::Honoured => None,
        Support::NotImplemented => Some("is not supported yet and has no effect".to_owned()),
        Support::NotApplicable => Some("does not apply to Klamm and has no effect".to_owned()),
        Support::DefaultOnly if is_empty_or_default(definition, &setting.value) => None,
        Support::DefaultOnly => {
            return Err(InvalidSetting::Unsupported {
                default: definition.default.filter(|text| !text.is_empty()),
            });
        }
    })
}

fn is_empty_or_default(definition: &Definition, text: &str) -> bool {
    let text = text.trim();
    text.is_empty() || definition.default.is_some_and(|default| default.eq_ignore_ascii_case(text))
}

/// Returns the variable of a container image that `variable` resembles, unless a setting is more similar.
fn nearest_image_variable(variable: &str, key: &str) -> Option<&'static str> {
    let keys: Vec<String> = image::VARIABLE_NAMES.iter().filter_map(|name| env_var_to_key(name)).collect();
    let known =
        broker_definitions().iter().map(|definition| definition.name).chain(keys.iter().map(String::as_str));
    let nearest = key_to_env_var(nearest_key(key, known)?, "KAFKA_");
    image::VARIABLE_NAMES.into_iter().find(|name| *name == nearest && *name != variable)
}

fn unknown_key_warning(key: &str, origin: &Origin) -> String {
    if let Some(topic) = topic_definitions().get(key) {
        return match topic.synonyms.first() {
            Some(broker) => {
                format!(
                    "is a topic setting and has no effect here; to change the default for all topics, set \
                     {}",
                    broker.name
                )
            }
            None => "is a topic setting and has no effect here".to_owned(),
        };
    }
    let known = broker_definitions().iter().map(|definition| definition.name);
    let Some(nearest) = nearest_key(key, known) else { return UNKNOWN_KEY_WARNING.to_owned() };
    let nearest = match origin {
        Origin::Environment(variable) => key_to_env_var(nearest, variable),
        _ => nearest.to_owned(),
    };
    format!("{UNKNOWN_KEY_WARNING}; did you mean {nearest}?")
}

fn invalid_value(definition: &Definition, text: &str, error: ConfigError) -> InvalidSetting {
    if definition.is_sensitive() {
        return InvalidSetting::Sensitive;
    }
    match definition.allowed() {
        Some(allowed) => InvalidSetting::NotAllowed { value: text.trim().to_owned(), allowed },
        None => InvalidSetting::Malformed(error),
    }
}
