//! Tests that Kafka and Klamm return the same responses to the same requests, and that each can take over the
//! other's streams groups.

use std::net::{SocketAddr, TcpStream};

use klamm_e2e::java::Tools;
use klamm_e2e::kafka::Node;
use klamm_e2e::{broker, clients, raw, wait};
use klamm_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use klamm_protocol::messages::delete_groups::DeleteGroupsRequest;
use klamm_protocol::messages::find_coordinator::FindCoordinatorRequest;
use klamm_protocol::messages::streams_group_describe::{DescribedGroup, StreamsGroupDescribeRequest};
use klamm_protocol::messages::streams_group_heartbeat::{
    KeyValue, RequestEndpoint, RequestTaskIds, StreamsGroupHeartbeatRequest as Request,
    StreamsGroupHeartbeatResponse as Response, Subtopology, TopicInfo, Topology,
};
use klamm_protocol::wire::WireStr;

use super::formatted;
use crate::desk::{AUTHORIZER, PLAIN};

const GROUPS: [&str; 4] = ["g", "missing", "ordered", "new"];

#[test]
#[ignore = "interop: needs Java"]
fn streams_groups_respond_as_on_kafka_and_migrate_both_ways() {
    let Some(tools) = Tools::need("streams_groups_respond_as_on_kafka_and_migrate_both_ways") else { return };
    let settings = [
        ("group.streams.initial.rebalance.delay.ms", "0"),
        ("group.streams.assignment.interval.ms", "0"),
        ("group.streams.num.standby.replicas", "1"),
        ("group.streams.session.timeout.ms", "900000"),
        ("group.streams.max.session.timeout.ms", "900000"),
        ("authorizer.class.name", AUTHORIZER),
        ("super.users", "User:ANONYMOUS"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        (
            "listener.name.sasl_plaintext.plain.sasl.jaas.config",
            &format!("{PLAIN} required user_app=\"pw\";"),
        ),
    ];
    let folders = [broker::folder(), broker::folder()];
    let prepare = |folder: &std::path::Path| {
        let node = formatted(&tools, folder, &settings);
        let login = SocketAddr::from(([127, 0, 0, 1], broker::reserve_port()));
        node.add_listener("SASL_PLAINTEXT", login);
        (node, login)
    };
    let (ours, our_login) = prepare(folders[0].path());
    let (node, login) = prepare(folders[1].path());
    let _klamm = ours.klamm().start();
    let kafka = node.start_kafka();
    let answers = conversation(&ours, our_login).into_iter().zip(conversation(&node, login));
    println!("compared {} responses", answers.len());
    let differences: Vec<_> = answers.filter(|(here, there)| here != there).collect();
    assert!(differences.is_empty(), "{differences:#?}");

    let before = Talk::new(&node).picture();
    kafka.stop();
    let klamm = node.klamm().start();
    let mut talk = Talk::new(&node);
    assert_eq!(talk.picture(), before);
    // Make one change of each kind, and leave a revocation in progress.
    talk.say(join("new", "a", &["t +log"]));
    talk.say(join("new", "b", &["t +log"]));
    talk.say(join("g", "c", &["t +log"]));
    talk.say(beat("g", "c", -1));
    talk.say(beat("missing", "a", -1));
    raw::ask(&mut talk.stream, &DeleteGroupsRequest { groups_names: vec![text("missing")] }, 2);
    let before = talk.picture();
    assert_eq!(before.each_ref().map(|group| &*group.group_state), ["Stable", "", "Stable", "Reconciling"]);
    assert!(klamm.stop_gracefully().success());
    let _kafka = node.start_kafka();
    assert_eq!(Talk::new(&node).picture(), before);
}

fn conversation(node: &Node<'_>, login: SocketAddr) -> Vec<String> {
    for (topic, partition_count) in [("t", 2), ("log", 2), ("wide", 5)] {
        clients::create_topic(&node.bootstrap(), topic, partition_count, &[]);
    }
    let mut talk = Talk::new(node);
    talk.members();
    talk.topologies();
    talk.rights(login);
    talk.heard
}

struct Talk {
    stream: TcpStream,
    heard: Vec<String>,
}

impl Talk {
    fn new(node: &Node<'_>) -> Self {
        let mut talk = Self { stream: raw::connect(node.address()), heard: Vec::new() };
        wait::until("the coordinator", || {
            raw::ask(&mut talk.stream, &FindCoordinatorRequest { key: text("g"), ..Default::default() }, 3);
            (talk.describe("nobody").error_code == 69).then_some(())
        });
        talk
    }

    fn members(&mut self) {
        let of_b = |request| Request { instance_id: Some(text("i")), ..request };
        let join = |member| join("g", member, &["t +log"]);
        for request in [
            beat("g", "a", 1),
            beat("g", "a", -1),
            beat("g", "a", 0),
            Request { topology: None, ..join("a") },
            join("a"),
            of_b(join("b1")),
            beat("g", "a", 2),
            owning("a", 2, &[0], &[1]),
            of_b(beat("g", "b1", 3)),
            owning("a", 3, &[2], &[]),
            beat("g", "a", 2),
            beat("g", "a", 9),
            beat("g", "a", -2),
            beat("g", "a", -3),
            beat("g", "c", 3),
            of_b(join("b2")),
            of_b(beat("g", "b1", -2)),
            of_b(join("b2")),
            of_b(beat("g", "b1", 3)),
            Request { shutdown_application: true, ..beat("g", "a", -1) },
            of_b(beat("g", "b2", 3)),
            self::join("g", "c", &["t"]),
        ] {
            let is_joining = request.member_epoch == 0;
            // Kafka reports the partition counts of internal topics only from a group's second heartbeat on.
            if self.say(request).member_epoch != 2 || !is_joining {
                self.look("g");
            }
        }
    }

    fn topologies(&mut self) {
        let topologies: [(&str, &[&str]); 10] = [
            ("missing", &["m1 m2 m3 m4 m5"]),
            ("loop", &["<x >y", "<y >x"]),
            ("unwritten", &["t <x"]),
            ("internal", &["__consumer_offsets __transaction_state"]),
            ("malformed", &["a/b c/d"]),
            ("counted", &["t +log:2"]),
            ("sourceless", &["+log"]),
            ("unequal", &["t wide ="]),
            ("fixed", &["wide >x", "t <x:3 ="]),
            ("narrow", &["wide +log"]),
        ];
        for (group, parts) in topologies {
            self.say(join(group, "a", parts));
            self.look(group);
        }
        // The order of the subtopologies determines which writer sets a topic's partition count.
        let mut parts = vec!["t"; 14];
        parts[0] = "t >r1 >r2 >r3";
        parts[1] = "<r1 <r2 <r3 +s1";
        parts[2] = "t <r4 = +s2";
        parts[9] = "wide >r1 >r4";
        parts[10] = "wide >r2";
        parts[12] = "wide >r3";
        self.await_status(&join("ordered", "a", &parts), "");
        let topology = self.describe("ordered").topology;
        self.heard.push(format!("{topology:?}"));

        let mut request = join("misconfigured", "a", &["t +s3"]);
        let topic = &mut request.topology.as_mut().expect("a join request has a topology").subtopologies[0]
            .state_changelog_topics[0];
        topic.topic_configs.push(KeyValue { key: text("colour"), value: text("red") });
        self.await_status(&request, "Creation failed");
    }

    /// Sends requests as a user who may read groups, describe topics that begin with `t`, and create `t-own`.
    fn rights(&mut self, login: SocketAddr) {
        let creations = [(3, "*", 3, 3), (2, "t", 4, 8), (2, "t-own", 3, 5)].map(
            |(resource_type, name, resource_pattern_type, operation)| AclCreation {
                resource_type,
                resource_name: text(name),
                resource_pattern_type,
                principal: text("User:app"),
                host: text("*"),
                operation,
                permission_type: 3,
            },
        );
        raw::ask(&mut self.stream, &CreateAclsRequest { creations: creations.into() }, 3);
        self.stream = raw::log_in(login, "app", "pw").expect("authenticate");
        self.await_status(&join("own", "a", &["t +t-own"]), "");
        for part in ["wide", "t +log", "t >log", "t +t-other"] {
            self.say(join("other", "a", &[part]));
        }
        self.look("other");
        self.look("g");
    }

    /// Repeats `request` until a status contains `detail`, and records the statuses. If `detail` is empty,
    /// waits until there is no status.
    fn await_status(&mut self, request: &Request, words: &str) {
        let statuses = wait::until("a status", || {
            let statuses = raw::ask(&mut self.stream, request, 1).filter(|it| it.error_code == 0)?.status?;
            let has_words = statuses.iter().any(|status| status.status_detail.contains(words));
            (has_words != words.is_empty()).then_some(statuses)
        });
        self.heard.push(format!("{statuses:?}"));
    }

    fn say(&mut self, request: Request) -> Response {
        let mut response = raw::ask(&mut self.stream, &request, 1).expect("a response");
        response.endpoint_information_epoch = 0;
        response
            .partitions_by_user_endpoint
            .iter_mut()
            .for_each(|all| all.sort_by_key(|it| it.user_endpoint.host.clone()));
        self.heard.push(format!("{response:?}"));
        response
    }

    fn look(&mut self, group: &str) {
        let group = self.describe(group);
        self.heard.push(format!("{group:?}"));
    }

    fn describe(&mut self, group: &str) -> DescribedGroup {
        let request = StreamsGroupDescribeRequest {
            group_ids: vec![text(group)],
            include_authorized_operations: true,
            include_topology_description: true,
        };
        let mut group = raw::ask(&mut self.stream, &request, 1).expect("a response").groups.remove(0);
        group.members.sort_by_key(|member| member.member_id.clone());
        for part in group.topology.iter_mut().flat_map(|it| &mut it.subtopologies).flatten() {
            part.repartition_source_topics.sort_by_key(|topic| topic.name.clone());
        }
        group
    }

    /// Describes the groups after one heartbeat from each member. A coordinator whose state differs in any
    /// way would bump their epochs.
    fn picture(&mut self) -> [DescribedGroup; 4] {
        GROUPS.map(|group| {
            for member in self.describe(group).members {
                let request = Request {
                    instance_id: member.instance_id,
                    ..beat(group, &member.member_id, member.member_epoch)
                };
                assert_eq!(self.say(request).error_code, 0);
            }
            // After loading a group, Kafka shows the computed partition counts only once the group writes
            // another record.
            let mut described = self.describe(group);
            for part in described.topology.iter_mut().flat_map(|it| &mut it.subtopologies).flatten() {
                let internal =
                    part.state_changelog_topics.iter_mut().chain(&mut part.repartition_source_topics);
                internal.for_each(|topic| topic.partitions = 0);
            }
            described
        })
    }
}

fn text(text: &str) -> WireStr {
    text.to_owned().into()
}

fn beat(group: &str, member: &str, member_epoch: i32) -> Request {
    Request { group_id: text(group), member_id: text(member), member_epoch, ..Default::default() }
}

fn owning(member: &str, epoch: i32, active: &[i32], standby: &[i32]) -> Request {
    let [active_tasks, standby_tasks, warmup_tasks] = [active, standby, &[]].map(|partitions| {
        let ids = RequestTaskIds { subtopology_id: text("0"), partitions: partitions.to_vec() };
        Some(if partitions.is_empty() { Vec::new() } else { vec![ids] })
    });
    Request { active_tasks, standby_tasks, warmup_tasks, ..beat("g", member, epoch) }
}

/// Builds a join request. The first letter of the member ID is its process ID.
fn join(group: &str, member: &str, parts: &[&str]) -> Request {
    Request {
        group_id: text(group),
        rebalance_timeout_ms: 900_000,
        topology: Some(Topology {
            epoch: 0,
            subtopologies: parts.iter().copied().enumerate().map(subtopology).collect(),
        }),
        process_id: Some(text(&member[..1])),
        user_endpoint: (group == "g").then(|| RequestEndpoint { host: text(member), port: 80 }),
        client_tags: Some(vec![KeyValue { key: text("zone"), value: text("east") }]),
        ..owning(member, 0, &[], &[])
    }
}

/// Parses a subtopology from these words: `source`, `<repartition source`, `>repartition sink` and
/// `+changelog`. `:N` after a name fixes its partition count, and `=` copartitions all sources.
fn subtopology((id, words): (usize, &str)) -> Subtopology {
    let mut part = Subtopology { subtopology_id: id.to_string().into(), ..Default::default() };
    for word in words.split(' ') {
        let (name, count) = word[1..].split_once(':').unwrap_or((&word[1..], "0"));
        let info = TopicInfo {
            name: text(name),
            partitions: count.parse().expect("a number"),
            ..Default::default()
        };
        match &word[..1] {
            "<" => part.repartition_source_topics.push(info),
            ">" => part.repartition_sink_topics.push(info.name),
            "+" => part.state_changelog_topics.push(info),
            "=" => part.copartition_groups.push(Default::default()),
            _ => part.source_topics.push(text(word)),
        }
    }
    for group in &mut part.copartition_groups {
        group.source_topics = (0..).take(part.source_topics.len()).collect();
        group.repartition_source_topics = (0..).take(part.repartition_source_topics.len()).collect();
    }
    part
}
