//! Tests the assignors against Java's results and their own guarantees, and tests chunks against a simple
//! model of a log.

use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::messages::fetch::AbortedTransaction;
use klamm_protocol::records::{BatchBuilder, Codec, Scratch};
use proptest::prelude::*;

use super::assignor::{Applicant, Assignor, Counts};
use super::chunk::{Chunk, Mark};
use super::{Settings, embedded};
use crate::config::Values;
use crate::partition::{Partitions, TopicPartition, of_topic};

fn partitions(text: &str) -> Partitions {
    text.split_terminator(',').map(|it| TopicPartition::new(&it[..1], it[1..].parse().unwrap())).collect()
}

fn applicant(index: usize, topics: &str, claims: &str, generation: i32) -> Applicant {
    Applicant {
        member_id: format!("m{index}"),
        instance_id: None,
        topics: topics.chars().map(|it| it.to_string().into()).collect(),
        claims: partitions(claims),
        generation,
    }
}

fn counts(digits: &str) -> Counts {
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
        let members = words[2..].iter().enumerate().map(|(index, it)| Applicant {
            instance_id: Some(it[1].to_owned()).filter(|id| !id.is_empty()),
            ..applicant(index, it[0], it[2], 1)
        });
        let mut members: Vec<_> = members.collect();
        let ours = Assignor::named(words[0][0]).unwrap().assign(&mut members, &counts(words[1][0]));
        let javas: Vec<_> = members
            .iter()
            .map(|it| partitions(words[2 + it.member_id[1..].parse::<usize>().unwrap()][3]))
            .collect();
        // In Java, the order of a hash map decides which of several equal members keeps an extra partition,
        // so compare only the sizes and the stickiness.
        let shape = |shares: &[Partitions]| {
            let mut sizes: Vec<_> = shares.iter().map(Partitions::len).collect();
            sizes.sort_unstable();
            (sizes, shares.iter().zip(&members).map(|(share, it)| (share & &it.claims).len()).sum::<usize>())
        };
        assert!(
            ours == javas || members.iter().any(|it| !it.claims.is_empty()) && shape(&ours) == shape(&javas),
            "{line}: {ours:?}"
        );
    }
}

#[test]
fn stale_and_conflicting_claims_are_ignored() {
    let assign = |generation| {
        Assignor::CooperativeSticky
            .assign(&mut [applicant(0, "a", "a0", 4), applicant(1, "a", "a0", generation)], &counts("1"))
    };
    assert_eq!([assign(5), assign(4)], [["", "a0"].map(partitions), ["", ""].map(partitions)]);
}

#[test]
fn eager_members_claim_their_last_assignment_and_cooperative_members_what_they_own() {
    for (assignor, claims) in [(Assignor::Sticky, "a0,b1"), (Assignor::CooperativeSticky, "a0")] {
        let bytes =
            embedded::encode_subscription(assignor, &applicant(0, "ab", "a0,b1", 7), &partitions("a0"), None);
        let of_a_later_version = [&[0, 9], &bytes[2..], &[1, 2, 3]].concat();
        let read = embedded::decode_subscription(assignor, of_a_later_version.into());
        assert_eq!((read.topics.len(), read.claims, read.generation), (2, partitions(claims), 7));
    }
}

proptest! {
    #[test]
    fn each_partition_goes_to_one_subscriber_and_cooperative_rounds_never_take_owned_ones(
        assignor in prop::sample::select(&Assignor::ALL[..]),
        rounds in prop::collection::vec((prop::collection::vec("a?b?c?", 1..6), "[0-9]{3}"), 1..4),
    ) {
        let mut shares = Vec::<Partitions>::new();
        for (subscriptions, digits) in rounds {
            let mut members: Vec<_> = subscriptions.iter().enumerate().map(|(index, topics)| applicant(index, topics, "", 1)).collect();
            for _ in 0..4 {
                members.iter_mut().zip(&shares).for_each(|(it, share)| it.claims = share.clone());
                shares = assignor.assign(&mut members, &counts(&digits));
                let takes_anothers = |index: usize| members.iter().enumerate().any(|(other, it)| other != index && !it.claims.is_disjoint(&shares[index]));
                prop_assert!(assignor != Assignor::CooperativeSticky || !(0..members.len()).any(takes_anothers));
            }
            for at in counts(&digits).iter().flat_map(|(topic, count)| of_topic(topic, 0..*count)) {
                let takers: Vec<_> = shares.iter().zip(&members).filter(|(_, it)| it.topics.contains(&at.topic)).map(|it| it.0).collect();
                let owners: Vec<_> = shares.iter().filter(|share| share.contains(&at)).collect();
                prop_assert!(owners.len() == takers.len().min(1) && owners.iter().all(|owner| takers.contains(owner)));
                prop_assert!(!assignor.name().ends_with("sticky") || takers.iter().all(|taker| taker.len() + 1 >= owners[0].len()));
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
        let mut begun = [None; 3];
        for (producer, kept, is_commit, codec) in batches {
            let mut builder = BatchBuilder::new().base_offset(Offset(next)).last_offset_delta(3).codec(codec);
            builder = if producer > 0 { builder.producer(ProducerId(producer), ProducerEpoch(0), 0).transactional() } else { builder };
            for delta in (0..4).filter(|delta| kept[*delta as usize]) {
                builder.push_at(delta, 0, None, None, &[]);
                visible.push((next + i64::from(delta), producer));
            }
            log.extend(builder.build());
            let first_offset = *begun[producer as usize].get_or_insert(next);
            next += 4;
            if let Some(is_commit) = is_commit.filter(|_| producer > 0) {
                log.extend(BatchBuilder::end_transaction_marker(is_commit, 0, ProducerId(producer), ProducerEpoch(0), 0).base_offset(Offset(next)).build());
                next += 1;
                begun[producer as usize] = None;
                aborted.extend((!is_commit).then_some(AbortedTransaction { producer_id: producer, first_offset }));
                visible.retain(|it| is_commit || it.1 != producer || it.0 < first_offset);
            }
        }
        log.extend_from_within(..torn_bytes);
        let mut chunk = Chunk::new(TopicPartition::new("t", 0), (1, 1), log.into(), aborted);
        let mut records = crate::records::RunList::default();
        let mut fetch = Mark { offset: from, epoch: -1 };
        let mut mark = fetch;
        let settings = Settings::of(&Values::default()).unwrap();
        chunk.skim(&mut fetch);
        while !chunk.is_done() && mark.offset < end {
            chunk.read(&mut mark, end, count_max, &settings, &mut Scratch::new()).unwrap().into_iter().for_each(|run| records.push(run));
        }
        let expected = Vec::from_iter(visible.iter().map(|it| it.0).filter(|offset| (from..end).contains(offset)));
        prop_assert_eq!((Vec::from_iter(records.finish().unwrap_or_default().iter().map(|it| it.detach().get().offset())), mark.offset, fetch.offset), (expected, next.min(end), next));
    }
}
