//! Tries every pair of faults on the decision about a replica, in every situation of its partition, without a cluster.

use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::records::crc32c;
use klamm_protocol::time::WallMs;
use klamm_replication::follower::FirstCopy;
use klamm_replication::replica::{
    Candidacy, Cause, DecodeError, Files, Found, Health, JournalState, Leader, LostEnd, Membership, Replica,
    ReplicaRecord, Resignation, Standing, StartOrigin, Step, on_open,
};
use proptest::prelude::*;

const KEY: (TopicId, PartitionIndex) = (TopicId(Uuid(0xabc)), PartitionIndex(3));
const NOW: WallMs = WallMs(1_800_000_000_000);
/// The log ends here before the faults. Its last 20 records are only in the journal, unless it was stopped cleanly.
const END: i64 = 120;
const CHECKPOINT: i64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// A crash, after which the journal restores everything.
    Crash,
    ShortenedLog,
    LostDirectory,
    LostDisk,
    LostJournal,
    /// An earlier round is damaged, and the log has the batches of all later ones.
    HarmlessJournalDamage,
    DamagedRecord,
    /// The first attempt to open the log fails, and the journal is gone by the second.
    LostJournalAndFailedOpen,
}

const FAULTS: [Fault; 8] = [
    Fault::Crash,
    Fault::ShortenedLog,
    Fault::LostDirectory,
    Fault::LostDisk,
    Fault::LostJournal,
    Fault::HarmlessJournalDamage,
    Fault::DamagedRecord,
    Fault::LostJournalAndFailedOpen,
];

fn place(leader: Leader, candidacy: Candidacy) -> Membership {
    let has_other = leader == Leader::Other;
    Membership {
        leader,
        candidacy,
        is_sole: false,
        has_other_in_sync: has_other,
        has_other_candidate: has_other,
        ..Membership::SOLE_LEADER
    }
}

fn unclean_leader() -> Membership {
    Membership { is_recovering: true, ..place(Leader::This, Candidacy::InSync) }
}

/// A model of one replica's disk and of the node that opens it.
#[derive(Clone, Debug)]
struct Node {
    stored: ReplicaRecord,
    end: i64,
    checkpoint: i64,
    was_clean: bool,
    replica: Option<Replica>,
}

impl Node {
    fn new(was_clean: bool) -> Self {
        let checkpoint = if was_clean { END } else { CHECKPOINT };
        Self { stored: ReplicaRecord::default(), end: END, checkpoint, was_clean, replica: None }
    }

    fn open(&mut self, files: Option<Files>, journal: JournalState, membership: Membership) {
        let found = Found {
            files: files.unwrap_or(Files::Log { start: Offset(0), end: Offset(self.end) }),
            journal: if self.was_clean { JournalState::Intact } else { journal },
            flushed_end: Offset(self.checkpoint),
            committed_end: Offset(self.checkpoint),
            was_clean: self.was_clean,
            membership,
            epoch: LeaderEpoch(4),
            is_compacted: false,
            may_have_archive: false,
            now: NOW,
        };
        let (record, standing) = on_open(self.stored, &found);
        self.stored = ReplicaRecord::decode(&record.encode(KEY), KEY).unwrap();
        self.replica = Some(Replica { record, standing, membership, health: Health::SOUND, is_copy: false });
        if files != Some(Files::Unopened) {
            self.checkpoint = self.checkpoint.min(self.end);
            self.was_clean = false;
        }
    }

    /// Suffers a fault while the node is down, and starts.
    fn suffer(&mut self, fault: Fault, membership: Membership) {
        let mut files = None;
        let mut journal = JournalState::Intact;
        match fault {
            Fault::Crash => {}
            Fault::ShortenedLog => self.end = self.checkpoint / 2,
            Fault::LostDirectory => {
                self.end = 0;
                files = Some(Files::Missing);
            }
            Fault::LostDisk => {
                *self = Self { end: 0, checkpoint: 0, ..Self::new(false) };
                files = Some(Files::MissingWithoutTrace);
            }
            Fault::LostJournal => {
                self.end = self.checkpoint;
                journal = JournalState::Damaged;
            }
            Fault::HarmlessJournalDamage => journal = JournalState::DamagedBefore(Offset(self.end)),
            Fault::DamagedRecord => self.stored = ReplicaRecord::worst_case(NOW),
            Fault::LostJournalAndFailedOpen => {
                self.end = self.checkpoint;
                self.open(Some(Files::Unopened), JournalState::Damaged, membership);
            }
        }
        self.open(files, journal, membership);
    }

