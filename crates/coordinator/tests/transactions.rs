//! Transcript tests of the transaction coordinator, which show the producers' requests, the records, the
//! responses and the marker requests.

use std::sync::Arc;

use crate::transaction_world::{World, partitions, producer};
use insta::assert_snapshot;
use klamm_coordinator::contract::Coordinator;
use klamm_coordinator::transaction::{
    AbortCut, AddPartitions, EndTxn, InitProducerId, Markers, Partitions, Producer, TransactionCommand,
    TransactionEffect, TransactionRecord, TransactionReply, TransactionResult,
};
use klamm_protocol::error_code::ErrorCode;

const ID: &str = "id";

fn init(expected: Option<Producer>) -> TransactionCommand {
    TransactionCommand::InitProducerId(InitProducerId {
        transactional_id: ID.into(),
        timeout_ms: 60_000,
        expected,
        new_producer_id: None,
    })
}

fn add(producer: Producer, partitions: Partitions, client_version: i16) -> TransactionCommand {
    let transactional_id = ID.into();
    TransactionCommand::AddPartitions(AddPartitions {
        transactional_id,
        producer,
        partitions,
        client_version,
    })
}

fn end(producer: Producer, ending: TransactionResult, client_version: i16) -> TransactionCommand {
    let transactional_id = ID.into();
    TransactionCommand::EndTxn(EndTxn {
        transactional_id,
        producer,
        ending,
        client_version,
        new_producer_id: None,
    })
}

fn verify(producer: Producer, partitions: Partitions) -> TransactionCommand {
    TransactionCommand::VerifyPartitions { transactional_id: ID.into(), producer, partitions }
}

/// Sends a command and, like the broker's handlers, retries with a new producer ID if one is needed.
fn send(world: &mut World, command: TransactionCommand) -> Option<TransactionReply> {
    let key = world.send(command.clone());
    let reply = world.take_reply(key);
    if reply != Some(TransactionReply::NeedsProducerId) {
        return reply;
    }
    let id = Some(world.allocate_producer_id());
    let command = match command {
        TransactionCommand::InitProducerId(request) => {
            TransactionCommand::InitProducerId(InitProducerId { new_producer_id: id, ..request })
        }
        TransactionCommand::EndTxn(request) => {
            TransactionCommand::EndTxn(EndTxn { new_producer_id: id, ..request })
        }
        other => panic!("{other:?} should not need a producer id"),
    };
    let key = world.send(command);
    world.take_reply(key)
}

/// Performs all effects.
fn perform(world: &mut World) {
    while let Some(effect) = world.effects.pop_front() {
        let command = match effect {
            TransactionEffect::WriteMarkers(id) => {
                let TransactionReply::Markers(Some(markers)) = world.call(TransactionCommand::Markers(id))
                else {
                    continue;
                };
                let Markers { transactional_id, prepared_at, .. } = markers;
                TransactionCommand::MarkersWritten { transactional_id, prepared_at }
            }
            TransactionEffect::FetchProducerId { transactional_id, producer } => {
                let new_producer_id = world.allocate_producer_id();
                TransactionCommand::AbortTimedOut { transactional_id, producer, new_producer_id }
            }
        };
        world.send(command);
    }
}

fn initialized_world(level: i16) -> World {
    let mut world = World::new(level);
    send(&mut world, init(None));
    world.take_transcript();
    world
}

/// Returns a world in which the producer has reached its last epoch.
fn world_at_last_epoch() -> World {
    let mut world = initialized_world(2);
    for epoch in 0..i16::MAX - 1 {
        send(&mut world, init(Some(producer(1000, epoch))));
    }
    world.take_transcript();
    world
}

#[test]
fn two_transactions_at_version_1() {
    let mut world = World::new(2);
    send(&mut world, init(None));
    send(&mut world, add(producer(1000, 0), partitions(&[0]), 0));
    send(&mut world, add(producer(1000, 0), partitions(&[0, 1]), 0));
    // The partition is already in the transaction, so nothing is written.
    send(&mut world, add(producer(1000, 0), partitions(&[1]), 0));
    send(&mut world, verify(producer(1000, 0), partitions(&[1, 2])));
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 0));
    perform(&mut world);
    // The client retries after a lost response. An abort does not count as a retry of the commit.
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 0));
    send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 0));
    send(&mut world, add(producer(1000, 0), partitions(&[2]), 0));
    send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 0));
    perform(&mut world);
    assert_snapshot!(world.take_transcript());
}

