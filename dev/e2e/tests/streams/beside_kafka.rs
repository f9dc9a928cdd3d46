//! Tests that Kafka and Klamm return the same responses to the same requests, and that each can take over the
//! other's streams groups.

use std::net::{SocketAddr, TcpStream};

use klamm_e2e::java::Tools;
use klamm_e2e::node::{ConfigFile, Product};
use klamm_e2e::{clients, node, raw, wait};
use klamm_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use klamm_protocol::messages::delete_groups::DeleteGroupsRequest;
use klamm_protocol::messages::find_coordinator::FindCoordinatorRequest;
use klamm_protocol::messages::streams_group_describe::{DescribedGroup, StreamsGroupDescribeRequest};
use klamm_protocol::messages::streams_group_heartbeat::{
    KeyValue, RequestEndpoint, RequestTaskIds, StreamsGroupHeartbeatRequest as Request,
    StreamsGroupHeartbeatResponse as Response, Subtopology, TopicInfo, Topology,
};
use klamm_protocol::wire::WireStr;

use super::formatted_config;
use crate::shell::{AUTHORIZER, PLAIN};

const GROUPS: [&str; 4] = ["g", "missing", "ordered", "new"];

#[test]
#[ignore = "interop: needs Java"]
fn streams_groups_respond_as_on_kafka_and_migrate_both_ways() {
    let Some(tools) = Tools::require("streams_groups_respond_as_on_kafka_and_migrate_both_ways") else {
        return;
    };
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

    let folders = [node::temp_dir(), node::temp_dir()];
    let prepare = |folder: &std::path::Path| {
        let config = formatted_config(&tools, folder, &settings);
        let sasl_address = config.add_listener("SASL_PLAINTEXT");
        (config, sasl_address)
    };
    let (klamm_config, klamm_sasl_address) = prepare(folders[0].path());
    let (config, sasl_address) = prepare(folders[1].path());
    let _klamm = klamm_config.start(Product::Klamm);
    let kafka = config.start(Product::Kafka(&tools));

    let klamm_responses = run_scenario(&klamm_config, klamm_sasl_address);
    let kafka_responses = run_scenario(&config, sasl_address);
    let responses = klamm_responses.iter().zip(&kafka_responses);
    println!("compared {} responses", responses.len());
    let differences: Vec<_> =
        responses.filter(|(klamm_response, kafka_response)| klamm_response != kafka_response).collect();
    // Kafka 4.4.0 has the wrong error for another topology at the same epoch (KAFKA-21370).
    let [(klamm_error, kafka_error)] = differences[..] else { panic!("{differences:#?}") };
    assert!(
        klamm_error.contains("error_code: 131") && kafka_error.contains("error_code: 42"),
        "{differences:#?}"
    );
    assert_eq!(klamm_responses.len(), kafka_responses.len(), "the transcripts should have the same length");

    let before = Scenario::new(&config).snapshot();
    kafka.stop();
    let klamm = config.start(Product::Klamm);
    let mut scenario = Scenario::new(&config);
    assert_eq!(scenario.snapshot(), before);
    // Make one change of each kind, and leave a revocation in progress.
    scenario.send(join("new", "a", &["t +log"]));
    scenario.send(join("new", "b", &["t +log"]));
    scenario.send(join("g", "c", &["t +log"]));
    scenario.send(heartbeat("g", "c", -1));
    scenario.send(heartbeat("missing", "a", -1));
    raw::send_request(&mut scenario.stream, &DeleteGroupsRequest { groups_names: vec![text("missing")] }, 2);
    let before = scenario.snapshot();
    assert_eq!(before.each_ref().map(|group| &*group.group_state), ["Stable", "", "Stable", "Reconciling"]);
    klamm.stop();
    let _kafka = config.start(Product::Kafka(&tools));
    assert_eq!(Scenario::new(&config).snapshot(), before);
}

