//! The broker's typed configuration.
//!
//! It holds only the settings that the broker itself reads. Defaults that topics inherit (`log.*`,
//! `message.max.bytes`, `compression.type` and so on) are not repeated here. `TopicConfig::effective`
//! computes them from `layers`, so a dynamic change has to be stored in only one place.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use klamm_cluster::config::{ConfigLayers, validate_log_times};
use klamm_cluster::controller::NewTopic;
use klamm_cluster::controller::RecoveryWait;
use klamm_cluster::metadata_log::admission::Capabilities;
use klamm_protocol::ids::NodeId;
use klamm_util::ordered::CollectOrdered;

use super::java_agents::EXPORTER_LISTENER;
use super::{
    consistency::{
        check_disk_cap, check_groups, check_per_ip_overrides, check_quorum, has_authorizer,
        has_rack_aware_reads, inter_broker_listener_name, log_time_problem, node_id, queued_bytes,
        segment_bytes,
    },
    fetchers::{KeyFetcher, TokenFetcher},
    listeners::{self, HostPort, Listener, ListenerSettings, SecurityProtocol, resolve_listeners},
    metadata_log::MetadataLogLimits,
    problem::Problem,
    quorum::{ControllerQuorum, NodeRole, add_cluster_defaults, bootstrap_servers, node_role},
    reader::ConfigReader,
    remote::{RemoteConfig, SYSTEM_ENABLE},
    sources::RawSetting,
    users::BootstrapUsers,
};

