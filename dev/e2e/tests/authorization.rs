//! Compares authorization with Kafka's: the same ACLs and requests must get the same responses.
//!
//! Each user has no permissions, one permission, all permissions, or all permissions with a DENY for one. The
//! last kind also exists without the cluster permissions, because those imply several others.
//!
//! If Kafka gives a user the same response as a super user, Klamm must do so too. Every other response must
//! equal Kafka's, except for the order of lists and the fields in [`VOLATILE_FIELDS`].
//!
//! `--long` tests every API version instead of only the lowest and highest, and makes a million
//! random authorization checks.

/// Builds a request with default fields, except for those given as `field = value`,
/// `list [fields of one more element]` or `if (condition) { fields }`.
macro_rules! request {
    (@ $target:ident) => { let _ = &mut *$target; };
    (@ $target:ident if ($when:expr) { $($inner:tt)* } $(, $($rest:tt)*)?) => {
        if $when { request!(@ $target $($inner)*); }
        request!(@ $target $($($rest)*)?);
    };
    (@ $target:ident $field:ident = $value:expr $(, $($rest:tt)*)?) => {
        $target.$field = $value;
        request!(@ $target $($($rest)*)?);
    };
    (@ $target:ident $field:ident [$($inner:tt)*] $(, $($rest:tt)*)?) => {
        let one = $crate::authorization::List::add(&mut $target.$field);
        request!(@ one $($inner)*);
        request!(@ $target $($($rest)*)?);
    };
    ($api:ty { $($fields:tt)* }) => {{
        let mut request = <$api>::default();
        let target = &mut request;
        request!(@ target $($fields)*);
        request
    }};
}
pub(crate) use request;

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpStream;

use klamm_e2e::java::Tools;
use klamm_e2e::node::{self, ConfigFile, Product};
use klamm_e2e::raw::{self, send_request};
use klamm_e2e::wait;
use klamm_long_runs::is_long;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use klamm_protocol::messages::*;
use klamm_protocol::wire::{Request, WireStr};
use klamm_util::random::Rng;

use crate::shell::{AUTHORIZER, PLAIN};

/// The name of an existing topic, group and transactional ID.
const EXISTING: &str = "x-there";
const ABSENT: &str = "x-absent";
/// The resource types (topic, group, cluster, transactional ID), each with its operations.
const OPERATIONS: [(i8, &[i8]); 4] =
    [(2, &[3, 4, 5, 6, 7, 8, 10, 11]), (3, &[3, 6, 8, 10, 11]), (4, &[5, 7, 8, 9, 10, 11, 12]), (5, &[4, 8])];
const CLUSTER: i8 = 4;
const ALL: i8 = 2;
const DENY: i8 = 2;
const ALLOW: i8 = 3;
/// Fields that vary between brokers or over time.
const VOLATILE_FIELDS: [&str; 8] = [
    "base_offset",
    "error_message",
    "last_caught_up_timestamp",
    "last_fetch_timestamp",
    "log_end_offset",
    "port",
    "timestamp",
    "usable_bytes",
];

#[test]
#[ignore = "interop: needs Java"]
fn cve_2018_17196_every_api_is_authorized_as_on_kafka() {
    let Some(tools) = Tools::require("cve_2018_17196_every_api_is_authorized_as_on_kafka") else { return };
    let (klamm, kafka) = std::thread::scope(|scope| {
        let klamm_thread = scope.spawn(|| collect_responses(&tools, Product::Klamm));
        let kafka_thread = scope.spawn(|| collect_responses(&tools, Product::Kafka(&tools)));
        (klamm_thread.join().unwrap(), kafka_thread.join().unwrap())
    });
    let mut reported = BTreeSet::new();
    for (label, expected) in kafka.iter().filter(|(label, expected)| klamm[*label] != **expected) {
        let difference = |one: &[String], other: &[String]| {
            one.iter().filter(|line| !other.contains(line)).take(12).cloned().collect::<Vec<_>>()
        };
        let klamm_only = difference(&klamm[label], expected);
        let kafka_only = difference(expected, &klamm[label]);
        if reported.insert((label.split(' ').next(), klamm_only.clone(), kafka_only.clone())) {
            eprintln!("{label}: Klamm {klamm_only:?}, Kafka {kafka_only:?}");
        }
    }
    println!("compared {} responses", kafka.len());
    assert!(reported.is_empty(), "the responses of Klamm and Kafka differ");
}

