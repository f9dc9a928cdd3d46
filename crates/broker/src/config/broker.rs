//! The broker's typed configuration.
//!
//! Holds what the broker reads today. What topics inherit (`log.*`, `message.max.bytes`, `compression.type`, …) is not
//! repeated here: `TopicConfig::effective` computes it from `layers`, so that a dynamic change needs no second home.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use klamm_cluster::config::{ConfigLayers, validate_log_times};
use klamm_cluster::controller::ScramChange;
use klamm_protocol::ids::NodeId;
use klamm_protocol::ordered::CollectOrdered;

use super::{
    consistency::{
        about_times, check_groups, check_per_ip_overrides, check_quorum, has_authorizer,
        inter_broker_listener_name, node_id, queued_bytes,
    },
    joining::{
        ControllerQuorum, Place, add_cluster_defaults, bootstrap_servers, place_of, replication_warning,
    },
    key_fetcher::KeyFetcher,
    listeners::{self, HostPort, Listener, ListenerKeys, SecurityProtocol, resolve_listeners},
    problem::Problem,
    reader::Reader,
    sources::Given,
};

/// What the broker was told at start.
#[derive(Clone, Debug, PartialEq)]
pub struct BrokerConfig {
    /// `node.id`.
    pub node_id: NodeId,
    /// False for a controller alone, which has no listeners for clients.
    pub is_broker: bool,
    /// The controllers of a cluster of several nodes; `None`: this one is its own.
    pub controller_quorum: Option<ControllerQuorum>,
    /// The only entry of `controller.quorum.bootstrap.servers` on a node that is its own controller. It must be this node.
    pub sole_controller: Option<HostPort>,
    /// The environment's `CLUSTER_ID`, for a directory that belongs to no cluster yet.
    pub cluster_id: Option<String>,
    /// `log.dirs`, else `log.dir`.
    pub log_dirs: Vec<PathBuf>,
    /// `metadata.log.dir`; one of them, or a directory of its own.
    pub metadata_log_dir: PathBuf,
    /// The listeners to open.
    pub listeners: Vec<Listener>,
    /// The listeners named in `controller.listener.names`: opened by a controller beside others, never told to clients.
    pub controller_listeners: Vec<Listener>,
    /// What each listener speaks that this node opens or connects to.
    pub protocols: BTreeMap<String, SecurityProtocol>,
    /// By which controllers are reached, if any is named.
    pub controller_listener_name: Option<String>,
    /// `authorizer.class.name` is set: ACLs are checked.
    pub has_authorizer: bool,
    /// The JAAS file that the environment names.
    pub jaas_file: Option<PathBuf>,
    /// The system properties that Java would get, for the placeholders in that file.
    pub java_properties: BTreeMap<String, String>,
    /// Without one the keys for OAUTHBEARER come from a file only.
    pub key_fetcher: Option<KeyFetcher>,
    /// Users that the start brings.
    pub first_users: FirstUsers,
    /// `inter.broker.listener.name`, or the one that stands for it.
    pub inter_broker_listener_name: String,
    /// `klamm.http.listener`; `None`: off.
    pub http_listener: Option<HostPort>,
    /// Nobody asked for that address: another port will do where it is taken.
    pub is_http_listener_default: bool,
    /// `broker.session.timeout.ms`: so long a controller takes a silent broker for alive.
    pub broker_session_timeout_ms: u64,
    /// `leader.imbalance.check.interval.seconds`: how often leaders return to their preferred brokers; `None` unless
    /// `auto.leader.rebalance.enable`.
    pub leader_balance_interval_ms: Option<u64>,
    /// `unclean.leader.election.interval.ms`.
    pub unclean_leader_election_interval_ms: u64,
    /// `broker.rack`.
    pub broker_rack: Option<String>,
    /// `num.partitions`: of topics that are created without a number.
    pub num_partitions: i32,
    /// `default.replication.factor`.
    pub default_replication_factor: i32,
    /// `auto.create.topics.enable`.
    pub auto_create_topics_enable: bool,
    /// `delete.topic.enable`.
    pub delete_topic_enable: bool,
    /// `connections.max.idle.ms`; negative: never.
    pub connections_max_idle_ms: i64,
    /// `socket.request.max.bytes`: the largest request.
    pub socket_request_max_bytes: i32,
    /// `queued.max.request.bytes`: memory for requests over all connections; never unbounded, unlike Kafka's.
    pub queued_max_request_bytes: i64,
    /// `klamm.response.max.bytes`: the most memory that answering one request may take.
    pub response_bytes_max: usize,
    /// `fetch.max.bytes`: the largest fetch response.
    pub fetch_max_bytes: i32,
    /// `klamm.fetch.check.crcs`.
    pub fetch_check_crcs: FetchCheckCrcs,
    /// `max.incremental.fetch.session.cache.slots`.
    pub max_incremental_fetch_session_cache_slots: i32,
    /// `metadata.log.max.record.bytes.between.snapshots`.
    pub metadata_snapshot_after_bytes: u64,
    /// `log.retention.check.interval.ms`.
    pub log_retention_check_interval_ms: u64,
    /// `log.initial.task.delay.ms`: after the start, until retention is first looked at.
    pub log_initial_task_delay_ms: u64,
    /// `offsets.topic.*`: as the topic is created.
    pub offsets_topic: InternalTopicConfig,
    /// `transaction.state.log.*`: as the topic is created.
    pub transaction_state_log: InternalTopicConfig,
    /// `share.coordinator.state.topic.*`: as the topic is created.
    pub share_coordinator_state_topic: InternalTopicConfig,
    /// What was given, as text; dynamic layers are added while running.
    pub layers: ConfigLayers,
}

