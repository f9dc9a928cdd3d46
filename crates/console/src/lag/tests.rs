//! Simulates one group in one partition in ten-second rounds, and compares its status with the result of
//! Burrow's own rules.

use klamm_client::TopicPartition;
use proptest::prelude::*;

use super::cluster::{ClusterLag, Placement};
use super::end_offsets::EndOffsets;
use super::pair::{CommitSample, Owner, Probe, Status};
use crate::settings::ConsoleSettings;

const START_TIME: i64 = 1 << 40;

/// The true state of a partition and a group, and a monitor that observes it.
struct Simulation {
    lag: ClusterLag,
    now: i64,
    /// The append time of each offset. `None` is a transaction marker or a record that compaction removed.
    log: Vec<Option<i64>>,
    start: i64,
    offset: i64,
    topic_id: u8,
    has_member: bool,
    has_committed: bool,
    subscribed: &'static str,
    is_stable: bool,
    may_read: bool,
    /// The input for Burrow's rules.
    commits: Vec<CommitSample>,
    ends: Vec<i64>,
}

impl Simulation {
    fn new() -> Self {
        let lag = ClusterLag {
            timing: ConsoleSettings::from_properties(&Default::default()).unwrap().timing,
            ..Default::default()
        };
        let mut this = Self {
            lag,
            now: START_TIME,
            log: vec![],
            start: 0,
            offset: 0,
            topic_id: 0,
            has_member: true,
            has_committed: true,
            subscribed: "t",
            is_stable: true,
            may_read: true,
            commits: vec![],
            ends: vec![],
        };
        this.round(0, Some(0));
        this
    }

    /// Runs one round, in which `records` records are appended. If `read` is set, the group reads that many
    /// records and commits.
    fn round(&mut self, records: i64, read: Option<i64>) -> Status {
        self.log.extend((0..records).map(|index| Some(self.now + 1 + index % 9_999)));
        self.now += 10_000;
        let at = TopicPartition::new("t", 0);
        let now = self.now;
        let end = self.log.len() as i64;
        self.offset = read.map_or(self.offset, |read| (self.offset + read).clamp(0, end));
        self.commits.extend(read.map(|_| CommitSample {
            offset: self.offset,
            time: now,
            lag: end - self.offset,
        }));
        self.ends.push(end);

        self.lag.handle_topics(
            [("t".to_owned(), self.topic_id.to_string(), vec![Placement::default()])].into_iter(),
        );
        self.lag.end_offsets_mut(&at).unwrap().observe(now, end, Some(0));
        self.lag.end_offsets_mut(&at).unwrap().start = Some(self.start);
        self.lag.groups.entry("g".to_owned()).or_default().seen_at = now;
        if self.has_committed {
            self.lag.handle_offset(now, "g", &at, self.offset, read.is_some() && self.may_read);
        } else {
            self.lag.handle_assignment(now, "g", &at);
        }

        let owner = Owner { client_id: "app".to_owned(), host: "/10.0.0.7".to_owned(), ..Owner::default() };
        self.lag.groups.get_mut("g").unwrap().handle_members(
            Vec::from_iter(
                self.has_member.then_some((owner, [TopicPartition::new(self.subscribed, 0)].into())),
            ),
            self.is_stable,
        );

        let probe = |sim: &Self, offset| {
            if sim.may_read {
                sim.first_time(offset).map_or(Probe::NothingBefore(end), Probe::Time)
            } else {
                Probe::Refused
            }
        };
        let probes = self
            .lag
            .select_probes(now)
            .into_iter()
            .map(|target| (target.clone(), probe(self, target.1)))
            .collect();
        self.lag.evaluate(now, &probes, self.may_read);
        self.lag.groups["g"].worst().unwrap().1.status()
    }

    fn first_time(&self, offset: i64) -> Option<i64> {
        self.log.iter().skip(offset as usize).find_map(|time| *time)
    }

