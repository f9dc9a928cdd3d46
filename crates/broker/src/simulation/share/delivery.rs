//! Tests of the rules for in-flight records that depend on a log, a disk or a clock.

use super::super::transactional_client::{TransactionVersion, TransactionalClient};
use super::*;

#[test]
fn a_group_starts_at_the_offset_that_auto_offset_reset_selects() {
    for (reset, start) in [("latest", 2), ("earliest", 0), ("by_duration:PT30S", 1), ("by_duration:PT1S", 2)]
    {
        run(&[], async |queue| {
            queue.set_group_config("share.auto.offset.reset", reset).await;
            for _ in 0..2 {
                let mut builder = BatchBuilder::new();
                builder.push(queue.host.wall().0, None, None, &[]);
                queue.admin.call(&produce_request("t", 0, builder.build()), 9).await;
                queue.sleep_ms(20_000).await;
            }
            assert_eq!(queue.start_and_lag().await, (-1, -1));
            queue.connect("a").acquire(1).await;
            assert_eq!(queue.start_and_lag().await, (start, 2 - start), "{reset}");
        });
    }
}

#[test]
fn a_power_cut_forgets_deliveries_but_skips_no_records_even_with_latest() {
    let disk = run(&[], async |queue| {
        queue.produce(0, &["before"]).await;
        queue.member("a").await;
        queue.produce(0, &["x"; 3]).await;
    });
    let disk = run_on(disk, &[], async |queue| {
        let mut member = queue.connect("a");
        assert_eq!(member.acquire(9).await, [(1, 3, 1)]);
        member.acknowledge(2, 2, ACCEPT).await.unwrap();
        member.acknowledge(3, 3, RELEASE).await.unwrap();
        assert_eq!(member.acquire(9).await, [(3, 3, 2)]);
    });
    run_on(disk, &[], async |queue| assert_eq!(queue.connect("a").acquire(9).await, [(1, 1, 1), (3, 3, 2)]));
}

#[test]
fn only_the_batches_with_acquired_records_are_sent() {
    // The sizes cover three read paths: copying the records, reading many batch headers at once, and reading
    // one header at a time.
    for value in [1, 500, 9_000].map(|bytes| "x".repeat(bytes)) {
        run(&[], async |queue| {
            let mut member = queue.member("a").await;
            for _ in 0..60 {
                queue.produce(0, &[&value, &value]).await;
            }
            member.acquire(3).await;
            let response = member.fetch(|request| request.max_records = 100).await;
            assert_eq!(acquired(&response), [(3, 102, 1)]);
            assert!(
                contents(&response.responses[0].partitions[0].records)
                    .iter()
                    .map(|record| record.0)
                    .eq(2..104)
            );
        });
    }
}

