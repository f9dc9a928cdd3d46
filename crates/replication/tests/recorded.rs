//! Replays recorded replication traffic between a Klamm broker and Kafka brokers. The follower must send the
//! same requests and end with the same log. The leader must propose the same ISR changes, and must have
//! committed every high watermark by the time that the recording reports it.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId};
use klamm_protocol::messages::alter_partition::{AlterPartitionRequest, AlterPartitionResponse};
use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, PartitionData};
use klamm_protocol::records::{Scanned, scan_batches};
use klamm_protocol::time::MonoMs;
use klamm_protocol_tests::transcript::{Exchange, KLAMM, joining};
use klamm_replication::follower::{Answer, Asked, OwnLog, Step, follow};
use klamm_replication::leader::{Assignment, Leader, ReplicaFetch};
use klamm_replication::session::{Session, SessionRequest};

/// `replica.lag.time.max.ms` of the recorded broker.
const LAG_MS: u64 = 1_500;
/// The number of records that were produced to each partition, one per batch.
const RECORDS: Offset = Offset(6);

type Key = (TopicId, PartitionIndex);
/// The leader epoch, the log end offset and the last fetched epoch.
type Want = (i32, i64, i32);

/// The recorded fetches of ordinary partitions, with their responses.
fn fetches() -> impl Iterator<Item = (Exchange, FetchRequest, FetchResponse)> {
    let fetch =
        |exchange: Exchange| exchange.decode().map(|(request, response)| (exchange, request, response));
    let fetches = joining().into_iter().filter_map(fetch);
    fetches.filter(|(_, request, _): &(_, FetchRequest, _)| {
        request.topics.iter().all(|topic| topic.topic_id != METADATA_TOPIC_ID.0)
    })
}

fn asked(request: &FetchRequest) -> impl Iterator<Item = (Key, &FetchPartition)> {
    request.topics.iter().flat_map(|topic| {
        let key = |partition: &FetchPartition| (TopicId(topic.topic_id), PartitionIndex(partition.partition));
        topic.partitions.iter().map(move |partition| (key(partition), partition))
    })
}

fn answered(response: &FetchResponse) -> impl Iterator<Item = (Key, &PartitionData)> {
    response.responses.iter().flat_map(|topic| {
        let key = |data: &PartitionData| (TopicId(topic.topic_id), PartitionIndex(data.partition_index));
        topic.partitions.iter().map(move |data| (key(data), data))
    })
}

#[test]
fn follower_replays_recorded_fetches_from_kafka_leaders() {
    let mut sessions: BTreeMap<u16, Session<Key, Want>> = BTreeMap::new();
    // For each leader, the partitions that are replicated from it.
    let mut copies: BTreeMap<u16, BTreeMap<Key, Want>> = BTreeMap::new();
    for (exchange, request, response) in fetches().filter(|(exchange, ..)| exchange.is_by_klamm()) {
        let session = sessions.entry(exchange.port).or_default();
        let copied = copies.entry(exchange.port).or_default();
        let want = |partition: &FetchPartition| {
            (partition.current_leader_epoch, partition.fetch_offset, partition.last_fetched_epoch)
        };
        let told: Vec<_> = asked(&request).map(|(key, partition)| (key, want(partition))).collect();
        for (key, want) in &told {
            // The position starts at the first recorded fetch. The leader epoch comes from the metadata.
            copied.entry(*key).or_insert(*want).0 = want.0;
        }
        assert!(request.forgotten_topics_data.is_empty(), "no partition leaves the session");
        let session_id = request.session_id;
        let epoch = request.session_epoch;
        let expected = SessionRequest { session_id, epoch, wanted: told, forgotten: Vec::new() };
        assert_eq!(session.request(copied.clone()), expected);
        session.answered(response.session_id);
        for (key, data) in answered(&response) {
            let (leader_epoch, end, last_epoch) = copied.get_mut(&key).expect("a requested partition");
            let records = data.records.as_ref().and_then(|records| records.as_inline()).cloned();
            let records = records.unwrap_or_default();
            let answer = Answer {
                error: ErrorCode::of(data.error_code),
                diverging: None,
                log_start: Offset(0),
                records,
            };
            let asked = Asked { leader_epoch: LeaderEpoch(*leader_epoch), offset: Offset(*end) };
            let batches =
                match follow(asked, OwnLog { epochs: &[], start: Offset(0), end: Offset(*end) }, &answer) {
                    Ok(Step::Append(batches)) => batches,
                    // The broker does not know yet that it is the leader.
                    Ok(Step::Wait) => continue,
                    other => panic!("{other:?}"),
                };
            for scanned in scan_batches(&batches) {
                let Ok(Scanned::Batch(batch)) = scanned else { panic!("{scanned:?}") };
                *end = batch.header.next_offset().0;
                *last_epoch = batch.header.leader_epoch.0;
            }
        }
    }
    let ends: Vec<i64> = copies.values().flatten().map(|(_, (_, end, _))| *end).collect();
    assert!(!ends.is_empty() && ends.iter().all(|end| *end == RECORDS.0), "{ends:?}");
}