    /// Runs the steps, each of which is a number of identical rounds. Returns each status with the number of
    /// rounds that it lasted, first for our rules and then for Burrow's.
    fn play(&mut self, steps: &[(usize, i64, Option<i64>)]) -> [String; 2] {
        let rounds = steps.iter().flat_map(|step| vec![step; step.0]);
        let (ours, burrows): (Vec<_>, Vec<_>) =
            rounds.map(|(_, records, read)| (self.round(*records, *read), self.burrow())).unzip();
        [ours, burrows].map(|all| {
            all.chunk_by(Status::eq)
                .map(|run| format!("{:?} {}", run[0], run.len()))
                .collect::<Vec<_>>()
                .join(", ")
        })
    }

    fn describe(&self) -> String {
        self.lag.groups["g"].describe()
    }

    /// Applies Burrow's documented rules to the last ten commits and end offsets.
    fn burrow(&self) -> Status {
        let window = &self.commits[self.commits.len().saturating_sub(10)..];
        let first = window[0];
        let last = window[window.len() - 1];
        let was_at_an_end = self.ends.iter().rev().take(10).any(|end| *end <= last.offset);
        match () {
            () if last.offset >= self.log.len() as i64 => Status::Ok,
            () if self.now - last.time > last.time - first.time && !was_at_an_end => Status::Stop,
            () if window.iter().any(|slot| slot.offset > last.offset) => Status::Rewind,
            () if window.iter().any(|slot| slot.lag == 0) => Status::Ok,
            () if window.iter().all(|slot| slot.offset == last.offset) => Status::Stall,
            () if window.is_sorted_by_key(|slot| slot.lag) => Status::Warn,
            () => Status::Ok,
        }
    }
}

const ALL: Option<i64> = Some(1 << 30);

#[test]
fn an_unsubscribed_topic_is_ok_while_the_group_has_members() {
    let mut sim = Simulation::new();
    sim.subscribed = "other";
    assert_eq!(sim.play(&[(30, 5, None)])[0], "Ok 30");
    sim.is_stable = false;
    assert_eq!(sim.round(5, None), Status::Ok, "a rebalance does not change the status");
    sim.has_member = false;
    assert_eq!(sim.round(5, None), Status::Stop);
}

#[test]
fn a_topic_that_lost_its_only_consumer_counts_as_subscribed_until_all_members_are_replaced() {
    let mut sim = Simulation::new();
    sim.play(&[(3, 5, ALL)]);
    let group = sim.lag.groups.get_mut("g").unwrap();
    let mut is_unsubscribed = |members: &[(&str, &str)]| {
        let owner = |id: &str| Owner { member_id: id.to_owned(), ..Owner::default() };
        let owners = members.iter().map(|(id, topic)| (owner(id), [TopicPartition::new(topic, 0)].into()));
        group.handle_members(owners.collect(), true);
        group.pairs.values().all(|pair| pair.is_unsubscribed)
    };
    assert!(!is_unsubscribed(&[("a", "t"), ("b", "other")]));
    assert!(!is_unsubscribed(&[("b", "other")]));
    assert!(is_unsubscribed(&[("c", "other")]));
    assert!(!is_unsubscribed(&[("c", "other"), ("d", "t")]));
    assert!(is_unsubscribed(&[("c", "other"), ("d", "third")]));
    assert!(is_unsubscribed(&[("c", "other")]));
}

#[test]
fn a_stuck_consumer_is_reported_after_ninety_seconds() {
    let mut sim = Simulation::new();
    assert_eq!(sim.play(&[(20, 100, ALL), (84, 100, None)])[0], "Ok 29, Stop 75");
    assert_eq!(
        sim.describe(),
        "t-0: no commit for 13 min while 8,400 records are waiting, the oldest for 13 min; the \
         partition is assigned to app at 10.0.0.7"
    );
    assert_eq!(
        sim.play(&[(20, 100, Some(900)), (12, 100, Some(0)), (1, 0, Some(-5)), (1, 0, Some(5))])[0],
        "Ok 29, Stall 3, Rewind 1, Ok 1"
    );
    let mut by_api = Simulation { may_read: false, ..Simulation::new() };
    assert_eq!(by_api.play(&[(12, 100, None)])[0], "Ok 9, Stall 3");
}

#[test]
fn a_quiet_topic_is_ok_but_a_stuck_consumer_on_it_is_reported() {
    let mut sim = Simulation::new();
    assert_eq!(sim.play(&[(300, 0, None), (1, 1, None), (1, 0, ALL)].repeat(10))[0], "Ok 3020");
    assert_eq!(sim.play(&[(300, 0, None), (1, 1, None), (99, 0, None)]), ["Ok 309, Stop 91", "Ok 400"]);
}

