//! Builds a [`BrokerConfig`] from its sources. Every key is validated, and every key that has no effect is
//! reported.
//!
//! All problems are reported together. An unknown key causes a warning that suggests the nearest known key. A
//! Kafka key that has no effect in Klamm also causes a warning, unless ignoring it would weaken safety. In
//! that case startup fails.

use std::{collections::BTreeMap, fmt};

use klamm_cluster::config::{
    ConfigError, Definition, Support, broker_definition, broker_definitions, is_listener_security_override,
    nearest_key, parse_value, topic_definitions, without_listener_prefix,
};

use super::image::ReplacedImage;
use super::sources::{Image, RawSettings, raw_text};
use super::{
    broker::BrokerConfig,
    image, java_agents, kafka_script, legacy,
    listeners::SecurityProtocol,
    providers,
    remote::PLUGIN_PREFIXES,
    secrets::{is_stray_continuation, redact_embedded},
    sources::{Origin, RawSetting, SourceError, Sources, env_var_to_key, key_to_env_var},
    zookeeper,
};

const UNKNOWN_KEY_WARNING: &str = "is not a known key and has no effect";

/// A valid configuration, with which the broker can start.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The typed values.
    pub config: BrokerConfig,
    /// Warnings for the operator, one line each.
    pub warnings: Vec<String>,
}

/// One configuration error. It is displayed as one line with the origin, the key, the problem and how to fix
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Where the key was set. Empty for a default.
    pub origin: String,
    /// The key.
    pub key: String,
    /// What is wrong, and how to fix it.
    pub problem: String,
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.origin.is_empty() {
            write!(f, "{}: ", self.origin)?;
        }
        write!(f, "{}: {}", self.key, self.problem)
    }
}

/// The reasons why the broker cannot start with a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigProblems {
    /// A source cannot be parsed.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// Some values are invalid.
    #[error("{}", .0.iter().map(ConfigProblem::to_string).collect::<Vec<_>>().join("\n"))]
    Values(Vec<ConfigProblem>),
}

/// Parses and validates the configuration. `host_name` is the machine's name, which is advertised for
/// listeners that bind all interfaces.
pub fn load(sources: &Sources, host_name: Option<&str>) -> Result<LoadedConfig, ConfigProblems> {
    let replaced = (sources.image() == Some(Image::DropIn)).then(|| ReplacedImage::detect(sources));
    let replaced =
        replaced.transpose().map_err(|problem| with_origins(&RawSettings::new(), vec![problem]))?;

    let mut warnings = Vec::new();
    let mut effective = sources.clone();
    if let Some(replaced) = &replaced {
        image::remove_original_lines(&mut effective);
        image::remove_leftovers(replaced, &mut effective, &mut warnings);
    } else if sources.is_kafka_script && sources.image().is_none() {
        kafka_script::remove_variables(&mut effective);
    }

    let (mut settings, merge_warnings) = effective.merge()?;
    warnings.extend(merge_warnings);
    if sources.image().is_some() {
        image::remove_variables(&mut settings);
    }

    // Providers may refer to any variable, including those that are not settings here.
    let built = none_of(providers::resolve(&mut settings, sources))
        .and_then(|()| build(&effective, replaced.as_ref(), host_name, &mut settings, &mut warnings));
    built
        .map(|config| LoadedConfig { config, warnings })
        .map_err(|problems| with_origins(&settings, problems))
}

/// Keys, each with its problem.
type Problems = Vec<(String, String)>;

fn build(
    sources: &Sources,
    replaced: Option<&ReplacedImage>,
    host_name: Option<&str>,
    settings: &mut RawSettings,
    warnings: &mut Vec<String>,
) -> Result<BrokerConfig, Problems> {
    let extras = match sources.image() {
        Some(_) => image::adapt(replaced, sources, settings, warnings).map_err(|problem| vec![problem])?,
        None => {
            adapt_to_host(sources, settings);
            image::Extras::default()
        }
    };
    let zookeeper = zookeeper::admit(sources, settings, warnings).map_err(|problem| vec![problem])?;
    legacy::translate_names(settings, warnings);
    java_agents::apply(sources, settings, warnings);

    none_of(validate_keys(settings, sources.image().is_some(), warnings))?;
    let (mut config, build_warnings) =
        BrokerConfig::build(settings, host_name).map_err(|(key, problem)| vec![(key.to_owned(), problem)])?;
    warnings.extend(build_warnings);
    none_of(check_security_settings(&config, settings, warnings))?;

    config.java_properties = sources.java_properties();
    config.jaas_file = sources.jaas_file().or(extras.jaas_file);
    config.bootstrap_users.from_variables = extras.scram_users;
    config.initial_topics = extras.topics;
    config.replaced_image = replaced.map(ReplacedImage::to_string);
    config.zookeeper = zookeeper;
    match sources.cluster_id() {
        Ok(id) => config.cluster_id = id.or(extras.cluster_id),
        Err(warning) => warnings.push(warning),
    }
    Ok(config)
}