/// The configuration with which the broker started.
#[derive(Clone, Debug, PartialEq)]
pub struct BrokerConfig {
    /// `node.id`.
    pub node_id: NodeId,
    /// False for a dedicated controller, which has no client listeners.
    pub is_broker: bool,
    /// The controller quorum of a multi-node cluster, or `None` if this node is its own controller.
    pub controller_quorum: Option<ControllerQuorum>,
    /// The only entry of `controller.quorum.bootstrap.servers` on a node that is its own controller. It must
    /// be this node.
    pub sole_controller: Option<HostPort>,
    /// The `CLUSTER_ID` environment variable. It is used for a directory that does not belong to a cluster
    /// yet.
    pub cluster_id: Option<String>,
    /// `log.dirs`, or `log.dir` if that is not set.
    pub log_dirs: Vec<PathBuf>,
    /// `metadata.log.dir`: either one of the log directories or a separate directory.
    pub metadata_log_dir: PathBuf,
    /// The listeners to open.
    pub listeners: Vec<Listener>,
    /// The listeners in `controller.listener.names`. A controller in a multi-node cluster opens them. They
    /// are never advertised to clients.
    pub controller_listeners: Vec<Listener>,
    /// The security protocol of each listener that this node opens or connects to.
    pub protocols: BTreeMap<String, SecurityProtocol>,
    /// The listener that is used to connect to the controllers, if one is configured.
    pub controller_listener_name: Option<String>,
    /// True if `authorizer.class.name` is set, which enables ACL checks.
    pub has_authorizer: bool,
    /// The JAAS file that is specified in the environment.
    pub jaas_file: Option<PathBuf>,
    /// The system properties that a JVM would receive. They fill the placeholders in the JAAS file.
    pub java_properties: BTreeMap<String, String>,
    /// Fetches OAUTHBEARER keys over HTTP. Without it, the keys can only come from a file.
    pub key_fetcher: Option<KeyFetcher>,
    /// Fetches this node's own OAuth tokens. The embedding program sets it.
    pub token_fetcher: Option<TokenFetcher>,
    /// The settings of tiered storage, or `None` if it is disabled.
    pub remote: Option<RemoteConfig>,
    /// The users to create at startup.
    pub bootstrap_users: BootstrapUsers,
    /// The topics to create at startup, unless they exist.
    pub initial_topics: Vec<NewTopic>,
    /// The topics of `klamm serve --apply`. A client's request must not create them with the default settings first.
    pub declared_topics: BTreeSet<String>,
    /// The container image that this one replaces, with the reason for that decision.
    pub replaced_image: Option<String>,
    /// `zookeeper.connect`, if the node stands in for a broker in ZooKeeper mode. The node never connects to it.
    pub zookeeper: Option<String>,
    /// `inter.broker.listener.name`, or the listener that is used if it is not set.
    pub inter_broker_listener_name: String,
    /// `klamm.await.own.address`.
    pub awaits_own_address: bool,
    /// `klamm.http.listener`, or `None` if HTTP is disabled.
    pub http_listener: Option<HostPort>,
    /// True if the HTTP address was not configured. Another port may then be used if the default one is
    /// taken.
    pub is_http_listener_default: bool,
    /// `klamm.jmx.exporter.listener`, or `None` if Kafka's metrics are not served.
    pub exporter_listener: Option<HostPort>,
    /// `broker.session.timeout.ms`: how long a controller considers a broker alive without a heartbeat.
    pub broker_session_timeout_ms: u64,
    /// `leader.imbalance.check.interval.seconds`: how often leadership moves back to the preferred replicas.
    /// `None` if `auto.leader.rebalance.enable` is false.
    pub leader_balance_interval_ms: Option<u64>,
    /// `unclean.leader.election.interval.ms`.
    pub unclean_leader_election_interval_ms: u64,
    /// `broker.rack`.
    pub broker_rack: Option<String>,
    /// `num.partitions`: the default partition count of new topics.
    pub num_partitions: i32,
    /// `default.replication.factor`.
    pub default_replication_factor: i32,
    /// `auto.create.topics.enable`.
    pub auto_create_topics_enable: bool,
    /// `delete.topic.enable`.
    pub delete_topic_enable: bool,
    /// `connections.max.idle.ms`. A negative value disables the timeout.
    pub connections_max_idle_ms: i64,
    /// `socket.request.max.bytes`: the maximum size of a request.
    pub socket_request_max_bytes: i32,
    /// `queued.max.request.bytes`: the memory for requests across all connections. Unlike in Kafka, it is
    /// never unlimited.
    pub queued_max_request_bytes: i64,
    /// `klamm.response.max.bytes`: the maximum memory that the response to one request may use.
    pub response_bytes_max: usize,
    /// `fetch.max.bytes`: the maximum size of a fetch response.
    pub fetch_max_bytes: i32,
    /// `klamm.fetch.check.crcs`.
    pub fetch_check_crcs: FetchCheckCrcs,
    /// `max.incremental.fetch.session.cache.slots`.
    pub max_incremental_fetch_session_cache_slots: i32,
    /// Whether `replica.selector.class` sends consumers to a replica in their rack.
    pub has_rack_aware_reads: bool,
    /// The limits of the metadata log.
    pub metadata_log: MetadataLogLimits,
    /// `log.retention.check.interval.ms`.
    pub log_retention_check_interval_ms: u64,
    /// `log.initial.task.delay.ms`: the delay between startup and the first retention check.
    pub log_initial_task_delay_ms: u64,
    /// `offsets.topic.*`: the settings with which the topic is created.
    pub offsets_topic: InternalTopicConfig,
    /// `transaction.state.log.*`: the settings with which the topic is created.
    pub transaction_state_log: InternalTopicConfig,
    /// `share.coordinator.state.topic.*`: the settings with which the topic is created.
    pub share_coordinator_state_topic: InternalTopicConfig,
    /// The static configuration as text. Dynamic layers are added at run time.
    pub layers: ConfigLayers,
}

/// When the CRCs of already verified batches are checked again before the batches are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchCheckCrcs {
    /// After the batches were found to be cold, because data that is read from disk again may have been
    /// corrupted there.
    Cold,
    /// On every fetch.
    Always,
}

/// The settings with which an internal topic is created. Replication factors default to 1, which suits a
/// single node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InternalTopicConfig {
    /// `….num.partitions`.
    pub num_partitions: i32,
    /// `….replication.factor`.
    pub replication_factor: i16,
    /// `….segment.bytes`.
    pub segment_bytes: i32,
    /// `….min.isr`, if the topic has such a key.
    pub min_insync_replicas: i32,
}