#[test]
fn a_single_commit_is_not_reported_as_stopped() {
    let mut sim = Simulation::new();
    (sim.lag.groups, sim.commits, sim.ends) = Default::default();
    assert_eq!(sim.play(&[(1, 9, Some(4)), (5, 0, None)]), ["Ok 6", "Stall 1, Stop 5"]);
}

#[test]
fn transaction_markers_and_a_compacted_tail_do_not_count_as_lag() {
    for (gap, may_read) in [(1, true), (500, true), (1, false)] {
        let mut sim = Simulation { may_read, ..Simulation::new() };
        sim.round(5, ALL);
        sim.log.extend(vec![None; gap]);
        assert_eq!(sim.play(&[(50, 0, None)]), ["Ok 50", "Ok 9, Stop 41"]);
        assert_eq!(sim.lag.groups["g"].lag(), Some(i64::from(!may_read)));
        assert_eq!(
            sim.play(&[(2, 1, None), (1, 0, ALL)])[0],
            "Ok 3",
            "the record after the gap has only just arrived"
        );
    }
}

#[test]
fn bursts_and_small_steady_lag_are_ok_but_growing_lag_is_a_warning() {
    let mut sim = Simulation::new();
    assert_eq!(sim.play(&[(1, 145, Some(0)), (19, 900, Some(900))]), ["Ok 20", "Ok 9, Warn 11"]);
    assert_eq!(sim.play(&[(1, 90_000, Some(3_000)), (50, 900, Some(3_000))])[0], "Ok 51");
    assert_eq!(sim.play(&[(30, 900, Some(450))])[0], "Ok 18, Warn 12");
}

#[test]
fn hourly_jobs_and_slow_consumers_are_reported_once_and_then_only_when_late() {
    let mut sim = Simulation::new();
    let mut hour = |rounds| {
        sim.has_member = false;
        let pause = sim.play(&[(rounds, 10, None)]);
        sim.has_member = true;
        sim.play(&[(2, 10, None), (28, 10, Some(140))]);
        pause[0].clone()
    };
    assert_eq!(hour(330), "Ok 9, Stop 321");
    (0..30).for_each(|turn| assert_eq!(hour(330 - turn), format!("Ok {}", 330 - turn)));
    assert!(hour(900).contains("Stop"));
    let slow = [(1, 1, Some(0)), (19, 0, Some(0)), (1, 0, ALL)].repeat(9);
    assert_eq!(Simulation::new().play(&slow)[0], "Ok 9, Stall 11, Ok 169");
}

#[test]
fn records_that_were_deleted_unread_are_a_warning() {
    let mut sim = Simulation::new();
    sim.round(2_000, Some(10));
    sim.start = 1_500;
    assert_eq!(sim.play(&[(1, 0, Some(10))]), ["Warn 1", "Ok 1"]);
    assert!(sim.describe().starts_with("t-0: 1,480 deleted before being read; "));
}

#[test]
fn outages_and_recreated_topics_are_ok_but_a_lasting_offset_beyond_the_end_is_not() {
    let mut sim = Simulation::new();
    sim.play(&[(12, 100, Some(99))]);
    sim.now += 3_600_000;
    assert_eq!(sim.play(&[(4, 0, None), (1, 0, ALL)])[0], "Ok 5");
    sim.topic_id = 1;
    sim.offset = 0;
    sim.log = vec![];
    assert_eq!(sim.play(&[(3, 9, Some(8))])[0], "Ok 3");
    sim.offset = 999;
    assert_eq!((sim.round(0, None), sim.lag.groups["g"].lag()), (Status::Ok, Some(0)));
    assert_eq!(sim.round(0, None), Status::Warn);
    assert!(sim.describe().starts_with("t-0: the committed offset 999 is beyond the end offset"));
}