/// Users of SCRAM that are there before anybody could log in to add them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FirstUsers {
    /// Written with the records that found a cluster.
    pub of_new_cluster: Vec<ScramChange>,
    /// Written by a node alone that has no such user, and with `true` over one that it has.
    pub admin: Option<(ScramChange, bool)>,
}

/// When batches that were checked before are checked again before they are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchCheckCrcs {
    /// Once they were seen cold: what comes from the disk again may have changed there.
    Cold,
    /// Each time.
    Always,
}

/// The shape of an internal topic. Factors default to 1, as suits one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InternalTopicConfig {
    /// `….num.partitions`.
    pub num_partitions: i32,
    /// `….replication.factor`.
    pub replication_factor: i16,
    /// `….segment.bytes`.
    pub segment_bytes: i32,
    /// `….min.isr`, where the topic has such a key.
    pub min_insync_replicas: i32,
}

impl BrokerConfig {
    /// `connections.max.idle.ms`, where a negative value means never.
    pub(crate) fn idle_ms_max(&self) -> u64 {
        u64::try_from(self.connections_max_idle_ms).unwrap_or(u64::MAX)
    }

    /// The memory for the requests of all connections.
    pub(crate) fn request_memory_bytes(&self) -> usize {
        usize::try_from(self.queued_max_request_bytes).unwrap_or(usize::MAX)
    }

    /// The memory for the responses of all connections. The largest request leaves half of it to others.
    pub(crate) fn response_memory_bytes(&self) -> usize {
        self.response_bytes_max.saturating_mul(2)
    }

