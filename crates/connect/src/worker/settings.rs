//! The worker's settings, which have the names of Kafka Connect's.

use std::path::PathBuf;
use std::sync::Arc;

use klamm_client::runtime::Runtime;
use klamm_client::{Bootstrap, Properties};
use klamm_http::PortSettings;
use klamm_protocol::address::split_host_port;
use klamm_util::ordered::CollectOrdered;

use crate::convert::{Converter, HeaderConverter};
use crate::settings::{Config, Problem, Providers, Secrets, Settings, check_topic_name};
use crate::store::TopicSpec;
use crate::task::Pipeline;

/// The defaults differ from the customary names, so that a first try does not run a Java cluster's connectors again.
const DEFAULT_GROUP: &str = "klamm-connect";
const DEFAULT_LISTENER: &str = "http://127.0.0.1:8083";
const JAVA_ONLY: [&str; 22] = [
    "connector.client.config.override.policy",
    "internal.key.converter",
    "internal.key.converter.",
    "internal.value.converter",
    "internal.value.converter.",
    "topic.creation.enable",
    "topic.tracking.",
    "metric.reporters",
    "metrics.",
    "plugin.",
    "offset.flush.",
    "offset.storage.file.filename",
    "task.shutdown.graceful.timeout.ms",
    "connect.protocol",
    "scheduled.rebalance.max.delay.ms",
    "rebalance.timeout.ms",
    "worker.sync.timeout.ms",
    "worker.unsync.backoff.ms",
    "inter.worker.",
    "exactly.once.source.support",
    "rest.advertised.listener",
    "status.storage.partitions",
];

/// The settings of a worker.
#[derive(Clone)]
pub struct WorkerSettings {
    /// The properties with which the worker and its tasks connect to Kafka.
    pub client: Properties,
    /// The host and port of the REST API.
    pub listener: (String, u16),
    /// The TLS settings and access rules of the REST API.
    pub port: PortSettings,
    /// The name under which this worker reports its tasks.
    pub id: String,
    pub(crate) group: String,
    pub(crate) config_topic: TopicSpec,
    pub(crate) offset_topic: TopicSpec,
    pub(crate) status_topic: TopicSpec,
    pub(crate) providers: Providers,
    pub(crate) store_paths: Vec<PathBuf>,
    /// Settings that apply to each connector that does not have its own.
    pub(crate) defaults: Config,
    pub(crate) secrets: Secrets,
    pub(crate) session_timeout_ms: i64,
    pub(crate) heartbeat_interval_ms: i64,
}

/// The worker's settings that are invalid or unknown. The message has one line for each, and shows no secrets.
#[derive(Debug, thiserror::Error)]
#[error("{}", Problem::join(problems))]
pub struct InvalidSettings {
    problems: Vec<Problem>,
}

impl WorkerSettings {
    /// Reads the settings from Kafka Connect's worker properties.
    ///
    /// # Errors
    /// Returns one line for each setting that is invalid or unknown.
    pub fn from_config(config: &Config, runtime: &Arc<dyn Runtime>) -> Result<Self, InvalidSettings> {
        let mut secrets = Secrets::default();
        let providers = Providers::from_settings(&Settings::new(config)).for_worker();
        let config = providers
            .resolve(config, &mut secrets)
            .map_err(|problem| InvalidSettings { problems: vec![problem] })?;
        Self::read(&Settings::new(&config), &config, secrets, runtime)
    }