#[test]
fn two_transactions_at_version_2() {
    let mut world = World::new(2);
    send(&mut world, init(None));
    send(&mut world, add(producer(1000, 0), partitions(&[0]), 2));
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 2));
    perform(&mut world);
    // The client retries after a lost response. An abort does not count as a retry of the commit.
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 2));
    send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 2));
    send(&mut world, add(producer(1000, 0), partitions(&[0]), 2));
    send(&mut world, add(producer(1000, 1), partitions(&[1]), 2));
    send(&mut world, end(producer(1000, 1), TransactionResult::Abort, 2));
    perform(&mut world);
    // A client that does not know whether anything arrived aborts. There are no markers to write.
    send(&mut world, end(producer(1000, 2), TransactionResult::Abort, 2));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn requests_wait_briefly_while_markers_are_written() {
    let mut world = initialized_world(2);
    send(&mut world, add(producer(1000, 0), partitions(&[0]), 2));
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 2));
    world.take_transcript();
    // The retry and the next transaction wait for the markers. Verification for a late write is rejected
    // immediately.
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 2));
    send(&mut world, add(producer(1000, 1), partitions(&[0]), 2));
    send(&mut world, verify(producer(1000, 1), partitions(&[0])));
    send(&mut world, verify(producer(1000, 0), partitions(&[0])));
    perform(&mut world);
    send(&mut world, end(producer(1000, 1), TransactionResult::Commit, 2));
    send(&mut world, add(producer(1000, 2), partitions(&[0]), 2));
    world.advance(200);
    perform(&mut world);
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_new_producer_aborts_the_open_transaction_first() {
    for level in [1, 2] {
        let mut world = initialized_world(level);
        send(&mut world, add(producer(1000, 0), partitions(&[0]), level));
        send(&mut world, init(None));
        perform(&mut world);
        send(&mut world, add(producer(1000, 0), partitions(&[0]), level));
        send(&mut world, end(producer(1000, 0), TransactionResult::Commit, level));
        assert_snapshot!(format!("fenced_at_level_{level}"), world.take_transcript());
    }
}

#[test]
fn markers_of_one_transaction_do_not_complete_the_next() {
    let mut world = initialized_world(2);
    let prepare = |world: &mut World, partition: i32| {
        send(world, add(producer(1000, 0), partitions(&[partition]), 0));
        send(world, end(producer(1000, 0), TransactionResult::Commit, 0));
        let markers = world.call(TransactionCommand::Markers(ID.into()));
        let TransactionReply::Markers(Some(markers)) = markers else { panic!("{markers:?}") };
        let Markers { transactional_id, prepared_at, .. } = markers;
        TransactionCommand::MarkersWritten { transactional_id, prepared_at }
    };
    let written = prepare(&mut world, 0);
    world.send(written.clone());
    // The response is lost, but the record survives.
    world.crash(0);
    prepare(&mut world, 1);
    world.send(written);
    let remaining = world.call(TransactionCommand::Markers(ID.into()));
    assert!(matches!(remaining, TransactionReply::Markers(Some(_))), "{remaining:?}");
}

#[test]
fn a_next_producer_id_that_cannot_be_stored_is_not_returned() {
    let mut world = World::new(0);
    send(&mut world, init(None));
    for epoch in 0..i16::MAX - 1 {
        send(&mut world, init(Some(producer(1000, epoch))));
    }
    let last = producer(1000, i16::MAX - 1);
    send(&mut world, add(last, partitions(&[0]), 2));
    let expected = Some(TransactionReply::EndTxn(Ok(producer(1000, i16::MAX))));
    assert_eq!(send(&mut world, end(last, TransactionResult::Commit, 2)), expected);
}

/// Kafka 4.3 treats this as a retried EndTxn and gives the fenced producer the epoch of the active one.
#[test]
fn a_fenced_producer_does_not_get_the_epoch_of_a_version_1_producer() {
    let mut world = initialized_world(2);
    send(&mut world, init(None));
    send(&mut world, add(producer(1000, 1), partitions(&[0]), 0));
    send(&mut world, end(producer(1000, 1), TransactionResult::Abort, 0));
    perform(&mut world);
    let fenced = Some(TransactionReply::EndTxn(Err(ErrorCode::ProducerFenced)));
    assert_eq!(send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 2)), fenced);
}