impl BrokerConfig {
    /// Returns `connections.max.idle.ms`, or `u64::MAX` if the timeout is disabled.
    pub fn idle_ms_max(&self) -> u64 {
        u64::try_from(self.connections_max_idle_ms).unwrap_or(u64::MAX)
    }

    /// The optional features that this node is configured for.
    pub fn capabilities(&self) -> Capabilities {
        Capabilities { has_authorizer: self.has_authorizer, has_remote_storage: self.remote.is_some() }
    }

    /// Returns how long crashed replicas wait for the others.
    pub fn recovery_wait(&self) -> RecoveryWait {
        let wait_ms = self.layers.integer("klamm.recovery.wait.ms").unwrap_or(0).unsigned_abs();
        RecoveryWait::new(wait_ms, self.broker_session_timeout_ms)
    }

    /// Returns the memory budget for the requests of all connections.
    pub fn request_memory_bytes(&self) -> usize {
        usize::try_from(self.queued_max_request_bytes).unwrap_or(usize::MAX)
    }

    /// Returns the memory budget for the responses of all connections. The largest single response leaves
    /// half of it for other requests.
    pub fn response_memory_bytes(&self) -> usize {
        self.response_bytes_max.saturating_mul(2)
    }

    /// Builds the typed configuration from values that have each been validated individually.
    pub(super) fn build(
        settings: &BTreeMap<String, RawSetting>,
        host_name: Option<&str>,
        warnings: &mut Vec<String>,
        mistakes: &mut Vec<super::problem::Mistake>,
    ) -> Result<Self, Problem> {
        let mut values: BTreeMap<String, String> =
            settings.iter().map(|(key, setting)| (key.clone(), setting.value.clone())).collect_ordered();
        let node_id = node_id(&mut values)?;
        let mut layers = ConfigLayers::new(values);
        let role = node_role(&ConfigReader { layers: &layers })?;
        if role != NodeRole::Standalone {
            add_cluster_defaults(Arc::make_mut(&mut layers.static_config));
        }

        let remote = RemoteConfig::read(
            &ConfigReader { layers: &layers },
            role != NodeRole::Controller,
            warnings,
            mistakes,
        )?;
        if remote.is_some() {
            Arc::make_mut(&mut layers.static_config).insert(SYSTEM_ENABLE.to_owned(), "true".to_owned());
        }

        Self::from_layers(&layers, node_id, role, remote, host_name, warnings)
    }