    fn read(
        settings: &Settings<'_>,
        config: &Config,
        secrets: Secrets,
        runtime: &Arc<dyn Runtime>,
    ) -> Result<Self, InvalidSettings> {
        settings.ignore(&JAVA_ONLY);
        let group = settings.text("group.id", DEFAULT_GROUP);
        let (host, port) = listener(settings);
        let session_timeout_ms = settings.number("session.timeout.ms", 10_000, 100..=3_600_000);
        let offset_partitions = settings.number("offset.storage.partitions", 25, 1..=1_000) as i32;

        let worker = Self {
            id: format!(
                "{}:{}",
                settings.text("rest.advertised.host.name", &own_name(&host)),
                settings.number("rest.advertised.port", port.into(), 0..=65_535)
            ),
            port: port_settings(settings),
            config_topic: topic(&settings.within("config.storage."), &format!("{group}-configs"), 1),
            offset_topic: topic(
                &settings.within("offset.storage."),
                &format!("{group}-offsets"),
                offset_partitions,
            ),
            status_topic: topic(&settings.within("status.storage."), &format!("{group}-status"), 1),
            providers: Providers::from_settings(settings),
            store_paths: settings.list("klamm.store.allowed.paths").into_iter().map(PathBuf::from).collect(),
            heartbeat_interval_ms: settings.number(
                "heartbeat.interval.ms",
                session_timeout_ms / 5,
                1..=session_timeout_ms - 1,
            ),
            defaults: defaults(settings, config, runtime),
            // This comes last, because it takes the settings that nothing else has read.
            client: client(settings, config),
            listener: (host, port),
            group,
            secrets,
            session_timeout_ms,
        };

        let [configs, offsets, statuses] =
            [&worker.config_topic, &worker.offset_topic, &worker.status_topic].map(|topic| &topic.name);
        if configs == offsets || configs == statuses || offsets == statuses {
            settings.problem(
                "config.storage.topic",
                "the config, offset and status topics must have different names",
            );
        }

        let ignored = settings.ignored_keys();
        if !ignored.is_empty() {
            tracing::info!(
                "these settings apply only to Java's worker, and have no effect: {}",
                ignored.join(", ")
            );
        }

        let mut problems = settings.problems();
        for problem in &mut problems {
            problem.key = worker.secrets.redact(&problem.key);
            problem.message = worker.secrets.redact(&problem.message);
        }
        if problems.is_empty() { Ok(worker) } else { Err(InvalidSettings { problems }) }
    }

    /// Puts the port that the system has chosen into the worker's ID, if the listener's port is 0.
    pub fn set_address(&mut self, address: std::net::SocketAddr) {
        if let Some(host) = self.id.strip_suffix(":0") {
            self.id = format!("{host}:{}", address.port());
        }
    }
}

pub(super) fn task_memory_bytes(settings: &Settings<'_>) -> usize {
    settings.number("klamm.task.memory.bytes", 64 << 20, 8 << 20..=4 << 30) as usize
}

fn listener(settings: &Settings<'_>) -> (String, u16) {
    let old_style = format!(
        "http://{}:{}",
        settings.text("rest.host.name", "127.0.0.1"),
        settings.text("rest.port", "8083")
    );
    settings.text("listeners", DEFAULT_LISTENER);
    let url = settings.optional("listeners").unwrap_or(&old_style).to_lowercase();
    let (scheme, address) = url.split_once("://").unwrap_or(("http", &url));
    if scheme == "https" && settings.optional("klamm.http.ssl.keystore.location").is_none() {
        settings.problem("listeners", "an https listener needs klamm.http.ssl.keystore.location");
    }
    let is_one_url = !url.contains(',') && matches!(scheme, "http" | "https");
    let Some((host, port)) = split_host_port(address.trim_end_matches('/')).filter(|_| is_one_url) else {
        settings.problem("listeners", format!("must be one URL, such as {DEFAULT_LISTENER}"));
        return Default::default();
    };
    (if host.is_empty() { "0.0.0.0" } else { host }.to_owned(), port)
}

/// Returns the machine's name for a wildcard address, which would be the same for all workers.
fn own_name(host: &str) -> String {
    match host.parse::<std::net::IpAddr>() {
        Ok(address) if address.is_unspecified() => {
            rustix::system::uname().nodename().to_string_lossy().into_owned()
        }
        _ => host.to_owned(),
    }
}

