//! Checks that Klamm supports a listener's mechanisms, ciphers and classes. This needs neither files nor secrets, so it
//! also works on the settings that another node has reported.

use klamm_cluster::config::broker_definition;
use klamm_config::SecurityProtocol;
use klamm_security::sasl::Mechanism;
use klamm_security::tls::Ciphers;

use super::kerberos::name_rules;
use super::keys::{SecurityConfigs, SecurityError};

const ENABLED_MECHANISMS: &str = "sasl.enabled.mechanisms";
const SUPPORTED_MECHANISMS: &str =
    "the supported mechanisms are PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER and GSSAPI";
/// Kafka's own classes whose behaviour is built into Klamm.
const OAUTH_PACKAGE: &str = "org.apache.kafka.common.security.oauthbearer.";
const OAUTH_CLASSES: [&str; 8] = [
    "internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler",
    "internals.unsecured.OAuthBearerUnsecuredLoginCallbackHandler",
    "OAuthBearerValidatorCallbackHandler",
    "OAuthBearerLoginCallbackHandler",
    "BrokerJwtValidator",
    "ClientCredentialsJwtRetriever",
    "FileJwtRetriever",
    "JwtBearerJwtRetriever",
];
/// The settings that name a class that would change how authentication works.
const SASL_CLASS_KEYS: [&str; 4] = [
    "sasl.client.callback.handler.class",
    "sasl.login.callback.handler.class",
    "sasl.login.class",
    "sasl.server.callback.handler.class",
];

/// How this node uses a listener.
pub(super) struct ListenerUsage {
    pub(super) protocol: SecurityProtocol,
    /// `Some` if this node opens the listener. The value is true if it is reachable only from this machine.
    pub(super) opens: Option<bool>,
    /// `Some` if this node connects to the same listener on other nodes. The value is the config key that
    /// selects the SASL mechanism.
    pub(super) connects: Option<&'static str>,
    /// The host name that other nodes expect in this node's certificate.
    pub(super) advertised_host: Option<String>,
}

/// Returns an error for every setting of the listener that Klamm does not support.
pub(super) fn unsupported_settings(configs: &SecurityConfigs, usage: &ListenerUsage) -> Vec<SecurityError> {
    let mut errors = Vec::new();
    if usage.protocol != SecurityProtocol::Plaintext || configs.get("authorizer.class.name").is_some() {
        errors.extend(reject_custom_class(configs, "principal.builder.class").err());
    }
    if usage.protocol.has_tls() {
        errors.extend(reject_custom_class(configs, "ssl.engine.factory.class").err());
        errors.extend(ciphers(configs).err());
    }
    if usage.protocol.has_sasl() {
        let mut mechanisms = enabled_mechanisms(configs, usage);
        if mechanisms.contains(&Ok(Mechanism::Gssapi)) {
            errors.extend(name_rules(configs, None).err());
        }
        mechanisms.extend(usage.connects.map(|key| outbound_mechanism(configs, key)));
        for mechanism in mechanisms {
            errors.extend(mechanism.and_then(|mechanism| check_sasl_classes(configs, mechanism)).err());
        }
    }
    errors
}

pub(super) fn ciphers(configs: &SecurityConfigs) -> Result<Ciphers, SecurityError> {
    Ciphers::new(&configs.list("ssl.enabled.protocols"), &configs.list("ssl.cipher.suites"))
        .map_err(|error| configs.error(error.setting(), error))
}

/// Returns the mechanisms that the listener offers, which are none if this node does not open it.
pub(super) fn enabled_mechanisms(
    configs: &SecurityConfigs,
    usage: &ListenerUsage,
) -> Vec<Result<Mechanism, SecurityError>> {
    const ALLOW: &str = "klamm.sasl.plain.allow.cleartext";
    let Some(is_loopback) = usage.opens else { return Vec::new() };
    let allows_plain = is_loopback || usage.protocol.has_tls() || configs.is(ALLOW, "true");
    let mechanism = |name: &str| match parse_mechanism(configs, ENABLED_MECHANISMS, name.trim())? {
        Mechanism::Plain if !allows_plain => {
            let problem = format!(
                "PLAIN would send passwords over the network in clear text; use SASL_SSL or SCRAM, or set \
                 {ALLOW}=true"
            );
            Err(configs.error(ENABLED_MECHANISMS, problem))
        }
        mechanism => Ok(mechanism),
    };
    configs.get(ENABLED_MECHANISMS).unwrap_or_default().split(',').map(mechanism).collect()
}

/// Returns the mechanism, named by `key`, with which this node authenticates to other nodes.
pub(super) fn outbound_mechanism(configs: &SecurityConfigs, key: &str) -> Result<Mechanism, SecurityError> {
    let mechanism = parse_mechanism(configs, key, configs.get(key).unwrap_or_default())?;
    if mechanism == Mechanism::OAuthBearer {
        reject_custom_class(
            configs,
            &configs.mechanism_key(mechanism, "sasl.oauthbearer.jwt.retriever.class"),
        )?;
    }
    Ok(mechanism)
}

fn parse_mechanism(configs: &SecurityConfigs, key: &str, name: &str) -> Result<Mechanism, SecurityError> {
    let mechanism = Mechanism::from_name(name)
        .ok_or_else(|| configs.error(key, format!("contains {name:?}; {SUPPORTED_MECHANISMS}")))?;
    if mechanism == Mechanism::Gssapi {
        klamm_kerberos::check_available()
            .map_err(|error| configs.error(key, format!("selects GSSAPI, the default. {error}")))?;
    }
    Ok(mechanism)
}

fn check_sasl_classes(configs: &SecurityConfigs, mechanism: Mechanism) -> Result<(), SecurityError> {
    let validator = (mechanism == Mechanism::OAuthBearer).then_some("sasl.oauthbearer.jwt.validator.class");
    SASL_CLASS_KEYS
        .into_iter()
        .chain(validator)
        .try_for_each(|key| reject_custom_class(configs, &configs.mechanism_key(mechanism, key)))
}

/// Rejects a class setting unless it names the default or a built-in class. `key` may have a mechanism
/// prefix.
fn reject_custom_class(configs: &SecurityConfigs, key: &str) -> Result<(), SecurityError> {
    let default = broker_definition(&configs.prefixed(key)).and_then(|definition| definition.default);
    let is_built_in = |class: &str| {
        class
            .strip_prefix(OAUTH_PACKAGE)
            .is_some_and(|name| OAUTH_CLASSES.contains(&name.trim_start_matches("secured.")))
    };
    match configs.get(key).filter(|class| Some(*class) != default && !is_built_in(class)) {
        None => Ok(()),
        Some(class) if class.starts_with("io.strimzi.") => Err(configs.error(
            key,
            format!(
                "Klamm does not support the class {class}; remove the setting, and move Strimzi's oauth.* options to \
                 sasl.oauthbearer.* settings as described in docs/operate/security.md"
            ),
        )),
        Some(class) => Err(configs.error(
            key,
            format!(
                "Klamm does not support the class {class}; remove the setting if the default is sufficient"
            ),
        )),
    }
}
