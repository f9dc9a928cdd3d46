//! Tests the assignors against Java's results and their own guarantees, and tests chunks against a simple
//! model of a log.

use bytes::Bytes;
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::messages::fetch::AbortedTransaction;
use klamm_protocol::records::{BatchBuilder, Codec, Scratch};
use proptest::prelude::*;

use super::assignor::{Assignor, MemberSubscription, PartitionCounts};
use super::chunk::{Chunk, FetchId, OffsetAndEpoch};
use super::{ConsumerSettings, embedded};
use crate::config::ConfigValues;
use crate::partition::{Partitions, TopicPartition, topic_partitions};

fn partitions(text: &str) -> Partitions {
    text.split_terminator(',')
        .map(|name| TopicPartition::new(&name[..1], name[1..].parse().unwrap()))
        .collect()
}

fn member(index: usize, topics: &str, claims: &str, generation: i32) -> MemberSubscription {
    MemberSubscription {
        member_id: format!("m{index}"),
        instance_id: None,
        topics: topics.chars().map(|letter| letter.to_string().into()).collect(),
        claimed_partitions: partitions(claims),
        generation,
    }
}

fn counts(digits: &str) -> PartitionCounts {
    ["a", "b", "c"]
        .into_iter()
        .zip(digits.bytes())
        .map(|(topic, digit)| (topic.into(), i32::from(digit - b'0')))
        .collect()
}

#[test]
fn assignors_match_the_java_client() {
    for line in include_str!("java_assignments.txt").lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<Vec<_>> = line.split(' ').map(|word| word.split(':').collect()).collect();
        let members = words[2..].iter().enumerate().map(|(index, fields)| MemberSubscription {
            instance_id: Some(fields[1].to_owned()).filter(|id| !id.is_empty()),
            ..member(index, fields[0], fields[2], 1)
        });
        let mut members: Vec<_> = members.collect();

        let ours = Assignor::from_name(words[0][0]).unwrap().assign(&mut members, &counts(words[1][0]));
        let java_assignments: Vec<_> = members
            .iter()
            .map(|member| partitions(words[2 + member.member_id[1..].parse::<usize>().unwrap()][3]))
            .collect();

        // In Java, the order of a hash map decides which of several equal members keeps an extra partition,
        // so compare only the sizes and the stickiness.
        let shape = |assignments: &[Partitions]| {
            let mut sizes: Vec<_> = assignments.iter().map(Partitions::len).collect();
            sizes.sort_unstable();
            (
                sizes,
                assignments
                    .iter()
                    .zip(&members)
                    .map(|(assignment, member)| (assignment & &member.claimed_partitions).len())
                    .sum::<usize>(),
            )
        };
        assert!(
            ours == java_assignments
                || members.iter().any(|member| !member.claimed_partitions.is_empty())
                    && shape(&ours) == shape(&java_assignments),
            "{line}: {ours:?}"
        );
    }
}

#[test]
fn stale_and_conflicting_claims_are_ignored() {
    let assign = |generation| {
        Assignor::CooperativeSticky
            .assign(&mut [member(0, "a", "a0", 4), member(1, "a", "a0", generation)], &counts("1"))
    };
    assert_eq!([assign(5), assign(4)], [["", "a0"].map(partitions), ["", ""].map(partitions)]);
}

#[test]
fn eager_members_claim_their_last_assignment_and_cooperative_members_what_they_own() {
    for (assignor, claims) in [(Assignor::Sticky, "a0,b1"), (Assignor::CooperativeSticky, "a0")] {
        let bytes =
            embedded::encode_subscription(assignor, &member(0, "ab", "a0,b1", 7), &partitions("a0"), None);
        let later_version = [&[0, 9], &bytes[2..], &[1, 2, 3]].concat();
        let decoded = embedded::decode_subscription(assignor, later_version.into());
        assert_eq!(
            (decoded.topics.len(), decoded.claimed_partitions, decoded.generation),
            (2, partitions(claims), 7)
        );
    }
}

#[test]
fn detached_records_and_chunks_release_their_response() {
    let batches = [0, 2].map(|offset| {
        let mut builder = BatchBuilder::new().base_offset(Offset(offset));
        for delta in 0..2 {
            builder.push_at(delta, 0, None, Some(&[7; 10_000]), &[]);
        }
        builder.build()
    });
    let response = Bytes::from(batches.concat());
    let mut chunk = Chunk::new(TopicPartition::new("t", 0), FetchId::UNBUFFERED, response.clone(), vec![]);
    let settings = ConsumerSettings::from_values(&ConfigValues::default()).unwrap();
    let mut position = OffsetAndEpoch { offset: 0, epoch: -1 };

    for offset in 0..4 {
        let mut records = crate::records::RunList::default();
        records.push(chunk.read(&mut position, 4, 1, &settings, &mut Scratch::new()).unwrap().unwrap());
        let record = records.finish().unwrap().iter().next().unwrap().detach();
        chunk.detach();

        assert!(response.is_unique());
        assert_eq!((record.get().offset(), record.get().value()), (offset, Some(&[7; 10_000][..])));
    }
}

