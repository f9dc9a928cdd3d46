//! Interprets the Java options that concern monitoring.
//!
//! The agent of the Prometheus JMX exporter becomes the settings that do its job. Its jar is never read.

use super::sources::{Origin, RawSetting, RawSettings, Sources};

/// The address at which the node serves Kafka's metrics.
pub const EXPORTER_LISTENER: &str = "klamm.jmx.exporter.listener";
/// The exporter's configuration file.
pub const EXPORTER_RULES: &str = "klamm.jmx.exporter.rules";
/// The exporter's major version.
pub const EXPORTER_VERSION: &str = "klamm.jmx.exporter.version";

const OPTION_VARIABLES: [&str; 6] = [
    "KAFKA_OPTS",
    "EXTRA_ARGS",
    "KAFKA_JMX_OPTS",
    "KAFKA_HEAP_OPTS",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "JAVA_TOOL_OPTIONS",
];
const PORT_VARIABLES: [&str; 3] = ["JMX_PORT", "KAFKA_JMX_PORT", "JMXPORT"];

pub(super) fn apply(sources: &Sources, settings: &mut RawSettings, warnings: &mut Vec<String>) {
    let is_set = |name: &&str| sources.variable(name).is_some_and(|port| !port.is_empty());
    let mut ignored: Vec<String> = PORT_VARIABLES.into_iter().filter(is_set).map(str::to_owned).collect();
    let mut first_exporter = None;

    for variable in OPTION_VARIABLES {
        for option in sources.variable(variable).unwrap_or_default().split_whitespace() {
            let option = option.replace(['"', '\''], "");
            if option.starts_with("-Dcom.sun.management.jmxremote.port=") {
                ignored.push(format!("the JMX port in {variable}"));
            }
            let Some(agent) = option.strip_prefix("-javaagent:") else { continue };
            let (jar, argument) = agent.split_once('=').unwrap_or((agent, ""));

            match exporter_settings(argument) {
                Some(values) if *first_exporter.get_or_insert_with(|| values.clone()) == values => {
                    let name = jar.rsplit('/').next().unwrap_or(jar);
                    let version = ["-0.", "_0."]
                        .iter()
                        .any(|part| name.contains(part))
                        .then(|| (EXPORTER_VERSION, "0".to_owned()));
                    for (key, value) in
                        [EXPORTER_LISTENER, EXPORTER_RULES].into_iter().zip(values).chain(version)
                    {
                        let origin = Origin::Environment(variable.to_owned());
                        settings.entry(key.to_owned()).or_insert(RawSetting { value, origin });
                    }
                }
                // The argument of another agent may contain a password.
                _ => ignored.push(format!("the agent {jar} in {variable}")),
            }
        }
    }

    if !ignored.is_empty() {
        let advice = match settings.contains_key(EXPORTER_LISTENER) {
            true => String::new(),
            false => format!(
                "; to serve Kafka's metrics to Prometheus, set {EXPORTER_LISTENER} and {EXPORTER_RULES}"
            ),
        };
        warnings.push(format!("Klamm has no JVM, so it ignores {}{advice}", ignored.join(" and ")));
    }
}

/// Splits `[HOST:]PORT:FILE` into an address and a file. People rename the jar, so this form identifies the exporter.
fn exporter_settings(argument: &str) -> Option<[String; 2]> {
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    let (host, rest) = match argument.find("]:") {
        Some(end) if argument.starts_with('[') => (&argument[..=end], &argument[end + 2..]),
        _ => argument.split_once(':').filter(|(host, _)| !is_port(host)).unwrap_or(("", argument)),
    };
    let (port, file) = rest.split_once(':')?;
    (is_port(port) && !file.is_empty() && !host.contains('='))
        .then(|| [format!("{host}:{port}"), file.to_owned()])
}