#[test]
fn end_offsets_from_older_epochs_are_ignored_and_only_a_newer_epoch_lowers_the_end() {
    let mut ends = EndOffsets::default();
    let seen = [(50, 3), (9_000_000, 2), (40, 3), (30, 4)].map(|(end, epoch)| {
        ends.observe(1, end, Some(epoch));
        ends.end().unwrap()
    });
    assert_eq!(seen, [50, 50, 50, 30]);
}

#[test]
fn an_incident_keeps_its_id_across_repeats_restarts_and_notifier_changes() {
    let mut sim = Simulation::new();
    let policy = ConsoleSettings::from_properties(&Default::default()).unwrap().policy;
    let mut sent = Vec::new();

    for round in 1..=500 {
        sim.round(10, ALL.filter(|_| round >= 450));
        let is_notifier = round != 400;
        let notifications = policy.update_incidents(&mut sim.lag, is_notifier);
        sent.extend(notifications.into_iter().map(|notification| (round, notification)));

        // The monitor restarts from its saved state.
        if round == 100 {
            let saved = crate::state::encode(&[("c".to_owned(), sim.lag.clone().into())].into());
            sim.lag = ClusterLag {
                timing: sim.lag.timing,
                ..crate::state::decode(&saved).unwrap().remove("c").unwrap()
            };
            sim.now += 100_000;
        }
    }

    assert_eq!(
        Vec::from_iter(sent.iter().map(|(round, notification)| (*round, notification.is_open))),
        [(11, true), (361, true), (401, true), (451, false)]
    );
    let (_, first) = &sent[0];
    assert!(sent.iter().all(|(_, notification)| notification.id == first.id));
}

/// Returns the round and the state of each notification from a node that is the notifier in the given rounds.
/// The group's incident opens in round 11 and closes in round 21.
fn notifications_of(is_notifier: impl Fn(i32) -> bool) -> Vec<(i32, &'static str)> {
    let mut sim = Simulation::new();
    let policy = ConsoleSettings::from_properties(&Default::default()).unwrap().policy;
    let mut sent = Vec::new();
    for round in 1..=50 {
        sim.round(10, ALL.filter(|_| round >= 20));
        for notification in policy.update_incidents(&mut sim.lag, is_notifier(round)) {
            sent.push((round, if notification.is_open { "open" } else { "closed" }));
        }
    }
    sent
}

#[test]
fn a_former_notifier_closes_the_incidents_that_it_reported() {
    assert_eq!(notifications_of(|round| round < 15), [(11, "open"), (21, "closed")]);
    assert_eq!(notifications_of(|round| round != 21), [(11, "open"), (21, "closed")]);
    assert_eq!(notifications_of(|round| round < 11), []);
}

#[test]
fn a_former_notifier_does_not_close_an_incident_while_the_group_is_far_behind() {
    let mut sim = Simulation::new();
    let policy = ConsoleSettings::from_properties(&Default::default()).unwrap().policy;
    let mut sent = Vec::new();
    for round in 1..=40 {
        let read = match round {
            ..20 => None,
            20..30 => Some(11),
            _ => ALL,
        };
        assert_eq!(sim.round(10, read) == Status::Ok, !(10..20).contains(&round));
        sent.extend(
            policy.update_incidents(&mut sim.lag, round < 15).into_iter().map(|event| (round, event.is_open)),
        );
    }
    assert_eq!(sent, [(11, true), (30, false)]);
}

#[test]
fn a_new_notifier_reports_the_closures_of_the_last_two_minutes() {
    for takeover in 21..=33 {
        assert_eq!(notifications_of(|round| round >= takeover), [(takeover, "closed")]);
    }
    assert_eq!(notifications_of(|round| round >= 34), []);
}

#[test]
fn a_new_notifier_does_not_close_the_alert_of_a_group_that_is_unhealthy_again() {
    let mut sim = Simulation::new();
    let policy = ConsoleSettings::from_properties(&Default::default()).unwrap().policy;
    let mut sent = Vec::new();
    for (round, is_unhealthy) in [true, true, false, false, true, true, true].into_iter().enumerate() {
        sim.round(10, ALL);
        sim.lag.groups.get_mut("g").unwrap().is_stranded = is_unhealthy;
        sent.extend(policy.update_incidents(&mut sim.lag, round == 6).into_iter().map(|event| event.is_open));
    }
    assert_eq!(sent, [true]);
}