proptest! {
    #[test]
    fn each_partition_goes_to_one_subscriber_and_cooperative_rounds_never_take_owned_ones(
        assignor in prop::sample::select(&Assignor::ALL[..]),
        rounds in prop::collection::vec((prop::collection::vec("a?b?c?", 1..6), "[0-9]{3}"), 1..4),
    ) {
        let mut assignments = Vec::<Partitions>::new();
        for (subscriptions, digits) in rounds {
            let mut members: Vec<_> = subscriptions.iter().enumerate().map(|(index, topics)| member(index, topics, "", 1)).collect();
            for _ in 0..4 {
                members.iter_mut().zip(&assignments).for_each(|(member, assignment)| member.claimed_partitions = assignment.clone());
                assignments = assignor.assign(&mut members, &counts(&digits));
                let takes_owned_partition = |index: usize| members.iter().enumerate().any(|(other, member)| other != index && !member.claimed_partitions.is_disjoint(&assignments[index]));
                prop_assert!(assignor != Assignor::CooperativeSticky || !(0..members.len()).any(takes_owned_partition));
            }
            for topic_partition in counts(&digits).iter().flat_map(|(topic, count)| topic_partitions(topic, 0..*count)) {
                let subscribers: Vec<_> = assignments.iter().zip(&members).filter(|(_, member)| member.topics.contains(&topic_partition.topic)).map(|(assignment, _)| assignment).collect();
                let owners: Vec<_> = assignments.iter().filter(|assignment| assignment.contains(&topic_partition)).collect();
                prop_assert!(owners.len() == subscribers.len().min(1) && owners.iter().all(|owner| subscribers.contains(owner)));
                prop_assert!(!assignor.name().ends_with("sticky") || subscribers.iter().all(|subscriber| subscriber.len() + 1 >= owners[0].len()));
            }
        }
    }

    /// Each generated batch has a producer (0 for none), flags for which of its four offsets survived
    /// compaction, whether and how its transaction ends, and a codec.
    #[test]
    fn a_chunk_yields_the_committed_records_in_its_range(
        batches in prop::collection::vec((0..3_i64, any::<[bool; 4]>(), any::<Option<bool>>(), prop::sample::select(&Codec::ALL[..])), 1..10),
        from in 0..4_i64, end in 4..60_i64, count_max in 1..5_usize, torn_bytes in 0..61_usize,
    ) {
        let mut log = Vec::new();
        let mut next = 0;
        let mut visible = Vec::new();
        let mut aborted = Vec::new();
        let mut transaction_starts = [None; 3];

        for (producer, kept, is_commit, codec) in batches {
            let mut builder = BatchBuilder::new().base_offset(Offset(next)).last_offset_delta(3).codec(codec);
            builder = if producer > 0 { builder.producer(ProducerId(producer), ProducerEpoch(0), 0).transactional() } else { builder };
            for delta in (0..4).filter(|delta| kept[*delta as usize]) {
                builder.push_at(delta, 0, None, None, &[]);
                visible.push((next + i64::from(delta), producer));
            }
            log.extend(builder.build());
            let first_offset = *transaction_starts[producer as usize].get_or_insert(next);
            next += 4;
            if let Some(is_commit) = is_commit.filter(|_| producer > 0) {
                log.extend(BatchBuilder::end_transaction_marker(is_commit, 0, ProducerId(producer), ProducerEpoch(0), 0).base_offset(Offset(next)).build());
                next += 1;
                transaction_starts[producer as usize] = None;
                aborted.extend((!is_commit).then_some(AbortedTransaction { producer_id: producer, first_offset }));
                visible.retain(|&(offset, writer)| is_commit || writer != producer || offset < first_offset);
            }
        }
        log.extend_from_within(..torn_bytes);

        let mut chunk = Chunk::new(TopicPartition::new("t", 0), FetchId::UNBUFFERED, log.into(), aborted);
        let mut records = crate::records::RunList::default();
        let mut fetch = OffsetAndEpoch { offset: from, epoch: -1 };
        let mut position = fetch;
        let settings = ConsumerSettings::from_values(&ConfigValues::default()).unwrap();
        chunk.advance_to_end(&mut fetch);
        while !chunk.is_done() && position.offset < end {
            chunk.read(&mut position, end, count_max, &settings, &mut Scratch::new()).unwrap().into_iter().for_each(|run| records.push(run));
        }

        let expected = Vec::from_iter(visible.iter().map(|(offset, _)| *offset).filter(|offset| (from..end).contains(offset)));
        prop_assert_eq!((Vec::from_iter(records.finish().unwrap_or_default().iter().map(|record| record.detach().get().offset())), position.offset, fetch.offset), (expected, next.min(end), next));
    }
}