/// Returns each user's name and ACLs. An ACL is a resource type, an operation and a permission type.
fn users() -> Vec<(String, Vec<[i8; 3]>)> {
    let all = OPERATIONS.map(|(kind, _)| [kind, ALL, ALLOW]).to_vec();
    let mut users = vec![("none".to_owned(), Vec::new()), ("all".to_owned(), all.clone())];
    for (kind, operations) in OPERATIONS {
        for &operation in operations {
            users.push((format!("only_{kind}_{operation}"), vec![[kind, operation, ALLOW]]));
            users.push((format!("not_{kind}_{operation}"), [&all[..], &[[kind, operation, DENY]]].concat()));
            if kind != CLUSTER {
                let without_cluster = all.iter().copied().filter(|[kind, ..]| *kind != CLUSTER);
                let permissions = without_cluster.chain([[kind, operation, DENY]]).collect();
                users.push((format!("tenant_not_{kind}_{operation}"), permissions));
            }
        }
    }
    users
}

fn acl(user: &str, [resource_type, operation, permission_type]: [i8; 3]) -> AclCreation {
    let (name, resource_pattern_type) =
        if resource_type == CLUSTER { ("kafka-cluster", 3) } else { ("x-", 4) };
    let resource_name = name.into();
    let principal = format!("User:{user}").into();
    let host = "*".into();
    AclCreation {
        resource_type,
        resource_name,
        resource_pattern_type,
        principal,
        host,
        operation,
        permission_type,
    }
}