    fn observe(&mut self, membership: Membership) -> Option<Step> {
        let replica = self.replica.as_mut().unwrap();
        replica.standing = replica.standing.observe(membership);
        replica.membership = membership;
        replica.end_step()
    }
}

/// Returns each history of two faults, with the node after them, and whether it knows that it has lost nothing.
fn histories(membership: Membership) -> impl Iterator<Item = (String, Node, bool)> {
    let pairs = FAULTS.into_iter().flat_map(|first| FAULTS.map(|second| [first, second]));
    pairs.flat_map(move |faults| {
        [false, true].map(|was_clean| {
            let mut node = Node::new(was_clean);
            faults.into_iter().for_each(|fault| node.suffer(fault, membership));

            // A clean stop leaves no journal.
            let is_harmless = |fault, was_clean| match fault {
                Fault::Crash | Fault::HarmlessJournalDamage => true,
                Fault::LostJournal | Fault::LostJournalAndFailedOpen => was_clean,
                _ => false,
            };
            let is_whole = is_harmless(faults[0], was_clean) && is_harmless(faults[1], false);
            (format!("{faults:?}, clean: {was_clean}, {membership:?}"), node, is_whole)
        })
    })
}

#[test]
fn a_replica_that_must_lead_uses_no_offset_again_and_a_whole_one_skips_none() {
    let last_candidate = place(Leader::Nobody, Candidacy::Eligible);
    let outside = place(Leader::Nobody, Candidacy::Outside);
    let sole = Membership { leader: Leader::Nobody, ..Membership::SOLE_LEADER };
    let elections = [
        (last_candidate, place(Leader::This, Candidacy::InSync)),
        (outside, unclean_leader()),
        (outside, Membership { is_sole: true, ..unclean_leader() }),
        (sole, Membership::SOLE_LEADER),
    ];
    for (before, elected) in elections {
        for (history, mut node, is_whole) in histories(before) {
            let step = node.observe(elected);
            assert_eq!(step, (!is_whole).then_some(Step::GiveUp), "{history}");
            let next = node.stored.lost_end.map_or(node.end, |lost| lost.unused_start.0);
            assert!(next >= END, "{history}: offset {next} is used again");

            // A tiered leader confirms its recovery while it still waits for the archive.
            assert_eq!(node.observe(Membership { is_recovering: false, ..elected }), step, "{history}");
        }
    }
}

#[test]
fn a_replica_with_a_rival_gives_way_and_heals_however_soon_it_leads() {
    let following = place(Leader::Other, Candidacy::InSync);
    let leading = Membership { leader: Leader::This, ..following };
    for candidacy in [Candidacy::InSync, Candidacy::Eligible] {
        for leader in [Leader::Nobody, Leader::Other] {
            let start = Membership { has_other_candidate: true, ..place(leader, candidacy) };
            for (history, mut node, is_whole) in histories(start) {
                assert_eq!(node.observe(start), (!is_whole).then_some(Step::GiveWay), "{history}");
                assert_eq!(node.observe(place(leader, Candidacy::Outside)), None, "{history}");

                let healed = (!is_whole).then_some(Step::Heal);
                assert_eq!(node.clone().observe(following), healed, "{history}");
                assert_eq!(node.clone().observe(leading), healed, "{history}: the metadata skips a state");

                // It crashes as soon as it has joined the ISR, and returns as the only candidate.
                node.end = END + 1;
                node.suffer(Fault::Crash, place(Leader::Nobody, Candidacy::Eligible));
                assert_eq!(node.observe(place(Leader::This, Candidacy::InSync)), healed, "{history}");
            }
        }
    }
}