fn adapt_to_host(sources: &Sources, settings: &mut RawSettings) {
    if raw_text(settings, "process.roles").is_none() {
        // Only Kafka's script has Kafka's default of listening on every interface.
        legacy::translate_addresses(settings, if sources.is_kafka_script { "" } else { "127.0.0.1" });
    }
    if sources.is_kafka_script {
        kafka_script::add_defaults(settings);
    }
}

fn none_of(problems: Problems) -> Result<(), Problems> {
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

fn with_origins(settings: &RawSettings, problems: Problems) -> ConfigProblems {
    let to_problem = |(key, problem): (String, String)| ConfigProblem {
        origin: origin_label(settings, &key),
        problem: redact_embedded(&problem, settings.get(&key).map_or("", |setting| &setting.value)),
        key,
    };
    ConfigProblems::Values(problems.into_iter().map(to_problem).collect())
}

/// Validates each key individually. Returns (key, problem) pairs.
fn validate_keys(
    settings: &BTreeMap<String, RawSetting>,
    is_in_image: bool,
    warnings: &mut Vec<String>,
) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    let mut harmless = Vec::new();
    let plugin_prefixes =
        PLUGIN_PREFIXES.map(|(key, default)| settings.get(key).map_or(default, |it| it.value.trim()));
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
            Ok(Some(warning))
                if warning == UNKNOWN_KEY_WARNING
                    && matches!(origin, Origin::File { .. })
                    && is_stray_continuation(key, &setting.value) =>
            {
                warnings.push(format!(
                    "{origin}: this line has no known key and has no effect; does it belong to the \
                     previous line?"
                ));
            }
            Ok(Some(warning)) => warnings.push(format!("{origin}: {key} {warning}")),
            Err(problem) => problems.push((key.clone(), problem)),
        }
    }

    // These share a line, so that they do not hide a warning that matters.
    if !harmless.is_empty() {
        warnings.push(format!("these settings have no effect in Klamm: {}", harmless.join(", ")));
    }
    problems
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
fn check_security_settings(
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
        name if name.starts_with("ssl.") && !protocols.any(|it| it.has_tls()) => {
            Some("an SSL or SASL_SSL listener")
        }
        name if name.starts_with("sasl.") && !protocols.any(|it| it.has_sasl()) => Some("a SASL listener"),
        _ => None,
    }
}