fn collect_responses(tools: &Tools, product: Product<'_>) -> BTreeMap<String, Vec<String>> {
    let folder = node::temp_dir();
    let passwords: String = users().iter().map(|(name, _)| format!(" user_{name}=\"pw\"")).collect();
    let settings = [
        ("authorizer.class.name", AUTHORIZER),
        ("super.users", "User:ANONYMOUS"),
        // Retention would move the start offset between the requests of two users.
        ("log.retention.ms", "-1"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("listener.name.sasl_plaintext.plain.sasl.jaas.config", &format!("{PLAIN} required{passwords};")),
    ];
    let config = ConfigFile::new(folder.path(), &settings);
    let address = config.add_listener("SASL_PLAINTEXT");
    config.format(tools);
    let _running = config.start(product);

    let connections = users()
        .into_iter()
        .map(|(name, _)| (raw::authenticate(address, &name, "pw").expect("authenticate"), name));
    let mut matrix = Matrix {
        root: raw::connect(config.address()),
        users: connections.collect(),
        responses: BTreeMap::new(),
    };
    matrix.set_acls(
        users()
            .iter()
            .flat_map(|(name, permissions)| permissions.iter().map(|permission| acl(name, *permission)))
            .collect(),
    );

    matrix.ensure_resources("hidden");
    requests::send_all(&mut matrix);
    (0..if is_long() { 300 } else { 3 }).for_each(|seed| matrix.check_random_acls(seed));
    matrix.responses
}

/// The version and the resource of one request.
struct Case {
    version: i16,
    name: &'static str,
    topic_id: Uuid,
}

impl Case {
    fn name(&self) -> WireStr {
        self.name.into()
    }
}

struct Matrix {
    root: TcpStream,
    users: Vec<(TcpStream, String)>,
    /// The normalized responses. An entry is empty if the response equals the super user's.
    responses: BTreeMap<String, Vec<String>>,
}

impl Matrix {
    /// Sends the request as every user, for both an existing and an absent resource.
    fn row<R: Request>(&mut self, build: impl Fn(&Case) -> R) {
        let row = self.responses.len();
        let api = R::API_KEY.name();
        let versions = R::API_KEY.versions();
        let first = *versions.start().max(R::VERSIONS.start());
        let last = *versions.end();
        let is_deletion = ["DeleteTopics", "DeleteGroups", "OffsetDelete"].contains(&api);

        for version in (first..=last).filter(|version| is_long() || [first, last].contains(version)) {
            for name in [EXISTING, ABSENT] {
                let mut case = Case { version, name, topic_id: Uuid(77) };
                let mut root_response = Vec::new();
                for user in [None].into_iter().chain((0..self.users.len()).map(Some)) {
                    if name == EXISTING && (user.is_none() || is_deletion) {
                        case.topic_id = self.ensure_resources(EXISTING);
                    }

                    let stream = user.map_or(&mut self.root, |user| &mut self.users[user].0);
                    let response = send_request(stream, &build(&case), version)
                        .unwrap_or_else(|| panic!("{api} v{version}: the broker closed the connection"));
                    let response = normalized_lines(api, &format!("{response:#?}"));
                    match user {
                        None => root_response = response,
                        Some(user) => {
                            let label =
                                format!("{api} v{version} (row {row}) of {name} by {}", self.users[user].1);
                            self.responses
                                .insert(label, if response == root_response { Vec::new() } else { response });
                        }
                    }
                }
            }
        }
    }

    /// Ensures that a topic, a group with a committed offset for it, and a transactional ID exist with this
    /// name. Returns the topic ID.
    fn ensure_resources(&mut self, name: &'static str) -> Uuid {
        let root = &mut self.root;
        let create = request! { create_topics::CreateTopicsRequest {
            timeout_ms = 30_000, topics [name = name.into(), num_partitions = 1, replication_factor = 1]
        }};
        let created = send_request(root, &create, 7).expect("a response").topics[0].topic_id;

        wait::until("a topic, a group and a transactional id", || {
            let metadata_request = request! { metadata::MetadataRequest {
                allow_auto_topic_creation = false, topics [name = Some(name.into())]
            }};
            let id = send_request(root, &metadata_request, 12)?.topics[0].topic_id;
            for key_type in [0, 1] {
                let find = request! { find_coordinator::FindCoordinatorRequest { key = name.into(), key_type = key_type }};
                send_request(root, &find, 3).filter(|response| response.error_code == 0)?;
            }

            let commit = request! { offset_commit::OffsetCommitRequest {
                group_id = name.into(), topics [name = name.into(), partitions []]
            }};
            let init = request! { init_producer_id::InitProducerIdRequest {
                transactional_id = Some(name.into()), transaction_timeout_ms = 60_000
            }};
            let errors = [
                send_request(root, &commit, 8)?.topics[0].partitions[0].error_code,
                send_request(root, &init, 4)?.error_code,
                send_request(
                    root,
                    &request! { init_producer_id::InitProducerIdRequest { transactional_id = None }},
                    4,
                )?
                .error_code,
            ];
            (errors == [0; 3] && [Uuid::ZERO, id].contains(&created)).then_some(id)
        })
    }

    /// Replaces all ACLs with `creations` and waits until they take effect.
    fn set_acls(&mut self, creations: Vec<AclCreation>) {
        let wait_for = |root: &mut TcpStream, count: usize| {
            let all = request! { describe_acls::DescribeAclsRequest {
                resource_type_filter = 1, pattern_type_filter = 1, operation = 1, permission_type = 1,
                resource_name_filter = None, principal_filter = None, host_filter = None
            }};
            wait::until("the ACLs", || {
                (send_request(root, &all, 3)?.resources.iter().flat_map(|resource| &resource.acls).count()
                    == count)
                    .then_some(())
            });
        };
        let all = request! { delete_acls::DeleteAclsRequest { filters [
            resource_type_filter = 1, pattern_type_filter = 1, operation = 1, permission_type = 1,
            resource_name_filter = None, principal_filter = None, host_filter = None
        ]}};
        send_request(&mut self.root, &all, 3);
        wait_for(&mut self.root, 0);
        let distinct: BTreeMap<_, _> =
            creations.into_iter().map(|creation| (format!("{creation:?}"), creation)).collect();
        let request = CreateAclsRequest { creations: distinct.into_values().collect() };
        send_request(&mut self.root, &request, 3);
        wait_for(&mut self.root, request.creations.len());
    }

    /// Sets random ACLs. Four users then request their authorized operations on 120 topic names, with eight
    /// operations each. They also request a producer ID, which checks whether they may write to any topic.
    fn check_random_acls(&mut self, seed: u64) {
        let mut rng = Rng::new(seed);
        let mut below = |count: usize| rng.next_u64() as usize % count;
        let mut names = vec![String::new()];
        for stem in 0..40 {
            names.extend(["a", "b", "c"].map(|last| format!("{}{last}", names[stem])));
        }
        names[0] = "*".to_owned();

        let acls = (0..60).map(|_| {
            let user = self.users[..4].get(below(6)).map_or("*", |(_, name)| name);
            let operation = OPERATIONS[0].1.get(below(9)).copied().unwrap_or(ALL);
            let name_count = [4, 13, 40][below(3)];
            AclCreation {
                resource_name: names[below(name_count)].clone().into(),
                resource_pattern_type: [3, 4][below(2)],
                host: ["*", "*", "127.0.0.1", "127.0.0.2", "127.0.0.0/8", "10.0.0.0/8"][below(6)].into(),
                ..acl(user, [2, operation, [ALLOW, ALLOW, ALLOW, DENY][below(4)]])
            }
        });
        self.set_acls(acls.collect());

        let mut metadata_request = request! { metadata::MetadataRequest {
            allow_auto_topic_creation = false, include_topic_authorized_operations = true
        }};
        names.into_iter().skip(1).for_each(|name| metadata_request.topics.add().name = Some(name.into()));
        let init = request! { init_producer_id::InitProducerIdRequest { transactional_id = None }};
        for (stream, user) in &mut self.users[..4] {
            let topics = send_request(stream, &metadata_request, 12).expect("a response").topics.into_iter();
            let mut lines: Vec<_> = topics
                .map(|topic| {
                    format!("{:?} {} {}", topic.name, topic.error_code, topic.topic_authorized_operations)
                })
                .collect();
            lines.push(format!(
                "producer id denied: {}",
                send_request(stream, &init, 4).expect("a response").error_code
                    == ErrorCode::ClusterAuthorizationFailed.code()
            ));
            lines.sort();
            self.responses.insert(format!("random ACLs of seed {seed} by {user}"), lines);
        }
    }
}

/// Returns one sorted line for each field, without the volatile fields. An ID is reduced to whether it is
/// set.
fn normalized_lines(api: &str, pretty: &str) -> Vec<String> {
    let joined = pretty.lines().map(str::trim).collect::<Vec<_>>().join("\n").replace("(\n", "(");
    let normalize = |(field, value): (&str, &str)| match field {
        _ if VOLATILE_FIELDS.contains(&field) || (api, field) == ("DescribeQuorum", "high_watermark") => None,
        "topic_id" => Some(format!("{field}: {}", value.starts_with(&Uuid::ZERO.to_string()))),
        "producer_id" | "producer_epoch" => Some(format!("{field}: {}", value.starts_with('-'))),
        _ => Some(format!("{field}: {value}")),
    };
    let mut lines: Vec<_> = joined.lines().filter_map(|line| normalize(line.split_once(": ")?)).collect();
    lines.sort();
    lines
}

/// A list to which [`request`] can append elements.
pub(crate) trait List<T> {
    fn add(&mut self) -> &mut T;
}

impl<T: Default> List<T> for Vec<T> {
    fn add(&mut self) -> &mut T {
        self.push(T::default());
        self.last_mut().expect("pushed")
    }
}

impl<T: Default> List<T> for Option<Vec<T>> {
    fn add(&mut self) -> &mut T {
        self.get_or_insert_default().add()
    }
}