#[test]
fn a_leader_that_finds_a_loss_gives_way_to_an_in_sync_replica() {
    let leading = Membership { leader: Leader::This, ..place(Leader::Other, Candidacy::InSync) };
    for (history, mut node, is_whole) in histories(leading) {
        assert_eq!(node.observe(leading), (!is_whole).then_some(Step::GiveWay), "{history}");
        let alone = Membership { has_other_in_sync: false, ..leading };
        assert_eq!(node.observe(alone), (!is_whole).then_some(Step::GiveUp), "{history}");
    }
}

#[test]
fn a_replica_that_was_elected_uncleanly_in_the_middle_of_its_copy_has_not_rejoined() {
    let mut node = Node::new(false);
    node.suffer(Fault::LostDisk, place(Leader::Other, Candidacy::Outside));
    node.end += 1;
    node.suffer(Fault::Crash, unclean_leader());
    assert_eq!(node.observe(unclean_leader()), Some(Step::GiveUp));
}

#[test]
fn a_stale_replica_inherits_a_loss_only_from_one_that_is_known_to_have_it() {
    for (was_lost, is_lost, is_marked) in (0..8).map(|bits| (bits & 1 != 0, bits & 2 != 0, bits & 4 != 0)) {
        let before = Membership { has_lost_replica: was_lost, ..place(Leader::Nobody, Candidacy::Outside) };
        let elected = Membership { has_lost_replica: is_lost, ..unclean_leader() };
        let mut node = Node::new(true);
        node.suffer(Fault::Crash, before);
        let stale = Replica { standing: Standing::Rejoined, ..node.replica.unwrap() };

        let elect = |elected| stale.on_election(elected, is_marked, (LeaderEpoch(5), Offset(END)), NOW);
        let step = elect(elected).and_then(|(record, standing)| {
            Replica { record, standing, membership: elected, ..stale }.end_step()
        });
        assert_eq!(step, (was_lost || is_lost || is_marked).then_some(Step::GiveUp));
        assert_eq!(elect(Membership { is_recovering: false, ..elected }), None);
    }
}

#[test]
fn a_log_that_grew_while_it_led_has_not_rejoined() {
    let mut node = Node::new(false);
    node.suffer(Fault::LostJournal, Membership::SOLE_LEADER);
    node.stored.lost_end.as_mut().unwrap().is_given_up = true;
    node.end += 1;
    node.suffer(Fault::Crash, Membership::SOLE_LEADER);
    assert_eq!(node.observe(Membership::SOLE_LEADER), Some(Step::GiveUp));
}

#[test]
fn a_missing_log_is_a_loss_only_if_it_has_existed_or_must_replace_all_others() {
    let steps = [
        place(Leader::This, Candidacy::InSync),
        place(Leader::Nobody, Candidacy::LastKnown),
        place(Leader::Other, Candidacy::Outside),
        place(Leader::Nobody, Candidacy::Outside),
    ]
    .map(|membership| {
        let mut node = Node { end: 0, checkpoint: 0, ..Node::new(false) };
        node.open(Some(Files::Missing), JournalState::Damaged, membership);
        node.observe(unclean_leader())
    });
    assert_eq!(steps, [None, None, None, Some(Step::GiveUp)]);
}

#[test]
fn a_mirrors_copy_skips_nothing() {
    let mut node = Node::new(true);
    node.suffer(Fault::ShortenedLog, Membership::SOLE_LEADER);
    assert_eq!(Replica { is_copy: true, ..node.replica.unwrap() }.end_step(), Some(Step::Forget));
}