    /// Builds the typed values from given ones that each pass their own check; also warnings.
    pub(super) fn build(
        given: &BTreeMap<String, Given>,
        host_name: Option<&str>,
    ) -> Result<(Self, Vec<String>), Problem> {
        let mut texts: BTreeMap<String, String> =
            given.iter().map(|(key, given)| (key.clone(), given.value.clone())).collect_ordered();
        let mut warnings = Vec::new();
        let node_id = node_id(&mut texts)?;
        let mut layers = ConfigLayers::new(texts);
        let place = place_of(&Reader { layers: &layers })?;
        let is_joining = place != Place::Alone;
        if is_joining {
            add_cluster_defaults(Arc::make_mut(&mut layers.given));
        }
        let read = Reader { layers: &layers };
        let ((listeners, controller_listeners), protocols) = listeners(&read, host_name, place)?;
        let is_voter = matches!(place, Place::Voter | Place::Controller);
        if is_voter && controller_listeners.is_empty() {
            let problem = "names none, and this node is one of several controllers; add the listener by which \
                           they reach it";
            return Err(("controller.listener.names", problem.to_owned()));
        }
        let controller_quorum = match is_joining {
            true => Some(ControllerQuorum::read(&read, node_id, place)?),
            false => check_quorum(&read, node_id).map(|()| None)?,
        };
        warnings.extend(controller_quorum.as_ref().and_then(|quorum| replication_warning(&read, quorum)));
        // `controller.quorum.voters` identifies the node by its id, and takes precedence.
        let has_voters = !read.list("controller.quorum.voters").unwrap_or_default().is_empty();
        let sole_controller = bootstrap_servers(&read).pop().filter(|_| !is_joining && !has_voters);
        validate_log_times(&layers).map_err(about_times)?;
        check_groups(&read)?;
        let log_dirs = log_dirs(&read)?;
        let metadata_log_dir = metadata_log_dir(&read, &log_dirs);
        let socket_request_max_bytes = read.int("socket.request.max.bytes");
        check_per_ip_overrides(&read)?;
        let config = Self {
            node_id: NodeId(node_id),
            controller_quorum,
            sole_controller,
            cluster_id: None,
            log_dirs,
            metadata_log_dir,
            inter_broker_listener_name: match place {
                Place::Controller => String::new(),
                _ => inter_broker_listener_name(&read, &listeners, is_joining)?,
            },
            protocols,
            controller_listener_name: controller_listeners
                .first()
                .map(|listener| listener.name.clone())
                .or_else(|| Some(read.list("controller.listener.names")?.first()?.to_uppercase())),
            has_authorizer: has_authorizer(&read)?,
            jaas_file: None,
            java_properties: BTreeMap::new(),
            key_fetcher: None,
            first_users: FirstUsers::default(),
            is_broker: place != Place::Controller,
            listeners,
            controller_listeners,
            http_listener: http_listener(&read)?,
            is_http_listener_default: !read.is_given("klamm.http.listener"),
            broker_session_timeout_ms: u64::try_from(read.long("broker.session.timeout.ms")).unwrap_or(0),
            leader_balance_interval_ms: read.flag("auto.leader.rebalance.enable").then(|| {
                u64::try_from(read.long("leader.imbalance.check.interval.seconds")).unwrap_or(1).max(1)
                    * 1_000
            }),
            unclean_leader_election_interval_ms: u64::try_from(
                read.long("unclean.leader.election.interval.ms"),
            )
            .unwrap_or(1),
            broker_rack: read.text("broker.rack"),
            num_partitions: read.int("num.partitions"),
            default_replication_factor: read.int("default.replication.factor"),
            auto_create_topics_enable: read.flag("auto.create.topics.enable"),
            delete_topic_enable: read.flag("delete.topic.enable"),
            connections_max_idle_ms: read.long("connections.max.idle.ms"),
            socket_request_max_bytes,
            queued_max_request_bytes: queued_bytes(
                &read,
                i64::from(socket_request_max_bytes),
                &mut warnings,
            )?,
            response_bytes_max: read.int("klamm.response.max.bytes").unsigned_abs() as usize,
            fetch_max_bytes: read.int("fetch.max.bytes"),
            fetch_check_crcs: match read.text("klamm.fetch.check.crcs").as_deref() {
                Some("always") => FetchCheckCrcs::Always,
                _ => FetchCheckCrcs::Cold,
            },
            max_incremental_fetch_session_cache_slots: read.int("max.incremental.fetch.session.cache.slots"),
            metadata_snapshot_after_bytes: u64::try_from(
                read.long("metadata.log.max.record.bytes.between.snapshots"),
            )
            .unwrap_or(u64::MAX),
            log_retention_check_interval_ms: u64::try_from(read.long("log.retention.check.interval.ms"))
                .unwrap_or(1),
            log_initial_task_delay_ms: u64::try_from(read.long("log.initial.task.delay.ms")).unwrap_or(0),
            offsets_topic: InternalTopicConfig {
                num_partitions: read.int("offsets.topic.num.partitions"),
                replication_factor: read.short("offsets.topic.replication.factor"),
                segment_bytes: read.int("offsets.topic.segment.bytes"),
                min_insync_replicas: 1,
            },
            transaction_state_log: InternalTopicConfig {
                num_partitions: read.int("transaction.state.log.num.partitions"),
                replication_factor: read.short("transaction.state.log.replication.factor"),
                segment_bytes: read.int("transaction.state.log.segment.bytes"),
                min_insync_replicas: read.int("transaction.state.log.min.isr"),
            },
            share_coordinator_state_topic: InternalTopicConfig {
                num_partitions: read.int("share.coordinator.state.topic.num.partitions"),
                replication_factor: read.short("share.coordinator.state.topic.replication.factor"),
                segment_bytes: read.int("share.coordinator.state.topic.segment.bytes"),
                min_insync_replicas: read.int("share.coordinator.state.topic.min.isr"),
            },
            layers: layers.clone(),
        };
        Ok((config, warnings))
    }
}