#[test]
fn a_producer_can_reinitialize_after_an_error_and_retry() {
    let mut world = initialized_world(2);
    send(&mut world, init(Some(producer(1000, 0))));
    send(&mut world, init(Some(producer(1000, 0))));
    send(&mut world, init(Some(producer(1000, 2))));
    send(&mut world, init(Some(producer(999, 1))));
    // Another producer starts, which fences the previous one.
    send(&mut world, init(None));
    send(&mut world, init(Some(producer(1000, 1))));
    send(&mut world, init(Some(producer(1000, 0))));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_transaction_that_takes_too_long_is_aborted() {
    for level in [1, 2] {
        let mut world = initialized_world(level);
        send(&mut world, add(producer(1000, 0), partitions(&[0, 1]), level));
        world.advance(60_000);
        world.advance(10_000);
        perform(&mut world);
        send(&mut world, add(producer(1000, 0), partitions(&[0]), level));
        send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 2));
        send(&mut world, init(Some(producer(1000, 0))));
        assert_snapshot!(format!("timed_out_at_level_{level}"), world.take_transcript());
    }
}

#[test]
fn adjusting_the_clock_does_not_affect_timeouts() {
    for clock_ms in [-900_000, 30 * 24 * 3_600_000] {
        let mut world = initialized_world(2);
        send(&mut world, add(producer(1000, 0), partitions(&[0]), 2));
        world.advance(30_000);

        world.clock_ms = clock_ms;
        world.advance(30_000);
        assert!(
            !world.take_transcript().contains("PrepareAbort"),
            "aborted too early with a clock offset of {clock_ms} ms"
        );
        world.advance(10_000);
        assert!(
            world.take_transcript().contains("PrepareAbort"),
            "not aborted in time with a clock offset of {clock_ms} ms"
        );

        // The clock change does not affect the expiry of the transactional ID either.
        perform(&mut world);
        world.advance(6 * 24 * 3_600_000);
        assert!(
            !world.take_transcript().contains("forgotten"),
            "expired too early with a clock offset of {clock_ms} ms"
        );
        world.advance(2 * 24 * 3_600_000);
        assert!(
            world.take_transcript().contains("forgotten"),
            "did not expire with a clock offset of {clock_ms} ms"
        );
    }
}

#[test]
#[ignore = "slow"]
fn epochs_run_out_and_the_producer_id_changes() {
    let mut world = world_at_last_epoch();
    let last = i16::MAX - 1;
    send(&mut world, add(producer(1000, last), partitions(&[0]), 2));
    send(&mut world, end(producer(1000, last), TransactionResult::Commit, 2));
    // The client uses its next producer ID before the markers are written.
    send(&mut world, add(producer(1001, 0), partitions(&[1]), 2));
    perform(&mut world);
    send(&mut world, end(producer(1001, 0), TransactionResult::Commit, 2));
    perform(&mut world);
    assert_snapshot!(world.take_transcript());
}

#[test]
#[ignore = "slow"]
fn the_end_txn_that_exhausts_the_epoch_can_be_retried() {
    let mut world = world_at_last_epoch();
    let last = producer(1000, i16::MAX - 1);
    send(&mut world, add(last, partitions(&[0]), 2));
    send(&mut world, end(last, TransactionResult::Commit, 2));
    perform(&mut world);
    assert_eq!(
        send(&mut world, end(last, TransactionResult::Commit, 2)),
        Some(TransactionReply::EndTxn(Ok(producer(1001, 0))))
    );
    let rejected = Some(TransactionReply::EndTxn(Err(ErrorCode::InvalidTxnState)));
    assert_eq!(send(&mut world, end(last, TransactionResult::Abort, 2)), rejected);
    let ready = |producer| Some(TransactionReply::InitProducerId(Ok(producer)));
    assert_eq!(send(&mut world, init(Some(last))), ready(producer(1001, 0)));
}