#[test]
fn a_replica_that_cannot_serve_resigns_only_in_favour_of_another() {
    let full = Step::Resign(Resignation::Full);
    let unopened = Step::Resign(Resignation::Unopened);
    let cases: [(Health, &[Step]); 6] = [
        (Health::SOUND, &[]),
        (Health::Open { is_full: true, is_damaged: true }, &[full, Step::Repair]),
        (Health::Offline { is_location_known: true }, &[]),
        (Health::Offline { is_location_known: false }, &[unopened]),
        (Health::Unopened { is_damaged: false }, &[unopened]),
        (Health::Unopened { is_damaged: true }, &[unopened, Step::Repair]),
    ];
    for (health, expected) in cases {
        let steps = |membership| {
            let record = ReplicaRecord::default();
            Vec::from_iter(
                Replica { record, standing: Standing::Unproven, membership, health, is_copy: false }
                    .next_steps(),
            )
        };
        assert_eq!(steps(place(Leader::Other, Candidacy::InSync)), expected);
        assert!(!steps(Membership::SOLE_LEADER).iter().any(|step| matches!(step, Step::Resign(_))));
    }
}

fn any_record() -> impl Strategy<Value = ReplicaRecord> {
    let cause = prop::sample::select(&[Cause::Files, Cause::Journal, Cause::Record, Cause::Election][..]);
    let lost_end =
        (cause, any::<(i32, [i64; 4], bool)>()).prop_map(|(cause, (epoch, offsets, is_given_up))| {
            let [kept_end, committed_end, flushed_end, unused_start] = offsets.map(Offset);
            LostEnd {
                cause,
                epoch: LeaderEpoch(epoch),
                kept_end,
                committed_end,
                flushed_end,
                unused_start,
                is_given_up,
            }
        });
    let others = any::<(Option<i64>, Option<(bool, i64)>, Option<(i32, i64)>, i64)>();
    (prop::option::of(lost_end), others).prop_map(
        |(lost_end, (aborts_before, start, copy, tombstone_end))| ReplicaRecord {
            lost_end,
            aborts_before: aborts_before.map(WallMs),
            start: match start {
                None => StartOrigin::Shared,
                Some((true, start)) => StartOrigin::Own(Offset(start)),
                Some((false, start)) => StartOrigin::Recreated(Offset(start)),
            },
            first_copy: copy
                .map(|(epoch, end)| FirstCopy { leader_epoch: LeaderEpoch(epoch), end: Offset(end) }),
            tombstone_end: Offset(tombstone_end),
        },
    )
}

fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_be_bytes());
    bytes
}

proptest! {
    #[test]
    fn a_record_is_read_whole_or_counts_as_damaged(record in any_record(), position: prop::sample::Index, mask in 1..=255_u8) {
        let mut bytes = record.encode(KEY);
        prop_assert_eq!(ReplicaRecord::decode(&bytes, KEY), Ok(record));
        prop_assert_eq!(ReplicaRecord::decode(&bytes, (TopicId(Uuid(1)), KEY.1)), Err(DecodeError::Damaged));

        let position = position.index(bytes.len());
        prop_assert_eq!(ReplicaRecord::decode(&bytes[..position], KEY), Err(DecodeError::Damaged));
        bytes[position] ^= mask;
        prop_assert_eq!(ReplicaRecord::decode(&bytes, KEY), Err(DecodeError::Damaged));

        // Whatever passes the checksum is either refused or understood exactly.
        let bytes = with_checksum(bytes);
        prop_assert!(ReplicaRecord::decode(&bytes, KEY).ok().is_none_or(|decoded| decoded.encode(KEY) == bytes));
    }
}

#[test]
fn version_1_keeps_its_bytes_and_a_later_one_is_not_damage() {
    let record =
        ReplicaRecord { start: StartOrigin::Own(Offset(7)), tombstone_end: Offset(9), ..Default::default() };
    let mut bytes = vec![0; 105];
    bytes[4..8].copy_from_slice(b"KRR1");
    for (position, byte) in [(22, 0x0a), (23, 0xbc), (27, 3), (75, 1), (83, 7), (104, 9)] {
        bytes[position] = byte;
    }
    assert_eq!(record.encode(KEY), with_checksum(bytes.clone()));

    bytes[7] = b'2';
    assert_eq!(ReplicaRecord::decode(&with_checksum(bytes), KEY), Err(DecodeError::LaterVersion));
}