/// Those for clients, and those of the controller.
type Listeners = (Vec<Listener>, Vec<Listener>);

fn listeners(
    read: &Reader<'_>,
    host_name: Option<&str>,
    place: Place,
) -> Result<(Listeners, BTreeMap<String, SecurityProtocol>), Problem> {
    const MAP: &str = "listener.security.protocol.map";
    let protocols = read.text(MAP).unwrap_or_default();
    let keys = ListenerKeys {
        listeners: read.list("listeners").unwrap_or_default(),
        advertised: read.list("advertised.listeners"),
        protocols: &protocols,
        protocols_given: read.is_given(MAP),
        controller_names: read.list("controller.listener.names").unwrap_or_default(),
        are_controllers_elsewhere: place == Place::Broker,
        are_clients_elsewhere: place == Place::Controller,

        host_name,
    };
    Ok((resolve_listeners(&keys)?, listeners::protocols(&keys)?))
}

fn log_dirs(read: &Reader<'_>) -> Result<Vec<PathBuf>, Problem> {
    let (key, dirs) = match read.list("log.dirs") {
        Some(dirs) => ("log.dirs", dirs),
        None => ("log.dir", read.list("log.dir").unwrap_or_default()),
    };
    let dirs: Vec<PathBuf> = dirs.into_iter().map(PathBuf::from).collect();
    if dirs.is_empty() {
        return Err((key, "names no directory".to_owned()));
    }
    Ok(dirs)
}

/// `metadata.log.dir`; without it the first of `log.dirs`, as in Kafka.
fn metadata_log_dir(read: &Reader<'_>, log_dirs: &[PathBuf]) -> PathBuf {
    let given = read.text("metadata.log.dir").filter(|dir| !dir.is_empty());
    given.map_or_else(|| log_dirs[0].clone(), PathBuf::from)
}