/// Detects a key that is meant to enable an authorizer or require client certificates, but has no effect
/// because it is misspelled.
fn misspelled_security_key(config: &BrokerConfig, key: &str, value: &str) -> Option<String> {
    const AUTHORIZER: &str = "authorizer.class.name";
    const CLIENT_AUTH: &str = "ssl.client.auth";
    let is_disabled = ["", "none", "false"].iter().any(|it| value.trim().eq_ignore_ascii_case(it));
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
        |key: &str| config.layers.text(key).map(|it| it.trim().eq_ignore_ascii_case("required"));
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

fn origin_label(settings: &BTreeMap<String, RawSetting>, key: &str) -> String {
    settings.get(key).map(|setting| setting.origin.to_string()).unwrap_or_default()
}

/// Validates one key. Returns `Ok(Some(_))` for a warning and `Err(_)` for an error.
fn validate_key(key: &str, setting: &RawSetting) -> Result<Option<String>, String> {
    let Some(definition) = broker_definition(key) else {
        // Keys with this prefix are client properties for other clusters. The console validates them.
        return Ok((!key.starts_with("klamm.cluster.")).then(|| unknown_key_warning(key, &setting.origin)));
    };
    parse_value(definition, &setting.value)
        .map_err(|error| invalid_value_message(definition, &setting.value, &error))?;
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
            return Err(format!(
                "is not supported yet, and starting without it would weaken the protection that it \
                 provides; remove it only if that is acceptable{}",
                definition
                    .default
                    .filter(|text| !text.is_empty())
                    .map_or(String::new(), |text| format!(" (the default is {text})"))
            ));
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

fn invalid_value_message(definition: &Definition, text: &str, error: &ConfigError) -> String {
    if definition.is_sensitive() {
        return "has an invalid value, which is not shown because it is sensitive".to_owned();
    }
    match definition.allowed() {
        Some(allowed) => format!("{:?} is not allowed; allowed: {allowed}", text.trim()),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(file: &str) -> Sources {
        let file = Some(("server.properties".to_owned(), file.to_owned()));
        Sources { file, ..Sources::default() }
    }

    fn warnings(file: &str) -> Vec<String> {
        load(&sources(file), Some("machine")).expect("the configuration is valid").warnings
    }

    fn load_error(file: &str) -> String {
        load(&sources(file), Some("machine")).expect_err("the configuration is invalid").to_string()
    }

    #[test]
    fn an_empty_configuration_is_valid() {
        let loaded = load(&Sources::default(), None).expect("the configuration is valid");
        assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
        assert!(loaded.config.layers.static_config.contains_key("broker.id"));
    }

    #[test]
    fn keys_without_effect_cause_warnings() {
        assert_eq!(
            warnings("num.partition=3\nretention.ms=5\nremote.storage.enable=true\nzoo.animals=3\n"),
            [
                "server.properties:1: num.partition is not a known key and has no effect; did you mean num.partitions?",
                "server.properties:3: remote.storage.enable is a topic setting and has no effect here",
                "server.properties:2: retention.ms is a topic setting and has no effect here; to \
                 change the default for all topics, set log.retention.ms",
                "server.properties:4: zoo.animals is not a known key and has no effect",
            ]
        );
        assert_eq!(
            warnings(
                "log.preallocate=true\nnum.io.threads=8\nssl.provider=a\nconfluent.a=1\nlog.message.format.version=2.8"
            ),
            [
                "server.properties:3: ssl.provider does not apply to Klamm and has no effect",
                "these settings have no effect in Klamm: confluent.a, log.message.format.version, log.preallocate, num.io.threads",
            ]
        );
        assert_eq!(
            warnings("listener.name.plaintext.num.partitions=5"),
            ["server.properties:1: listener.name.plaintext.num.partitions cannot be set per listener \
                 yet and has no effect"]
        );
    }

    #[test]
    fn a_line_that_may_be_a_wrapped_password_is_not_echoed() {
        for password in ["Tr0ub4dor3", "Tr0ub.4dor3", "Tr0ub:4dor3", "VHIwdWI0ZG9yMw=="] {
            assert_eq!(
                warnings(&format!("ssl.truststore.password=\n  {password}\n")),
                ["server.properties:2: this line has no known key and has no effect; does it \
                     belong to the previous line?"]
            );
        }
    }

    #[test]
    fn every_default_is_valid_and_only_ignored_keys_warn() {
        for definition in broker_definitions().iter() {
            let Some(default) = definition.default else { continue };
            let setting = RawSetting { value: default.to_owned(), origin: Origin::CommandLine };
            if definition.name == "controller.listener.names" {
                continue;
            }
            let warning = validate_key(definition.name, &setting).expect("the default is valid");
            let silent = matches!(definition.support, Support::Honoured | Support::DefaultOnly);
            assert_eq!(warning.is_none(), silent, "{}", definition.name);
        }
    }

    #[test]
    fn invalid_values_are_reported_with_the_allowed_values() {
        assert_eq!(
            load_error("\nlog.segment.bytes=12\nnum.partitions=many\nauto.create.topics.enable=yes\n"),
            "server.properties:4: auto.create.topics.enable: \"yes\" is not allowed; allowed: true, false\n\
             server.properties:2: log.segment.bytes: \"12\" is not allowed; allowed: 1048576 to 2147483647\n\
             server.properties:3: num.partitions: \"many\" is not allowed; allowed: 1 to 2147483647"
        );
    }

    #[test]
    fn errors_do_not_echo_a_password_joined_by_a_stray_backslash() {
        for key in ["ssl.client.auth=required", "listeners=SSL://:1", "num.partitions=1"] {
            let error = load_error(&format!("{key} \\\nssl.key.password=Tr0ub4dor"));
            assert!(!error.to_lowercase().contains("tr0ub4dor"), "{error}");
        }
    }

    #[test]
    fn misspelled_or_unsupported_security_settings_prevent_startup() {
        for key in [
            "authorizer",
            "authorizer.class",
            "autorizer.class.name",
            "listener.name.ssl.authorizer.class.name",
        ] {
            assert!(
                load_error(&format!("{key}=my.Authorizer")).contains("did you mean authorizer.class.name?"),
                "{key}"
            );
        }
        for key in [
            "ssl.client.auht",
            "SSL.CLIENT.AUTH",
            "ssl.client.authentication",
            "tls.client.auth",
            "listener.name.ssl.client.auth",
            "listener.ssl.ssl.client.auth",
            "listener.name.absent.ssl.client.auth",
            "listener.name.with.underscore.ssl.client.auth",
        ] {
            assert!(
                load_error(&format!("listeners=SSL://:1\n{key}=required")).contains("is one of: ssl."),
                "{key}"
            );
        }
        for harmless in [
            "authorizer.service.host=10.0.0.1",
            "log4j.logger.kafka.authorizer.logger=INFO, AuthorizerAppender",
            "rest.ssl.client.authentication=REQUIRED",
            "ssl.client.auth=required\ntls.client.auth=required",
        ] {
            assert_eq!(warnings(&format!("listeners=SSL://:1\n{harmless}")).len(), 1, "{harmless}");
        }
        assert!(warnings("listeners=SSL://:1\nlistener.name.SSL.ssl.client.auth=required").is_empty());
        assert!(load_error("ssl.key.password=${env:PW}").contains("config.providers does not list"));
        for guard in ["create.topic.policy.class.name=Policy", "alter.config.policy.class.name=Policy"] {
            assert!(load_error(guard).contains("would weaken"), "{guard}");
        }

        // Without an authorizer or a matching listener, these settings have no effect in Kafka either.
        for ineffective in [
            "super.users=User:admin",
            "allow.everyone.if.no.acl.found=true",
            "ssl.client.auth=required",
            "sasl.enabled.mechanisms=PLAIN",
        ] {
            assert!(warnings(ineffective)[0].contains("no effect"), "{ineffective}");
        }
        for ineffective in ["listener.name.plaintext.ssl.client.auth=required", "sasl.jaas.config=a"] {
            assert!(
                warnings(&format!("listeners=PLAINTEXT://a:1,SASL_SSL://a:2\n{ineffective}"))[0]
                    .contains("no effect"),
                "{ineffective}"
            );
        }
        assert!(warnings("ssl.client.auth=none\nauthorizer.class.name=\n").is_empty());
    }

    #[test]
    fn secrets_do_not_appear_in_messages() {
        let file = "ssl.keystore.password=hunter2\nssl.key.password=hunter2\n";
        assert!(!warnings(file).join("\n").contains("hunter2"));
    }

    #[test]
    fn kafkas_shipped_config_file_is_accepted() {
        let file = "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.bootstrap.servers=localhost:9093\n\
            listeners=PLAINTEXT://:9092,CONTROLLER://:9093\ninter.broker.listener.name=PLAINTEXT\n\
            advertised.listeners=PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093\n\
            controller.listener.names=CONTROLLER\n\
            listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,\
            SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL\n\
            num.io.threads=8\nsocket.send.buffer.bytes=102400\nsocket.receive.buffer.bytes=102400\n\
            num.recovery.threads.per.data.dir=2\n\
            num.network.threads=3\nsocket.request.max.bytes=104857600\nlog.dirs=/tmp/kraft-combined-logs\n\
            num.partitions=1\noffsets.topic.replication.factor=1\nlog.retention.hours=168\n";
        let loaded = load(&sources(file), None).expect("the configuration is valid");
        assert_eq!(loaded.config.listeners.len(), 1);
        assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);
    }
}