fn run_scenario(config: &ConfigFile, sasl_address: SocketAddr) -> Vec<String> {
    for (topic, partition_count) in [("t", 2), ("log", 2), ("wide", 5)] {
        clients::create_topic(&config.bootstrap(), topic, partition_count, &[]);
    }
    let mut scenario = Scenario::new(config);
    scenario.members();
    scenario.topologies();
    scenario.acls(sasl_address);
    scenario.transcript
}

struct Scenario {
    stream: TcpStream,
    transcript: Vec<String>,
}

impl Scenario {
    fn new(config: &ConfigFile) -> Self {
        let mut scenario = Self { stream: raw::connect(config.address()), transcript: Vec::new() };
        wait::until("the coordinator", || {
            raw::send_request(
                &mut scenario.stream,
                &FindCoordinatorRequest { key: text("g"), ..Default::default() },
                3,
            );
            (scenario.describe("nobody").error_code == 69).then_some(())
        });
        scenario
    }

    fn members(&mut self) {
        let as_static_member = |request| Request { instance_id: Some(text("i")), ..request };
        let join = |member| join("g", member, &["t +log"]);
        for request in [
            heartbeat("g", "a", 1),
            heartbeat("g", "a", -1),
            heartbeat("g", "a", 0),
            Request { topology: None, ..join("a") },
            join("a"),
            as_static_member(join("b1")),
            heartbeat("g", "a", 2),
            owning("a", 2, &[0], &[1]),
            as_static_member(heartbeat("g", "b1", 3)),
            owning("a", 3, &[2], &[]),
            heartbeat("g", "a", 2),
            heartbeat("g", "a", 9),
            heartbeat("g", "a", -2),
            heartbeat("g", "a", -3),
            heartbeat("g", "c", 3),
            as_static_member(join("b2")),
            as_static_member(heartbeat("g", "b1", -2)),
            as_static_member(join("b2")),
            as_static_member(heartbeat("g", "b1", 3)),
            Request { shutdown_application: true, ..heartbeat("g", "a", -1) },
            as_static_member(heartbeat("g", "b2", 3)),
            self::join("g", "c", &["t"]),
        ] {
            let is_joining = request.member_epoch == 0;
            // Kafka reports the partition counts of internal topics only from a group's second heartbeat on.
            if self.send(request).member_epoch != 2 || !is_joining {
                self.record_description("g");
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
        for (group, subtopologies) in topologies {
            self.send(join(group, "a", subtopologies));
            self.record_description(group);
        }

        // The order of the subtopologies determines which writer sets a topic's partition count.
        let mut subtopologies = vec!["t"; 14];
        subtopologies[0] = "t >r1 >r2 >r3";
        subtopologies[1] = "<r1 <r2 <r3 +s1";
        subtopologies[2] = "t <r4 = +s2";
        subtopologies[9] = "wide >r1 >r4";
        subtopologies[10] = "wide >r2";
        subtopologies[12] = "wide >r3";
        self.await_status(&join("ordered", "a", &subtopologies), "");
        let topology = self.describe("ordered").topology;
        self.transcript.push(format!("{topology:?}"));

        let mut request = join("misconfigured", "a", &["t +s3"]);
        let topic = &mut request.topology.as_mut().expect("a join request has a topology").subtopologies[0]
            .state_changelog_topics[0];
        topic.topic_configs.push(KeyValue { key: text("colour"), value: text("red") });
        self.await_status(&request, "Creation failed");
    }

    /// Sends requests as a user who may read groups, describe topics that begin with `t`, and create `t-own`.
    fn acls(&mut self, sasl_address: SocketAddr) {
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
        raw::send_request(&mut self.stream, &CreateAclsRequest { creations: creations.into() }, 3);
        self.stream = raw::authenticate(sasl_address, "app", "pw").expect("authenticate");
        self.await_status(&join("own", "a", &["t +t-own"]), "");
        for part in ["wide", "t +log", "t >log", "t +t-other"] {
            self.send(join("other", "a", &[part]));
        }
        self.record_description("other");
        self.record_description("g");
    }

    /// Repeats `request` until a status contains `detail`, and records the statuses. If `detail` is empty,
    /// waits until there is no status.
    fn await_status(&mut self, request: &Request, detail: &str) {
        let statuses = wait::until("a status", || {
            let statuses = raw::send_request(&mut self.stream, request, 1)
                .filter(|response| response.error_code == 0)?
                .status?;
            let has_detail = statuses.iter().any(|status| status.status_detail.contains(detail));
            (has_detail != detail.is_empty()).then_some(statuses)
        });
        self.transcript.push(format!("{statuses:?}"));
    }

    fn send(&mut self, request: Request) -> Response {
        let mut response = raw::send_request(&mut self.stream, &request, 1).expect("a response");
        response.endpoint_information_epoch = 0;
        response
            .partitions_by_user_endpoint
            .iter_mut()
            .for_each(|all| all.sort_by_key(|entry| entry.user_endpoint.host.clone()));
        self.transcript.push(format!("{response:?}"));
        response
    }

    fn record_description(&mut self, group: &str) {
        let group = self.describe(group);
        self.transcript.push(format!("{group:?}"));
    }

    fn describe(&mut self, group: &str) -> DescribedGroup {
        let request = StreamsGroupDescribeRequest {
            group_ids: vec![text(group)],
            include_authorized_operations: true,
            include_topology_description: true,
        };
        let mut group =
            raw::send_request(&mut self.stream, &request, 1).expect("a response").groups.remove(0);
        group.members.sort_by_key(|member| member.member_id.clone());
        // Kafka 4.4.0 omits the tasks that a member is revoking (KAFKA-21182).
        for member in &mut group.members {
            let target = &member.target_assignment.active_tasks;
            member.assignment.active_tasks.retain_mut(|tasks| {
                let kept = target.iter().find(|kept| kept.subtopology_id == tasks.subtopology_id);
                tasks
                    .partitions
                    .retain(|partition| kept.is_some_and(|kept| kept.partitions.contains(partition)));
                !tasks.partitions.is_empty()
            });
        }
        for part in group.topology.iter_mut().flat_map(|topology| &mut topology.subtopologies).flatten() {
            part.repartition_source_topics.sort_by_key(|topic| topic.name.clone());
        }
        group
    }

    /// Describes the groups after one heartbeat from each member. A coordinator whose state differs in any
    /// way would bump their epochs.
    fn snapshot(&mut self) -> [DescribedGroup; 4] {
        GROUPS.map(|group| {
            for member in self.describe(group).members {
                let request = Request {
                    instance_id: member.instance_id,
                    ..heartbeat(group, &member.member_id, member.member_epoch)
                };
                assert_eq!(self.send(request).error_code, 0);
            }
            // After loading a group, Kafka shows the computed partition counts only once the group writes
            // another record.
            let mut described = self.describe(group);
            for part in
                described.topology.iter_mut().flat_map(|topology| &mut topology.subtopologies).flatten()
            {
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

fn heartbeat(group: &str, member: &str, member_epoch: i32) -> Request {
    Request { group_id: text(group), member_id: text(member), member_epoch, ..Default::default() }
}

fn owning(member: &str, epoch: i32, active: &[i32], standby: &[i32]) -> Request {
    let [active_tasks, standby_tasks, warmup_tasks] = [active, standby, &[]].map(|partitions| {
        let ids = RequestTaskIds { subtopology_id: text("0"), partitions: partitions.to_vec() };
        Some(if partitions.is_empty() { Vec::new() } else { vec![ids] })
    });
    Request { active_tasks, standby_tasks, warmup_tasks, ..heartbeat("g", member, epoch) }
}

/// Builds a join request. The first letter of the member ID is its process ID.
fn join(group: &str, member: &str, subtopologies: &[&str]) -> Request {
    Request {
        group_id: text(group),
        rebalance_timeout_ms: 900_000,
        topology: Some(Topology {
            epoch: 0,
            subtopologies: subtopologies.iter().copied().enumerate().map(subtopology).collect(),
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