fn http_listener(read: &Reader<'_>) -> Result<Option<HostPort>, Problem> {
    let key = "klamm.http.listener";
    let Some(text) = read.text(key) else { return Ok(None) };
    match HostPort::parse(&text) {
        Some(address) => Ok(Some(address)),
        None => Err((key, format!("cannot read {text:?}; write host:port, or nothing to turn HTTP off"))),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            load::{Loaded, load},
            sources::Sources,
        },
        *,
    };

    fn loaded(set: &[&str]) -> Result<Loaded, String> {
        let set = set.iter().map(|argument| (*argument).to_owned()).collect();
        load(&Sources { set, ..Sources::default() }, Some("machine")).map_err(|error| error.to_string())
    }

    fn config(set: &[&str]) -> BrokerConfig {
        loaded(set).expect("loads").config
    }

    fn refusal(set: &[&str]) -> String {
        loaded(set).expect_err("refused")
    }

    #[test]
    fn the_defaults() {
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
    fn values_reach_their_fields() {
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
        assert_eq!(config.layers.given.get("node.id").map(String::as_str), Some("7"));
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
    fn a_broker_alone_joins_a_cluster() {
        let joining = |more: &[&str]| {
            let set = ["process.roles=broker", "node.id=4", "controller.listener.names=CONTROLLER"];
            config(&[&set, more].concat())
        };
        let servers = |config: &BrokerConfig| {
            let quorum = config.controller_quorum.as_ref().expect("joins");
            quorum.servers.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let by_voters = joining(&["controller.quorum.voters=1@a:1,2@[::1]:2"]);
        assert_eq!(servers(&by_voters), ["a:1", "[::1]:2"]);
        let by_servers =
            joining(&["controller.quorum.bootstrap.servers=b:3", "offsets.topic.replication.factor=2"]);
        assert_eq!(servers(&by_servers), ["b:3"]);
        // Kafka's defaults: those of one node would not be safe.
        assert_eq!(by_servers.offsets_topic.replication_factor, 2);
        assert_eq!(by_servers.transaction_state_log.replication_factor, 3);
        assert_eq!(by_servers.transaction_state_log.min_insync_replicas, 2);
        assert!(by_servers.controller_listeners.is_empty());
        assert_eq!(config(&[]).controller_quorum, None);
    }

    #[test]
    fn what_does_not_fit_together_is_refused() {
        for (set, expected) in [
            (&["node.id=1", "broker.id=2"][..], "--set: node.id: is 1, but broker.id is 2; remove broker.id"),
            (
                &["process.roles=controller"],
                "PLAINTEXT is for clients, whom a controller alone does not serve",
            ),
            (&["process.roles=broker"], "controller.quorum.bootstrap.servers: names nobody"),
            (
                &["process.roles=broker", "node.id=2", "controller.quorum.voters=1@a:1,2@b:1"],
                "node.id: 2 is a controller's",
            ),
            (
                &[
                    "process.roles=broker",
                    "controller.quorum.bootstrap.servers=a:1",
                    "controller.listener.names=PLAINTEXT",
                ],
                "PLAINTEXT is the controllers' listener",
            ),
            (
                &[
                    "process.roles=broker",
                    "controller.quorum.bootstrap.servers=a:1",
                    "controller.listener.names=SSL",
                ],
                "",
            ),
            (&["controller.quorum.voters=1@a:1,2@b:1"], "controller.listener.names: names none"),
            (&["controller.quorum.voters=2@b:1"], "2@b:1 is another node"),
            (&["controller.quorum.bootstrap.servers=a:1,b:1"], "controller.listener.names: names none"),
            (
                &[
                    "controller.quorum.voters=1@a:1,2@b:1",
                    "listeners=PLAINTEXT://a:2,SSL://a:1",
                    "controller.listener.names=SSL",
                ],
                "",
            ),
            (&["inter.broker.listener.name=X"], "X is not one of the listeners"),
            (&["authorizer.class.name=my.Authorizer"], "my.Authorizer is a class that Klamm does not have"),
            (&["klamm.http.listener=8080"], "cannot read \"8080\""),
            (&["max.connections.per.ip=0"], "0 lets nobody in"),
            (&["max.connections.per.ip.overrides=a"], "cannot read \"a\""),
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
            (&["group.coordinator.rebalance.protocols=consumer"], "leaves out classic"),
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
        assert!(refusal(&["listeners=PLAINTEXT://0.0.0.0:1"]).contains("advertised.listeners"));
    }

    #[test]
    fn a_cluster_that_would_create_topics_with_one_replica_warns() {
        let warnings = |more: &[&str]| {
            let set = [
                "controller.quorum.voters=1@a:1,2@b:1,3@c:1",
                "listeners=PLAINTEXT://a:2,CONTROLLER://a:1",
                "controller.listener.names=CONTROLLER",
            ];
            loaded(&[&set, more].concat()).expect("loads").warnings
        };
        assert!(warnings(&[])[0].contains("set default.replication.factor=3"));
        assert!(warnings(&["default.replication.factor=3"]).is_empty());
    }

    #[test]
    fn the_memory_budget_is_always_bounded() {
        let loaded = loaded(&["queued.max.request.bytes=-1"]).expect("loads");
        assert_eq!(loaded.config.queued_max_request_bytes, 128 << 20);
        assert_eq!(loaded.warnings.len(), 1);
        assert_eq!(config(&["socket.request.max.bytes=300000000"]).queued_max_request_bytes, 300_000_000);
    }
}