proptest! {
    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn lag_in_seconds_is_accurate_and_every_difference_from_burrow_is_intended(
        steps in prop::collection::vec((1..25, prop::sample::select(&[0, 0, 1, 10, 1_000][..]), prop::option::of(prop::sample::select(&[0, 0, 5, 10, 9_999, -3][..]))), 1..12),
    ) {
        let mut sim = Simulation::new();
        let mut moved_at = 0;
        let mut waits = vec![0];

        for (records, read) in steps.into_iter().flat_map(|(rounds, records, read)| vec![(records, read); rounds as usize]) {
            let before = sim.offset;
            let ours = sim.round(records, read);
            let burrows = sim.burrow();
            let now = sim.now;
            let age_of = |offset| now - sim.first_time(offset).unwrap_or(now);
            if sim.offset != before {
                waits.push(age_of(before).min(now - std::mem::replace(&mut moved_at, now)));
            }

            let age = age_of(sim.offset);
            let reported = sim.lag.groups["g"].age_ms().unwrap();
            prop_assert!((age - reported).abs() <= 10_000.max(age / 20), "reported an age of {reported} instead of {age}");

            // The margins allow for the resolution of the measurement.
            let bound = 90_000.max(2 * waits.iter().rev().take(10).max().unwrap());
            let stuck_ms = age.min(now - moved_at);
            let may_be_early = |ms| ms < bound + 30_000;
            let may_be_late = |ms| ms >= 80_000.max(bound - 30_000);
            let is_intended = match (ours, burrows) {
                _ if ours == burrows => true,
                // Records have waited longer than ever before, regardless of what is in Burrow's window.
                (Status::Stop | Status::Stall, _) => may_be_late(stuck_ms),
                // Records have not waited long, or the group has rewound and is still committing.
                (_, Status::Stop | Status::Stall) => may_be_early(stuck_ms) || ours == Status::Rewind,
                (Status::Ok, Status::Warn) => may_be_early(age),
                _ => false,
            };
            prop_assert!(is_intended && (may_be_early(stuck_ms) || ours > Status::Err), "ours is {ours:?}, Burrow's is {burrows:?}, stuck for {stuck_ms} ms of {bound} ms");
        }
    }
}

#[test]
fn a_consumer_that_is_stuck_before_its_first_commit_is_reported() {
    let mut sim = Simulation::new();
    sim.lag.groups.clear();
    sim.has_committed = false;
    let lag = |sim: &Simulation| sim.lag.groups["g"].lag();

    assert_eq!((sim.round(0, None), lag(&sim)), (Status::Ok, Some(0)), "the log is empty");
    assert_eq!((sim.round(5, None), lag(&sim)), (Status::Ok, None));
    assert_eq!((0..10).map(|_| sim.round(1, None)).last(), Some(Status::Stop));
    assert!(sim.lag.groups["g"].describe().contains("while at least 15 records are waiting"));

    assert_eq!(sim.lag.groups["g"].alerting_lag(), Some(15));
    let pairs_after_leaving = |sim: &Simulation| {
        let mut group = sim.lag.groups["g"].clone();
        group.handle_members(Vec::new(), false);
        group.pairs.len()
    };
    assert_eq!(pairs_after_leaving(&sim), 1);

    // The first commit may be below the end offset that has stood in for it.
    sim.lag.groups.clear();
    assert_eq!((0..20).map(|_| sim.round(0, None)).max(), Some(Status::Ok));
    assert_eq!((pairs_after_leaving(&sim), sim.lag.groups["g"].alerting_lag()), (0, None));
    sim.has_committed = true;
    assert_eq!((sim.round(0, Some(3)), lag(&sim)), (Status::Ok, Some(12)));
}

#[test]
fn a_queue_needs_a_start_offset_only_once_records_have_arrived_for_its_members() {
    let partition = TopicPartition::new("jobs", 1);
    let mut group = super::cluster::Group::default();
    let rounds = [(0, false), (4, false), (4, true), (4, true), (5, true)];
    let is_missing =
        rounds.map(|(end, has_members)| group.handle_unstarted(&[(&partition, Some(end))], has_members));
    assert_eq!(is_missing, [false, false, false, false, true]);
}