/// A message on one of the leader's connections.
enum Event {
    Fetch(FetchRequest),
    Fetched(FetchResponse),
    Change(AlterPartitionRequest),
    Changed(AlterPartitionResponse),
}

fn events() -> Vec<(u64, Event)> {
    let mut events = Vec::new();
    for (exchange, request, response) in fetches().filter(|(exchange, ..)| exchange.node == KLAMM) {
        events.push((exchange.asked_us, Event::Fetch(request)));
        events.push((exchange.answered_us, Event::Fetched(response)));
    }
    for exchange in joining().iter().filter(|exchange| exchange.is_by_klamm()) {
        if let Some((request, response)) = exchange.decode() {
            events.push((exchange.asked_us, Event::Change(request)));
            events.push((exchange.answered_us, Event::Changed(response)));
        }
    }
    events.sort_by_key(|(at, _)| *at);
    events
}

fn nodes(ids: &[i32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn leader_proposes_the_recorded_isr_changes_for_kafka_followers() {
    let state = |partition_epoch, isr: &[i32]| Assignment {
        leader_epoch: LeaderEpoch(0),
        partition_epoch,
        replicas: Vec::new(),
        isr: nodes(isr),
    };
    let events = events();
    // All replicas were in sync before the first change.
    let mut of_fetches = BTreeSet::from([KLAMM]);
    let mut epochs = Vec::new();
    for (_, event) in &events {
        match event {
            Event::Fetch(request) => drop(of_fetches.insert(request.replica_state.replica_id)),
            Event::Change(request) => epochs.push(request.topics[0].partitions[0].partition_epoch),
            _ => {}
        }
    }
    let all: Vec<i32> = of_fetches.into_iter().collect();
    let first = Assignment { replicas: nodes(&all), ..state(epochs[0], &all) };
    let mut leader = Leader::new(NodeId(KLAMM), first, Offset(0), Offset(0), MonoMs(events[0].0 / 1_000));
    let mut end = Offset(0);
    let mut watermark = Offset(0);
    let mut positions: BTreeMap<i32, (Offset, Offset)> = BTreeMap::new();
    for (at, event) in events {
        let now = MonoMs(at / 1_000);
        match event {
            Event::Fetch(request) => {
                let node = request.replica_state.replica_id;
                let epoch = request.replica_state.replica_epoch;
                // A partition that an incremental fetch does not list keeps its position.
                let named = asked(&request).map(|(_, asked)| (asked.fetch_offset, asked.log_start_offset));
                positions.extend(named.map(|(at, start)| (node, (Offset(at), Offset(start)))));
                let (offset, log_start) = positions[&node];
                let node = NodeId(node);
                let broker_epoch = BrokerEpoch(epoch);
                end = end.max(offset);
                let fetch = ReplicaFetch { node, broker_epoch, offset, log_start, may_join: true };
                assert!(leader.fetched(now, fetch, end));
            }
            Event::Fetched(response) => {
                let told = answered(&response).map(|(_, data)| data.high_watermark);
                assert!(told.max() <= Some(watermark.0), "not committed yet: {response:?}");
            }
            Event::Change(request) => {
                let change = leader.isr_change(now, LAG_MS, true).expect("a change is due");
                let own = BrokerEpoch(request.broker_epoch);
                let isr = change.isr.iter().map(|(node, epoch)| (node.0, epoch.unwrap_or(own).0));
                let told = &request.topics[0].partitions[0];
                let members =
                    told.new_isr_with_epochs.iter().map(|state| (state.broker_id, state.broker_epoch));
                assert_eq!(change.partition_epoch, told.partition_epoch);
                assert_eq!(isr.collect::<BTreeSet<_>>(), members.collect());
            }
            Event::Changed(response) => {
                let told = &response.topics[0].partitions[0];
                let asked = (LeaderEpoch(0), told.partition_epoch - 1);
                leader.isr_answered(asked, Ok(state(told.partition_epoch, &told.isr)), now);
                assert_eq!(leader.isr(), nodes(&told.isr));
            }
        }
        watermark = leader.advance(now, end, end, 1, LAG_MS).unwrap_or(watermark);
    }
    assert_eq!((watermark, epochs.len()), (RECORDS, 2), "expected one ISR shrink and one expansion");
}