#[test]
fn invalid_acknowledgements_are_rejected_and_change_nothing() {
    run(&[], async |queue| {
        let mut one = queue.member("a").await;
        let mut other = queue.member("b").await;
        queue.produce(0, &["x"; 4]).await;
        one.acquire(2).await;
        other.acquire(1).await;
        for (first, last, kind) in
            [(1, 0, ACCEPT), (0, 0, 9), (3, 3, ACCEPT), (0, i64::MAX, REJECT), (i64::MIN, 0, ACCEPT)]
        {
            assert_eq!(one.acknowledge(first, last, kind).await, Err(ErrorCode::InvalidRequest));
        }
        assert_eq!(one.acknowledge(0, 2, ACCEPT).await, Err(ErrorCode::InvalidRecordState));
        assert_eq!(queue.metric(r#"in_flight_records{group="g",topic="t"}"#), 3);
        assert_eq!(
            [one.acknowledge(1, 1, ACCEPT).await, one.acknowledge(1, 1, ACCEPT).await],
            [Ok(()), Err(ErrorCode::InvalidRecordState)]
        );
        assert_eq!((queue.start_and_lag().await, queue.metric(r#"lag{group="g",topic="t"}"#)), ((0, 3), 3));
    });
}

#[test]
fn a_full_disk_rejects_acknowledgements_and_uses_up_no_delivery_attempts() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"; 2]).await;
        member.acquire(2).await;
        queue.disk.set_capacity_bytes(Some(0));
        assert_eq!(member.acknowledge(0, 0, ACCEPT).await, Err(ErrorCode::CoordinatorNotAvailable));
        queue.disk.set_capacity_bytes(None);
        member.acknowledge(0, 0, ACCEPT).await.expect("the member still holds the record");
        queue.disk.set_capacity_bytes(Some(0));
        queue.sleep_ms(2 * LOCK_MS).await;
        assert_eq!(member.acquire(2).await, []);
        queue.disk.set_capacity_bytes(None);
        queue.sleep_ms(1_000).await;
        assert_eq!(member.acquire(2).await, [(1, 1, 2)]);
    });
}

#[test]
fn a_member_that_never_acknowledges_blocks_no_others_and_its_locks_expire_on_time() {
    run(&["group.share.min.record.lock.duration.ms=1000"], async |queue| {
        let mut silent = queue.member("a").await;
        let mut other = queue.member("b").await;
        queue.set_group_config("share.record.lock.duration.ms", "1000").await;
        queue.set_group_config("share.delivery.count.limit", "2").await;
        queue.produce(0, &["x"; 2]).await;

        let started_at = queue.host.mono();
        assert_eq!(silent.fetch(|request| request.max_records = 1).await.acquisition_lock_timeout_ms, 1_000);
        assert_eq!(other.acquire(9).await, [(1, 1, 1)]);
        other.acknowledge(1, 1, ACCEPT).await.unwrap();

        other.send_waiting_fetch(9).await;
        assert_eq!(acquired(&other.receive_fetch().await), [(0, 0, 2)]);
        assert!((1_000..1_100).contains(&queue.host.mono().since_ms(started_at)));
        assert_eq!(silent.acknowledge(0, 0, ACCEPT).await, Err(ErrorCode::InvalidRecordState));

        queue.sleep_ms(1_100).await;
        assert_eq!(queue.start_and_lag().await, (2, 0));
        assert_eq!(
            ["expired_locks_total", r#"archived_records_total{reason="delivery_limit"}"#]
                .map(|series| queue.metric(series)),
            [2, 1]
        );
    });
}

#[test]
fn read_committed_delivers_no_records_of_open_or_aborted_transactions() {
    for (level, offsets) in [("read_committed", &[2, 6][..]), ("read_uncommitted", &[0, 2, 4, 6, 8])] {
        for count in [1, 99] {
            run(&[], async |queue| {
                queue.set_group_config("share.isolation.level", level).await;
                let mut member = queue.member("a").await;
                let mut producer =
                    TransactionalClient::begin(&queue.host, &queue.running, "x", TransactionVersion::V2)
                        .await;
                for is_commit in [false, true, false, true] {
                    producer.write_with_retries("t", 0, &["x"], false).await;
                    producer.end(is_commit).await;
                }
                producer.write_with_retries("t", 0, &["open"], false).await;

                let mut seen = Vec::new();
                for _ in 0..9 {
                    for (first, last, _) in member.acquire(count).await {
                        seen.extend(first..=last);
                        member.acknowledge(first, last, ACCEPT).await.unwrap();
                    }
                }
                assert_eq!(seen, offsets);
                assert!(queue.start_and_lag().await.0 >= 8);
            });
        }
    }
}

#[test]
fn retention_advances_the_start_offset_without_errors_for_members() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"; 3_000]).await;
        let deletion = message!(delete_records::DeleteRecordsRequest { topics [name = "t".into(), partitions [offset = 2_998]] });
        queue.admin.call(&deletion, 2).await;
        assert_eq!(member.acquire(9).await, [(2_998, 2_999, 1)]);
        assert_eq!(queue.metric(r#"archived_records_total{reason="retention"}"#), 2_998);
    });
}

#[test]
fn one_record_wakes_one_member_and_a_disconnected_member_is_skipped() {
    run(&[], async |queue| {
        let mut members = Vec::new();
        for number in 0..20 {
            let mut member = queue.member(&number.to_string()).await;
            member.send_waiting_fetch(1).await;
            members.push(member);
        }
        members.remove(0);
        queue.sleep_ms(100).await;

        let started_at = queue.host.mono();
        let wakeups_before = queue.metric("fetch_wakeups_total");
        queue.produce(0, &["x"]).await;
        queue.produce(0, &["x"; 3]).await;
        for (offset, member) in (0..4).zip(&mut members) {
            assert_eq!(acquired(&member.receive_fetch().await), [(offset, offset, 1)]);
        }

        assert!(queue.host.mono().since_ms(started_at) < 100);
        assert!(
            (4..=6).contains(&(queue.metric("fetch_wakeups_total") - wakeups_before)),
            "expected one wakeup for each record, and possibly one for each flush"
        );
    });
}

#[test]
fn records_reserved_for_a_cold_read_are_released_when_the_member_disconnects() {
    let disk = run(&[], async |queue| {
        queue.member("a").await;
        queue.produce(0, &["x"; 2]).await;
    });
    run_on(disk, &[], async |queue| {
        let mut leaving = queue.connect("a");
        let mut staying = queue.connect("b");
        assert_eq!(staying.acquire(1).await, [(0, 0, 1)]);
        queue.disk.evict("/data/t-0/00000000000000000000.log".as_ref());
        queue.disk.set_slow("/t-0/", 200);
        leaving.send_waiting_fetch(1).await;
        queue.sleep_ms(20).await;
        staying.send_waiting_fetch(1).await;
        queue.sleep_ms(20).await;
        assert_eq!(queue.metric("delivered_records_total"), 1);
        drop(leaving);
        assert_eq!(acquired(&staying.receive_fetch().await), [(1, 1, 1)]);
    });
}

#[test]
fn a_fetch_waits_for_its_min_bytes_without_locking_records() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        let started_at = queue.host.mono();
        member.client.send(&ShareFetchRequest { min_bytes: 100, ..member.session.fetch(9, 5_000) }, 2).await;
        for _ in 0..2 {
            assert_eq!(queue.metric("delivered_records_total"), 0);
            queue.produce(0, &["x"]).await;
            queue.sleep_ms(100).await;
        }
        assert_eq!(acquired(&member.receive_fetch().await), [(0, 1, 1)]);
        assert!(queue.host.mono().since_ms(started_at) < 1_000);
        queue.produce(0, &["x"]).await;
        assert_eq!(
            acquired(&member.fetch(|request| (request.min_bytes, request.max_wait_ms) = (100, 500)).await),
            [(2, 2, 1)]
        );
    });
}
