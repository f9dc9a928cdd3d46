//! What a leader knows, rule by rule.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;
use klamm_replication::leader::{Assignment, Leader, ReplicaFetch};

const LAG_MS: u64 = 100;
const MIN_ISR: usize = 2;

fn nodes(ids: &[i32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn assignment(partition_epoch: i32, isr: &[i32]) -> Assignment {
    let leader_epoch = LeaderEpoch(5);
    Assignment { leader_epoch, partition_epoch, replicas: nodes(&[1, 2, 3]), isr: nodes(isr) }
}

/// Node 1 leads from offset 10 on, and knows that 8 records are committed.
fn leader(isr: &[i32]) -> Leader {
    Leader::new(NodeId(1), assignment(0, isr), Offset(10), Offset(8), MonoMs(0))
}

fn fetched(leader: &mut Leader, now: u64, node: i32, offset: i64, end: i64) -> bool {
    let fetch = ReplicaFetch {
        node: NodeId(node),
        broker_epoch: BrokerEpoch(70),
        offset: Offset(offset),
        log_start: Offset(0),
        may_join: true,
    };
    leader.fetched(MonoMs(now), fetch, Offset(end))
}

fn advance(leader: &mut Leader, now: u64, end: i64) -> Option<i64> {
    leader.advance(MonoMs(now), Offset(end), Offset(end), MIN_ISR, LAG_MS).map(|to| to.0)
}

/// The members that the controller is asked for.
fn asked(leader: &mut Leader, now: u64, may_shrink: bool) -> Option<Vec<i32>> {
    let change = leader.isr_change(MonoMs(now), LAG_MS, may_shrink)?;
    Some(change.isr.iter().map(|(node, _)| node.0).collect())
}

#[test]
fn r1_nothing_is_committed_before_every_member_has_fetched_in_this_epoch() {
    let mut leader = leader(&[1, 2, 3]);
    assert_eq!(advance(&mut leader, 0, 12), None);
    fetched(&mut leader, 1, 2, 12, 12);
    assert_eq!(advance(&mut leader, 1, 12), None);
    fetched(&mut leader, 1, 3, 11, 12);
    assert_eq!(advance(&mut leader, 1, 12), Some(11));
    assert!(leader.is_watermark_current());
}

#[test]
fn r2_who_is_about_to_join_is_waited_for_and_who_may_not_is_not() {
    let mut leader = leader(&[1, 2]);
    fetched(&mut leader, 1, 2, 20, 20);
    fetched(&mut leader, 1, 3, 20, 20);
    assert_eq!(advance(&mut leader, 1, 20), Some(20));
    fetched(&mut leader, 2, 2, 30, 30);
    // Caught up a moment ago, and no member yet.
    assert_eq!(advance(&mut leader, 2, 30), None);
    leader.set_may_join(NodeId(3), |epoch| epoch != Some(BrokerEpoch(70)));
    assert_eq!(advance(&mut leader, 2, 30), Some(30));
}

#[test]
fn r2_it_stands_still_while_too_few_are_in_sync() {
    let mut leader = leader(&[1]);
    assert!(!leader.has_enough_in_sync(MIN_ISR));
    assert_eq!(advance(&mut leader, 0, 20), None);
    assert!(leader.has_enough_in_sync(1));
    // A partition cannot need more replicas than it has.
    assert!(self::leader(&[1, 2, 3]).has_enough_in_sync(5));
}

#[test]
fn r3_what_an_earlier_leader_told_may_be_more() {
    let mut leader = leader(&[1, 2]);
    assert!(!leader.is_watermark_current());
    fetched(&mut leader, 1, 2, 9, 10);
    assert_eq!(advance(&mut leader, 1, 10), Some(9));
    assert!(!leader.is_watermark_current());
    fetched(&mut leader, 1, 2, 10, 10);
    assert_eq!(advance(&mut leader, 1, 10), Some(10));
    assert!(leader.is_watermark_current());
    fetched(&mut leader, 2, 2, 9, 10);
    assert_eq!(advance(&mut leader, 2, 10), None, "it never falls");
}

#[test]
fn r4_a_follower_joins_once_it_has_all_that_counts() {
    let mut leader = leader(&[1, 2]);
    fetched(&mut leader, 1, 2, 20, 20);
    advance(&mut leader, 1, 20);
    assert_eq!(asked(&mut leader, 1, false), None, "it has never fetched");
    fetched(&mut leader, 1, 3, 19, 20);
    assert_eq!(asked(&mut leader, 1, false), None, "below the watermark");
    fetched(&mut leader, 2, 3, 20, 20);
    leader.set_may_join(NodeId(3), |_| false);
    assert_eq!(asked(&mut leader, 2, false), None, "fenced");
    leader.set_may_join(NodeId(3), |_| true);
    assert!(leader.is_change_due());
    assert_eq!(asked(&mut leader, 2, false), Some(vec![1, 2, 3]));
    assert_eq!(asked(&mut leader, 2, false), None, "one at a time");
    assert!(!fetched(&mut leader, 2, 9, 20, 20), "no replica");
}

#[test]
fn r4_not_before_it_has_what_came_before_this_epoch() {
    // The watermark is 8, and an earlier leader may have committed up to 10.
    let mut leader = leader(&[1]);
    fetched(&mut leader, 1, 3, 9, 12);
    assert_eq!(asked(&mut leader, 1, false), None);
    fetched(&mut leader, 1, 3, 10, 12);
    assert_eq!(asked(&mut leader, 1, false), Some(vec![1, 3]));
}

#[test]
fn r5_who_falls_behind_leaves() {
    let mut leader = leader(&[1, 2, 3]);
    fetched(&mut leader, 50, 2, 12, 12);
    fetched(&mut leader, 50, 3, 11, 12);
    assert_eq!(asked(&mut leader, 100, true), None, "it had its time since the leader began");
    // It never has everything, and has what there was when it last asked.
    fetched(&mut leader, 90, 2, 12, 20);
    fetched(&mut leader, 140, 2, 20, 30);
    assert_eq!(asked(&mut leader, 150, false), None, "it is looked at now and then");
    assert_eq!(asked(&mut leader, 150, true), Some(vec![1, 2]));
}

#[test]
fn r10_who_is_asked_for_counts_and_who_is_to_go_counts_until_then() {
    let mut leader = leader(&[1, 2]);
    fetched(&mut leader, 1, 2, 20, 20);
    fetched(&mut leader, 1, 3, 20, 20);
    advance(&mut leader, 1, 20);
    assert_eq!(asked(&mut leader, 1, false), Some(vec![1, 2, 3]));
    leader.set_may_join(NodeId(3), |_| false);
    fetched(&mut leader, 500, 2, 30, 30);
    assert_eq!(advance(&mut leader, 500, 30), None, "node 3 may be a member by now");
    leader.follow(assignment(1, &[1, 2]), MonoMs(500));
    assert_eq!(advance(&mut leader, 500, 30), Some(30));
}

#[test]
fn r11_r12_answers_count_for_what_was_asked() {
    let change = |leader: &mut Leader| leader.isr_change(MonoMs(2), LAG_MS, false).expect("due");
    let joining = || {
        let mut leader = leader(&[1, 2]);
        fetched(&mut leader, 1, 2, 20, 20);
        fetched(&mut leader, 1, 3, 20, 20);
        leader
    };
    let asked = (LeaderEpoch(5), 0);
    // Done.
    let mut leader = joining();
    change(&mut leader);
    let done = Assignment { replicas: Vec::new(), ..assignment(1, &[1, 2, 3]) };
    assert!(!leader.isr_answered(asked, Ok(done), MonoMs(2)));
    assert_eq!(leader.isr(), nodes(&[1, 2, 3]));
    // Refused: back to the committed one, and it may be asked for again.
    let mut leader = joining();
    change(&mut leader);
    assert!(!leader.isr_answered(asked, Err(ErrorCode::IneligibleReplica), MonoMs(2)));
    assert_eq!(change(&mut leader).isr.len(), 3);
    // Only the metadata can help.
    assert!(!leader.isr_answered(asked, Err(ErrorCode::FencedLeaderEpoch), MonoMs(2)));
    assert_eq!(leader.isr_change(MonoMs(2), LAG_MS, false), None);
    // It may pass. Another process that has come in a follower's place is not the one that was in sync.
    let mut leader = joining();
    let first = change(&mut leader);
    assert!(leader.isr_answered(asked, Err(ErrorCode::RequestTimedOut), MonoMs(2)));
    let restarted = ReplicaFetch {
        node: NodeId(3),
        broker_epoch: BrokerEpoch(71),
        offset: Offset(0),
        log_start: Offset(0),
        may_join: true,
    };
    assert!(leader.fetched(MonoMs(2), restarted, Offset(20)));
    assert_eq!(change(&mut leader), first);
    // Late.
    leader.follow(assignment(4, &[1]), MonoMs(3));
    leader.isr_answered(asked, Ok(assignment(1, &[1, 2, 3])), MonoMs(3));
    assert_eq!(leader.isr(), nodes(&[1]));
}

#[test]
fn a_follower_that_left_the_isr_rejoins_only_by_fetching() {
    let mut leader = leader(&[1, 2, 3]);
    fetched(&mut leader, 1, 2, 20, 20);
    fetched(&mut leader, 1, 3, 20, 20);
    advance(&mut leader, 1, 20);
    leader.follow(assignment(1, &[1]), MonoMs(500));
    leader.set_may_join(NodeId(2), |_| true);
    assert_eq!(asked(&mut leader, 500, false), None);
    fetched(&mut leader, 501, 3, 20, 21);
    assert_eq!(asked(&mut leader, 501, false), Some(vec![1, 3]));
}

#[test]
fn a_reopened_leader_still_waits_for_the_replica_that_it_proposed() {
    let mut closed = leader(&[1, 2]);
    fetched(&mut closed, 1, 3, 20, 20);
    assert_eq!(asked(&mut closed, 1, false), Some(vec![1, 2, 3]));
    let mut reopened = leader(&[1, 2]);
    reopened.continue_from(closed, MonoMs(1_000));
    fetched(&mut reopened, 1_000, 2, 30, 30);
    assert_eq!(advance(&mut reopened, 1_000, 30), Some(20));
    assert!(reopened.is_change_due());
}

#[test]
fn a_fetch_that_waited_in_a_socket_does_not_confirm_the_leader() {
    let mut leader = leader(&[1, 2, 3]);
    fetched(&mut leader, 100, 2, 10, 10);
    assert_eq!(leader.followed_at(), None);
    fetched(&mut leader, 60_000, 2, 10, 10);
    assert_eq!(leader.followed_at(), Some(MonoMs(100)));
}

#[test]
fn leadership_is_confirmed_once_every_in_sync_follower_has_fetched_again() {
    let mut leader = leader(&[1, 2, 3]);
    let mut confirmations = Vec::new();
    for (now, follower) in [(100, 2), (600, 2), (700, 3), (1_200, 3)] {
        fetched(&mut leader, now, follower, 10, 10);
        confirmations.push(leader.is_confirmed_since(MonoMs(50), 2));
    }
    assert_eq!(confirmations, [false, false, false, true]);
}