    /// Checks the settings against each other and reads them. `layers` already has the defaults for the `role`.
    fn from_layers(
        layers: &ConfigLayers,
        node_id: i32,
        role: NodeRole,
        remote: Option<RemoteConfig>,
        host_name: Option<&str>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, Problem> {
        let reader = ConfigReader { layers };
        let ((listeners, controller_listeners), protocols) = listeners(&reader, host_name, role)?;
        let is_voter = matches!(role, NodeRole::Combined | NodeRole::Controller);
        if is_voter && controller_listeners.is_empty() {
            let problem = "is not set, but this node is one of several controllers; set it to the listener that the \
                 other nodes use to reach this one";
            return Err(("controller.listener.names", problem.to_owned()));
        }

        let is_multi_node = role != NodeRole::Standalone;
        let controller_quorum = if is_multi_node {
            Some(ControllerQuorum::parse(&reader, node_id, role)?)
        } else {
            check_quorum(&reader, node_id)?;
            None
        };
        // `controller.quorum.voters` identifies the node by its ID, and takes precedence.
        let has_voters = !reader.list("controller.quorum.voters").unwrap_or_default().is_empty();
        let sole_controller =
            if is_multi_node || has_voters { None } else { bootstrap_servers(&reader).pop() };

        validate_log_times(layers).map_err(log_time_problem)?;
        check_disk_cap(layers)?;
        check_groups(&reader)?;
        let log_dirs = log_dirs(&reader)?;
        let metadata_log_dir = metadata_log_dir(&reader, &log_dirs);
        let socket_request_max_bytes = reader.int("socket.request.max.bytes");
        check_per_ip_overrides(&reader)?;

        Ok(Self {
            node_id: NodeId(node_id),
            controller_quorum,
            sole_controller,
            cluster_id: None,
            log_dirs,
            metadata_log_dir,
            inter_broker_listener_name: match role {
                NodeRole::Controller => String::new(),
                _ => inter_broker_listener_name(&reader, &listeners, is_multi_node)?,
            },
            protocols,
            controller_listener_name: controller_listeners
                .first()
                .map(|listener| listener.name.clone())
                .or_else(|| Some(reader.list("controller.listener.names")?.first()?.to_uppercase())),
            has_authorizer: has_authorizer(&reader)?,
            jaas_file: None,
            java_properties: BTreeMap::new(),
            key_fetcher: None,
            token_fetcher: None,
            remote,
            bootstrap_users: BootstrapUsers::default(),
            initial_topics: Vec::new(),
            declared_topics: BTreeSet::new(),
            replaced_image: None,
            zookeeper: None,
            is_broker: role != NodeRole::Controller,
            listeners,
            controller_listeners,
            awaits_own_address: reader.flag("klamm.await.own.address"),
            http_listener: http_listener(&reader, "klamm.http.listener")?,
            exporter_listener: http_listener(&reader, EXPORTER_LISTENER)?,
            is_http_listener_default: !reader.is_set("klamm.http.listener"),
            broker_session_timeout_ms: reader.unsigned_or("broker.session.timeout.ms", 0),
            leader_balance_interval_ms: reader
                .flag("auto.leader.rebalance.enable")
                .then(|| reader.unsigned_or("leader.imbalance.check.interval.seconds", 1).max(1) * 1_000),
            unclean_leader_election_interval_ms: reader.unsigned_or("unclean.leader.election.interval.ms", 1),
            broker_rack: reader.text("broker.rack"),
            num_partitions: reader.int("num.partitions"),
            default_replication_factor: reader.int("default.replication.factor"),
            auto_create_topics_enable: reader.flag("auto.create.topics.enable"),
            delete_topic_enable: reader.flag("delete.topic.enable"),
            connections_max_idle_ms: reader.long("connections.max.idle.ms"),
            socket_request_max_bytes,
            queued_max_request_bytes: queued_bytes(&reader, i64::from(socket_request_max_bytes), warnings)?,
            response_bytes_max: reader.int("klamm.response.max.bytes").unsigned_abs() as usize,
            fetch_max_bytes: reader.int("fetch.max.bytes"),
            fetch_check_crcs: match reader.text("klamm.fetch.check.crcs").as_deref() {
                Some("always") => FetchCheckCrcs::Always,
                _ => FetchCheckCrcs::Cold,
            },
            max_incremental_fetch_session_cache_slots: reader
                .int("max.incremental.fetch.session.cache.slots"),
            has_rack_aware_reads: has_rack_aware_reads(&reader, warnings),
            metadata_log: MetadataLogLimits::read(&reader),
            log_retention_check_interval_ms: reader.unsigned_or("log.retention.check.interval.ms", 1),
            log_initial_task_delay_ms: reader.unsigned_or("log.initial.task.delay.ms", 0),
            offsets_topic: InternalTopicConfig {
                num_partitions: reader.int("offsets.topic.num.partitions"),
                replication_factor: reader.short("offsets.topic.replication.factor"),
                segment_bytes: segment_bytes(&reader, "offsets.topic.segment.bytes", warnings),
                min_insync_replicas: 1,
            },
            transaction_state_log: InternalTopicConfig {
                num_partitions: reader.int("transaction.state.log.num.partitions"),
                replication_factor: reader.short("transaction.state.log.replication.factor"),
                segment_bytes: segment_bytes(&reader, "transaction.state.log.segment.bytes", warnings),
                min_insync_replicas: reader.int("transaction.state.log.min.isr"),
            },
            share_coordinator_state_topic: InternalTopicConfig {
                num_partitions: reader.int("share.coordinator.state.topic.num.partitions"),
                replication_factor: reader.short("share.coordinator.state.topic.replication.factor"),
                segment_bytes: segment_bytes(
                    &reader,
                    "share.coordinator.state.topic.segment.bytes",
                    warnings,
                ),
                min_insync_replicas: reader.int("share.coordinator.state.topic.min.isr"),
            },
            layers: layers.clone(),
        })
    }
}

/// The client listeners and the controller listeners.
type Listeners = (Vec<Listener>, Vec<Listener>);

fn listeners(
    reader: &ConfigReader<'_>,
    host_name: Option<&str>,
    role: NodeRole,
) -> Result<(Listeners, BTreeMap<String, SecurityProtocol>), Problem> {
    const MAP: &str = "listener.security.protocol.map";
    let protocols = reader.text(MAP).unwrap_or_default();
    let settings = ListenerSettings {
        listeners: reader.list("listeners").unwrap_or_default(),
        advertised: reader.list("advertised.listeners"),
        protocols: &protocols,
        has_explicit_protocols: reader.is_set(MAP),
        controller_names: reader.list("controller.listener.names").unwrap_or_default(),
        is_broker_only: role == NodeRole::Broker,
        is_controller_only: role == NodeRole::Controller,

        host_name,
    };
    Ok((resolve_listeners(&settings)?, listeners::protocols(&settings)?))
}

fn log_dirs(reader: &ConfigReader<'_>) -> Result<Vec<PathBuf>, Problem> {
    let (key, dirs) = match reader.list("log.dirs") {
        Some(dirs) => ("log.dirs", dirs),
        None => ("log.dir", reader.list("log.dir").unwrap_or_default()),
    };
    let dirs: Vec<PathBuf> = dirs.into_iter().map(PathBuf::from).collect();
    if dirs.is_empty() {
        return Err((key, "must list at least one directory".to_owned()));
    }
    Ok(dirs)
}

/// Returns `metadata.log.dir`. As in Kafka, it defaults to the first of `log.dirs`.
fn metadata_log_dir(reader: &ConfigReader<'_>, log_dirs: &[PathBuf]) -> PathBuf {
    let configured = reader.text("metadata.log.dir").filter(|dir| !dir.is_empty());
    configured.map_or_else(|| log_dirs[0].clone(), PathBuf::from)
}

fn http_listener(reader: &ConfigReader<'_>, key: &'static str) -> Result<Option<HostPort>, Problem> {
    let Some(text) = reader.text(key) else { return Ok(None) };
    match HostPort::parse(&text) {
        Some(address) => Ok(Some(address)),
        None => {
            Err((key, format!("cannot parse {text:?}; use host:port, or an empty value to disable HTTP")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            load::{LoadedConfig, load},
            sources::Sources,
        },
        *,
    };

    fn loaded(set: &[&str]) -> Result<LoadedConfig, String> {
        let set = set.iter().map(|argument| (*argument).to_owned()).collect();
        load(&Sources { set, ..Sources::default() }, Some("machine")).map_err(|error| error.to_string())
    }

    fn config(set: &[&str]) -> BrokerConfig {
        loaded(set).expect("the configuration is valid").config
    }

    fn load_error(set: &[&str]) -> String {
        loaded(set).expect_err("the configuration is invalid")
    }

    #[test]
    fn defaults_describe_a_local_single_node() {
        let config = config(&[]);
        assert_eq!(config.node_id, NodeId(1));
        assert_eq!(config.log_dirs, [PathBuf::from("./klamm-data")]);
        assert_eq!(config.listeners[0].bind, HostPort { host: "127.0.0.1".to_owned(), port: 9092 });
        assert_eq!(config.listeners[0].advertised.as_ref(), Some(&config.listeners[0].bind));
        assert_eq!(config.inter_broker_listener_name, "PLAINTEXT");
        assert_eq!(config.http_listener, HostPort::parse("127.0.0.1:8080"));
        assert_eq!(config.queued_max_request_bytes, 128 << 20);
        assert_eq!(config.offsets_topic.replication_factor, 1);
        assert_eq!(config.transaction_state_log.min_insync_replicas, 1);
        assert!(config.auto_create_topics_enable && config.delete_topic_enable);
    }

    #[test]
    fn settings_are_parsed_into_their_fields() {
        let config = config(&[
            "broker.id=7",
            "log.dirs=/a, /b",
            "metadata.log.dir=/elsewhere",
            "listeners=INSIDE://h:1",
            "listener.security.protocol.map=INSIDE:PLAINTEXT",
            "klamm.http.listener=",
            "max.connections.per.ip.overrides=10.0.0.1:5,::1:0",
            "queued.max.request.bytes=200000000",
            "log.segment.bytes=2000000",
        ]);
        assert_eq!(config.node_id, NodeId(7));
        assert_eq!(config.layers.static_config.get("node.id").map(String::as_str), Some("7"));
        assert_eq!(config.log_dirs, [PathBuf::from("/a"), PathBuf::from("/b")]);
        assert_eq!(config.metadata_log_dir, PathBuf::from("/elsewhere"));
        assert_eq!(self::config(&["log.dirs=/a, /b"]).metadata_log_dir, PathBuf::from("/a"));
        assert_eq!(config.inter_broker_listener_name, "INSIDE");
        assert_eq!(config.http_listener, None);
        assert_eq!(config.queued_max_request_bytes, 200_000_000);
        let topic = klamm_cluster::config::TopicConfig::effective(&BTreeMap::new(), &config.layers);
        assert_eq!(topic.segment_bytes, 2_000_000);
    }

    #[test]
    fn a_broker_only_node_joins_a_cluster() {
        let joining = |more: &[&str]| {
            let set = ["process.roles=broker", "node.id=4", "controller.listener.names=CONTROLLER"];
            config(&[&set, more].concat())
        };
        let servers = |config: &BrokerConfig| {
            let quorum = config.controller_quorum.as_ref().expect("a controller quorum is configured");
            quorum.servers.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let by_voters = joining(&["controller.quorum.voters=1@a:1,2@[::1]:2"]);
        assert_eq!(servers(&by_voters), ["a:1", "[::1]:2"]);
        let by_servers =
            joining(&["controller.quorum.bootstrap.servers=b:3", "offsets.topic.replication.factor=2"]);
        assert_eq!(servers(&by_servers), ["b:3"]);
        // Kafka's defaults apply, because the single-node defaults would not be safe in a cluster.
        assert_eq!(by_servers.offsets_topic.replication_factor, 2);
        assert_eq!(by_servers.transaction_state_log.replication_factor, 3);
        assert_eq!(by_servers.transaction_state_log.min_insync_replicas, 2);
        assert!(by_servers.controller_listeners.is_empty());
        assert_eq!(config(&[]).controller_quorum, None);
    }

    #[test]
    fn inconsistent_settings_are_rejected() {
        for (set, expected) in [
            (&["node.id=1", "broker.id=2"][..], "--set: node.id: is 1, but broker.id is 2; remove broker.id"),
            (
                &["process.roles=controller"],
                "PLAINTEXT is a client listener, but a dedicated controller does not serve clients",
            ),
            (&["process.roles=broker"], "controller.quorum.bootstrap.servers: is not set"),
            (
                &["process.roles=broker", "node.id=2", "controller.quorum.voters=1@a:1,2@b:1"],
                "node.id: 2 belongs to a controller",
            ),
            (
                &[
                    "process.roles=broker",
                    "controller.quorum.bootstrap.servers=a:1",
                    "controller.listener.names=PLAINTEXT",
                ],
                "PLAINTEXT is a controller listener",
            ),
            (
                &[
                    "process.roles=broker",
                    "controller.quorum.bootstrap.servers=a:1",
                    "controller.listener.names=SSL",
                ],
                "",
            ),
            (&["controller.quorum.voters=1@a:1,2@b:1"], "controller.listener.names: is not set"),
            (&["controller.quorum.voters=2@b:1"], "2@b:1 is another node"),
            (&["controller.quorum.bootstrap.servers=a:1,b:1"], "controller.listener.names: is not set"),
            (
                &[
                    "controller.quorum.voters=1@a:1,2@b:1",
                    "listeners=PLAINTEXT://a:2,SSL://a:1",
                    "controller.listener.names=SSL",
                ],
                "",
            ),
            (&["inter.broker.listener.name=X"], "X is not a client listener"),
            (&["authorizer.class.name=my.Authorizer"], "my.Authorizer is not supported"),
            (&["klamm.http.listener=8080"], "cannot parse \"8080\""),
            (&["max.connections.per.ip=0"], "0 blocks all connections"),
            (&["max.connections.per.ip.overrides=a"], "cannot parse \"a\""),
            (&["queued.max.request.bytes=1000"], "less than socket.request.max.bytes"),
            (&["log.roll.ms=0"], "--set: log.roll.ms: is too small"),
            (&["log.retention.minutes=0"], "log.retention.ms: 0 is not allowed"),
            (
                &["offsets.topic.compression.codec=5"],
                "--set: offsets.topic.compression.codec: \"5\" is not allowed; allowed: 0 to 4",
            ),
            (&["offsets.topic.compression.codec=-1"], "allowed: 0 to 4"),
            (&["offsets.topic.compression.codec=4"], ""),
            (
                &["group.consumer.assignors="],
                "group.consumer.assignors: \"\" is not allowed; allowed: a list of",
            ),
            (&["group.consumer.assignors=sticky"], "allowed: a list of uniform, range, org.apache.kafka."),
            (
                &[
                    "group.consumer.assignors=org.apache.kafka.coordinator.group.assignor.RangeAssignor,uniform",
                ],
                "",
            ),
            (
                &["group.share.assignors=simple,org.apache.kafka.coordinator.group.assignor.SimpleAssignor"],
                "2",
            ),
            (&["group.coordinator.rebalance.protocols=consumer"], "must include classic"),
            (
                &["group.consumer.session.timeout.ms=1000"],
                "--set: group.consumer.session.timeout.ms: is 1000, but must be greater than or equal to \
                 group.consumer.min.session.timeout.ms, which is 45000",
            ),
            (
                &["group.consumer.min.session.timeout.ms=50000"],
                "--set: group.consumer.min.session.timeout.ms: is 50000, but group.consumer.session.timeout.ms, \
                 which is 45000, must be greater than or equal to it",
            ),
            (
                &["group.consumer.min.session.timeout.ms=5000", "group.consumer.session.timeout.ms=5000"],
                "less than",
            ),
            (&["listeners=PLAINTEXT://:1,C://:2", "controller.listener.names=C"], ""),
        ] {
            match loaded(set) {
                Ok(_) => assert_eq!(expected, "", "{set:?} loaded"),
                Err(error) => assert!(!expected.is_empty() && error.contains(expected), "{set:?}: {error}"),
            }
        }
        assert!(load_error(&["listeners=PLAINTEXT://0.0.0.0:1"]).contains("advertised.listeners"));
    }

    #[test]
    fn internal_topics_get_a_segment_size_that_topics_accept() {
        let set = [
            "offsets.topic.segment.bytes=1000",
            "transaction.state.log.segment.bytes=1048575",
            "share.coordinator.state.topic.segment.bytes=1048576",
        ];
        let loaded = loaded(&set).expect("the configuration is valid");
        let config = loaded.config;

        for topic in
            [config.offsets_topic, config.transaction_state_log, config.share_coordinator_state_topic]
        {
            assert_eq!(topic.segment_bytes, 1 << 20);
        }
        assert_eq!(loaded.warnings.len(), 2);
    }

    #[test]
    fn the_memory_budget_is_always_bounded() {
        let loaded = loaded(&["queued.max.request.bytes=-1"]).expect("the configuration is valid");
        assert_eq!(loaded.config.queued_max_request_bytes, 128 << 20);
        assert_eq!(loaded.warnings.len(), 1);
        assert_eq!(config(&["socket.request.max.bytes=300000000"]).queued_max_request_bytes, 300_000_000);
    }
}
