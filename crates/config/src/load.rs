//! Builds a [`BrokerConfig`] from its sources. Every key is validated, and every key that has no effect is
//! reported.
//!
//! All problems are reported together. An unknown key causes a warning that suggests the nearest known key. A
//! Kafka key that has no effect in Klamm also causes a warning, unless ignoring it would weaken safety. In
//! that case startup fails.

use std::fmt;

use super::broker::BrokerConfig;
use super::image::{self, ReplacedImage};
use super::problem::Mistake;
use super::secrets::redact_embedded;
use super::sources::{Image, RawSettings, SourceError, Sources, raw_text};
use super::validation::{check_security_settings, validate_keys};
use super::{java_agents, kafka_script, legacy, providers, zookeeper};

/// A valid configuration, with which the broker can start.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The typed values.
    pub config: BrokerConfig,
    /// Warnings for the operator, one line each.
    pub warnings: Vec<String>,
    /// Those of the warnings that a careful caller may treat as errors.
    pub mistakes: Vec<Mistake>,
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
    let mut mistakes = Vec::new();
    let built = none_of(providers::resolve(&mut settings, sources)).and_then(|()| {
        build(&effective, replaced.as_ref(), host_name, &mut settings, &mut warnings, &mut mistakes)
    });
    warnings.extend(mistakes.iter().map(|mistake| mistake.warning.clone()));
    built
        .map(|config| LoadedConfig { config, warnings, mistakes })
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
    mistakes: &mut Vec<Mistake>,
) -> Result<BrokerConfig, Problems> {
    let extras = match sources.image() {
        Some(_) => image::adapt(replaced, sources, settings, warnings).map_err(|problem| vec![problem])?,
        None => {
            adapt_to_host(sources, settings, warnings);
            image::Extras::default()
        }
    };
    let zookeeper =
        zookeeper::admit(sources, &extras.topics, settings, warnings).map_err(|problem| vec![problem])?;
    legacy::translate_names(settings, warnings);
    java_agents::apply(sources, settings, warnings);

    none_of(validate_keys(settings, sources.image().is_some(), warnings, mistakes))?;
    let mut config = BrokerConfig::build(settings, host_name, warnings, mistakes)
        .map_err(|(key, problem)| vec![(key.to_owned(), problem)])?;
    none_of(check_security_settings(&config, settings, warnings))?;

    config.java_properties = sources.java_properties();
    config.jaas_file = sources.jaas_file().or(extras.jaas_file);
    config.bootstrap_users.from_variables = extras.scram_users;
    config.initial_topics = extras.topics;
    config.replaced_image = replaced.map(ReplacedImage::to_string);
    config.zookeeper = zookeeper;
    match sources.cluster_id() {
        Ok(id) => config.cluster_id = id.or(extras.cluster_id),
        Err(invalid) => warnings.push(invalid.to_string()),
    }
    Ok(config)
}

fn adapt_to_host(sources: &Sources, settings: &mut RawSettings, warnings: &mut Vec<String>) {
    let host_name = settings.get("host.name").cloned();
    if raw_text(settings, "process.roles").is_none() {
        // Only Kafka's script has Kafka's default of listening on every interface.
        legacy::translate_addresses(settings, if sources.is_kafka_script { "" } else { "127.0.0.1" });
    }
    if sources.is_kafka_script {
        kafka_script::add_defaults(settings);
    } else if let Some(host) = host_name.filter(|_| !settings.contains_key("host.name")) {
        warnings.push(format!(
            "{}: host.name replaces the default listener on loopback; set listeners instead",
            host.origin
        ));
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

fn origin_label(settings: &RawSettings, key: &str) -> String {
    settings.get(key).map(|setting| setting.origin.to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use klamm_cluster::config::{Support, broker_definitions};

    use super::*;
    use crate::validation::validate_key;
    use crate::{Origin, RawSetting};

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
    fn a_misspelt_safeguard_is_an_error() {
        for line in [
            "retention.ms=-1",
            "log.retention.hour=-1",
            "cleanup.policy=compact",
            "klamm.remote.readonly=true",
        ] {
            assert!(load_error(line).contains("has no effect"), "{line}");
        }
    }

    #[test]
    fn keys_without_effect_cause_warnings() {
        assert_eq!(
            warnings(
                "num.partition=3\nretention.ms=5\nremote.storage.enable=true\nzoo.animals=3\nlog.retention.hours=1"
            ),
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