#[test]
#[ignore = "slow"]
fn an_init_or_timeout_at_the_last_epoch_allocates_a_new_producer_id() {
    let last = producer(1000, i16::MAX - 1);
    let mut world = world_at_last_epoch();
    assert_eq!(send(&mut world, init(None)), Some(TransactionReply::InitProducerId(Ok(producer(1001, 0)))));
    let fenced = Some(TransactionReply::InitProducerId(Err(ErrorCode::ProducerFenced)));
    assert_eq!(send(&mut world, init(Some(last))), fenced);

    let mut world = world_at_last_epoch();
    send(&mut world, add(last, partitions(&[0]), 2));
    world.take_transcript();
    world.advance(70_001);
    perform(&mut world);
    send(&mut world, init(None));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn after_a_crash_the_coordinator_resumes_from_its_log() {
    let mut world = initialized_world(2);
    world.auto_commit = false;
    send(&mut world, add(producer(1000, 0), partitions(&[0]), 2));
    world.commit();
    // The decision is written but lost before the client gets a response.
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 2));
    world.crash(0);
    send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 2));
    world.commit();
    // The markers may or may not have been written, so they are requested again.
    world.effects.clear();
    world.crash(0);
    perform(&mut world);
    world.commit();
    send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 2));
    assert_snapshot!(world.take_transcript());
}

#[test]
fn an_unused_id_expires_unless_its_transaction_is_open() {
    let mut world = initialized_world(2);
    let other = InitProducerId {
        transactional_id: "open".into(),
        timeout_ms: 60_000,
        expected: None,
        new_producer_id: Some(world.allocate_producer_id()),
    };
    world.settings.max_timeout_ms = i32::MAX;
    world.call(TransactionCommand::InitProducerId(InitProducerId { timeout_ms: i32::MAX, ..other }));
    world.call(TransactionCommand::AddPartitions(AddPartitions {
        transactional_id: "open".into(),
        producer: producer(1001, 0),
        partitions: partitions(&[0]),
        client_version: 2,
    }));
    world.take_transcript();

    world.advance(8 * 24 * 3_600_000);
    assert_eq!(
        send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 2)),
        Some(TransactionReply::EndTxn(Err(ErrorCode::InvalidProducerIdMapping)))
    );
    assert_snapshot!(world.take_transcript());
}

#[test]
fn a_replay_gap_removes_an_id_unless_its_transaction_is_prepared() {
    for is_known in [true, false] {
        let mut world = initialized_world(2);
        let begin = |world: &mut World, id: &str| {
            let transactional_id = Arc::<str>::from(id);
            let new_producer_id = world.allocate_producer_id();
            world.call(TransactionCommand::InitProducerId(InitProducerId {
                transactional_id: transactional_id.clone(),
                timeout_ms: 60_000,
                expected: None,
                new_producer_id: Some(new_producer_id),
            }));
            let producer = Producer { id: new_producer_id, ..producer(0, 0) };
            let partitions = partitions(&[0]);
            let request = AddPartitions { transactional_id, producer, partitions, client_version: 2 };
            world.call(TransactionCommand::AddPartitions(request));
            producer
        };

        begin(&mut world, "open");
        let producer = begin(&mut world, "decided");
        world.call(TransactionCommand::EndTxn(EndTxn {
            transactional_id: "decided".into(),
            producer,
            ending: TransactionResult::Commit,
            client_version: 2,
            new_producer_id: None,
        }));
        let lost = world.next_offset();
        begin(&mut world, "later");

        let tombstones = [TransactionRecord::new("open".into(), None, 1)];
        let discarded = world.coordinator.handle_replay_gap(lost, is_known.then_some(&tombstones[..]));
        assert_eq!(discarded, ["open".into()], "{ID} had no open transaction");

        let mut exists = |id: &str| {
            let described = world.call(TransactionCommand::Describe(id.into()));
            matches!(described, TransactionReply::Described(Some(_)))
        };
        let existing = [ID, "open", "decided", "later"].map(&mut exists);
        assert_eq!(existing, [is_known, false, true, true]);
    }
}