fn port_settings(settings: &Settings<'_>) -> PortSettings {
    let properties = PortSettings::KEYS
        .iter()
        .filter_map(|key| Some(((*key).to_owned(), settings.verbatim(key)?.to_owned())));
    PortSettings::from_properties(&properties.collect_ordered())
        .map_err(|error| settings.problem("listeners", error))
        .unwrap_or_default()
}

fn topic(settings: &Settings<'_>, default_name: &str, partitions: i32) -> TopicSpec {
    let name = settings.text("topic", default_name);
    check_topic_name(&name).unwrap_or_else(|error| settings.problem("topic", error));
    let replication_factor = settings.number("replication.factor", 0, -1..=i16::MAX.into()) as i16;
    let own_keys = ["topic", "replication.factor", "partitions", "file.filename"];
    let configs = settings.all_within("").into_iter().filter(|(key, _)| !own_keys.contains(key));
    TopicSpec {
        name,
        partitions,
        replication_factor: Some(replication_factor).filter(|factor| *factor != 0),
        configs: configs.map(|(key, value)| (key.to_owned(), value.trim().to_owned())).collect(),
    }
}

fn defaults(settings: &Settings<'_>, config: &Config, runtime: &Arc<dyn Runtime>) -> Config {
    // The results are not needed. Reading these settings validates them.
    Converter::from_settings(settings, true, false, runtime);
    Converter::from_settings(settings, false, false, runtime);
    task_memory_bytes(settings);
    HeaderConverter::from_settings(settings);
    for key in ["access.control.allow.origin", "access.control.allow.methods"] {
        if settings.optional(key).is_some() {
            settings.problem(
                key,
                "is not supported, because the API rejects requests from pages on other sites; remove it",
            );
        }
    }

    let is_default = |key: &str| {
        ["key.converter", "value.converter", "header.converter", "klamm.task."]
            .iter()
            .any(|prefix| key.starts_with(prefix))
    };
    let mut defaults: Config = config
        .iter()
        .filter(|(key, _)| is_default(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect_ordered();

    for client in ["producer", "consumer", "admin"] {
        for (key, value) in settings.all_within(&format!("{client}.")) {
            // Java needs the connection settings once for each kind of client.
            if config.get(key).is_some_and(|shared| shared == value) {
                continue;
            }

            let full_key = format!("{client}.{key}");
            match key {
                "group.id" => settings.problem(&full_key, "must be set for each connector"),
                "listeners" => settings.problem(&full_key, "is not supported; the worker has one port"),
                _ => Pipeline::check_override(client, key, value)
                    .unwrap_or_else(|error| settings.problem(&full_key, error)),
            }
            defaults.insert(format!("{client}.override.{key}"), value.to_owned());
        }
    }
    defaults
}

/// Passes the remaining settings to the Kafka client, and rejects those that it does not know either.
fn client(settings: &Settings<'_>, config: &Config) -> Properties {
    let mut properties =
        Properties::new().set("bootstrap.servers", settings.text("bootstrap.servers", "127.0.0.1:9092"));
    for key in settings.unread_keys() {
        let property = Properties::new().set_verbatim(key, config[key].trim());
        let is_connection_setting =
            ["ssl.", "sasl.", "security."].iter().any(|prefix| key.starts_with(prefix));
        match Bootstrap::from(&property).common() {
            Ok(common) if common.iter().next().is_some() => properties = properties.and(&property),
            // These are only valid together, so they are checked when the worker connects.
            _ if is_connection_setting => properties = properties.and(&property),
            _ => settings.reject_unknown(key),
        }
    }
    properties
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn compatibility_of_worker_settings() {
        let config = Config::new();
        let settings = Settings::new(&config);
        WorkerSettings::read(&settings, &config, Secrets::default(), &crate::connector_runtime()).unwrap();

        let keys = settings.definitions().into_keys().chain(JAVA_ONLY.map(str::to_owned)).collect();
        klamm_compatibility::Snapshot::load("settings/connect-worker").assert_equals(&keys);
    }
}