#[test]
fn no_producer_commits_after_the_coordinator_has_lost_some_of_its_records() {
    for level in [1, 2] {
        for lost_count in 0..=5 {
            let mut world = initialized_world(level);
            let first = producer(1000, 0);
            send(&mut world, add(first, partitions(&[0]), level));
            send(&mut world, end(first, TransactionResult::Commit, level));
            perform(&mut world);
            let second = producer(1000, i16::from(level == 2));
            send(&mut world, add(second, partitions(&[0]), level));
            send(&mut world, add(second, partitions(&[1]), level));

            world.lose_records(lost_count);
            perform(&mut world);
            let added = send(&mut world, add(second, partitions(&[2]), level));
            assert_eq!(added, Some(TransactionReply::AddPartitions(Err(ErrorCode::ProducerFenced))));
            let ended = send(&mut world, end(second, TransactionResult::Commit, level));
            assert_eq!(ended, Some(TransactionReply::EndTxn(Err(ErrorCode::ProducerFenced))), "{lost_count}");

            let Some(TransactionReply::InitProducerId(Ok(successor))) = send(&mut world, init(None)) else {
                panic!("a new producer should start");
            };
            send(&mut world, add(successor, partitions(&[0]), level));
            let ended = send(&mut world, end(successor, TransactionResult::Commit, level));
            assert!(matches!(ended, Some(TransactionReply::EndTxn(Ok(_)))), "{ended:?}");
        }
    }
}

#[test]
fn a_loss_aborts_only_the_earlier_transactions_that_have_its_partition() {
    for (lost, age_ms, is_aborted) in [(0, 500, true), (1, 500, false), (0, 1_500, false)] {
        for (mut world, epoch) in [(initialized_world(2), 0), (world_at_last_epoch(), i16::MAX - 1)] {
            let writer = producer(1000, epoch);
            send(&mut world, add(writer, partitions(&[0]), 2));
            world.advance(1_000);

            let mut request = AbortCut { partitions: partitions(&[lost]), age_ms, new_producer_id: None };
            while world.call(TransactionCommand::AbortCut(request.clone())) != TransactionReply::Done {
                request.new_producer_id = Some(world.allocate_producer_id());
            }
            perform(&mut world);
            let ended = send(&mut world, end(writer, TransactionResult::Commit, 2));
            assert_eq!(matches!(ended, Some(TransactionReply::EndTxn(Err(_)))), is_aborted, "{ended:?}");
        }
    }
}

#[test]
fn invalid_requests_are_rejected() {
    let mut world = initialized_world(2);
    for timeout_ms in [0, -1, 900_001] {
        let request =
            InitProducerId { transactional_id: ID.into(), timeout_ms, expected: None, new_producer_id: None };
        world.call(TransactionCommand::InitProducerId(request));
    }
    for wrong in [producer(1000, 1), producer(1000, -1), producer(7, 0)] {
        send(&mut world, add(wrong, partitions(&[0]), 2));
        send(&mut world, verify(wrong, partitions(&[0])));
        send(&mut world, end(wrong, TransactionResult::Commit, 0));
        send(&mut world, end(wrong, TransactionResult::Commit, 2));
    }
    send(&mut world, end(producer(1000, 0), TransactionResult::Commit, 0));
    send(&mut world, end(producer(1000, 0), TransactionResult::Abort, 0));
    assert_snapshot!(world.take_transcript());
}

/// Covers KAFKA-20785, also where the abort replaces the producer ID.
#[test]
fn the_commit_of_a_transaction_that_has_timed_out_is_fenced() {
    for (mut world, epoch) in [(initialized_world(2), 0), (world_at_last_epoch(), i16::MAX - 1)] {
        send(&mut world, add(producer(1000, epoch), partitions(&[0]), 2));
        world.advance(70_000);
        perform(&mut world);

        let reply = send(&mut world, end(producer(1000, epoch), TransactionResult::Commit, 2));
        assert_eq!(reply, Some(TransactionReply::EndTxn(Err(ErrorCode::ProducerFenced))));
    }
}

/// Covers KAFKA-21181: as the first transaction, after a commit and after an abort.
#[test]
fn an_empty_transaction_of_version_2_can_be_committed() {
    use TransactionResult::{Abort, Commit};
    let mut world = initialized_world(2);
    for (epoch, ending) in (0..).zip([Commit, Commit, Abort, Commit]) {
        let ended = Some(TransactionReply::EndTxn(Ok(producer(1000, epoch + 1))));
        assert_eq!(send(&mut world, end(producer(1000, epoch), ending, 2)), ended);
        assert_eq!(send(&mut world, end(producer(1000, epoch), ending, 2)), ended, "a retry");
    }
    assert!(world.effects.is_empty(), "there are no markers to write");
}
