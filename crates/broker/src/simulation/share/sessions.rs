//! Tests of share sessions and of the ShareFetch and ShareAcknowledge requests. The end-to-end tests compare
//! their authorization with Kafka's, in `e2e/tests/authorization.rs`.

use klamm_protocol::messages::share_fetch::{AcknowledgementBatch, ForgottenTopic};

use super::*;
use crate::simulation::quotas::quota;

fn with_acknowledgement(request: &mut ShareFetchRequest, last_offset: i64, kind: i8) {
    let batch = AcknowledgementBatch { first_offset: 0, last_offset, acknowledge_types: vec![kind] };
    request.topics[0].partitions[0].acknowledgement_batches.push(batch);
}

fn with_partition(request: &mut ShareFetchRequest, index: i32) {
    request.topics[0].partitions.push(message!(share_fetch::FetchPartition { partition_index = index }));
}

fn partition_indexes(response: &ShareFetchResponse) -> Vec<i32> {
    partitions(response).map(|partition| partition.partition_index).collect()
}

#[test]
fn a_stale_or_invalid_session_epoch_is_rejected_and_changes_nothing() {
    run(&[], async |queue| {
        let mut sessionless = queue.connect("a");
        assert_eq!(sessionless.acknowledge(0, 0, ACCEPT).await, Err(ErrorCode::InvalidShareSessionEpoch));
        assert_eq!(sessionless.acknowledge(0, 0, ACCEPT).await, Err(ErrorCode::ShareSessionNotFound));

        let mut member = queue.member("a").await;
        member.acquire(1).await;
        for epoch in [1, 3, -2, i32::MAX] {
            let response = sessionless.fetch(|request| request.share_session_epoch = epoch).await;
            assert_eq!(response.error_code, ErrorCode::InvalidShareSessionEpoch.code());
        }

        let invalid: [fn(&mut ShareFetchRequest); 6] = [
            |request| with_acknowledgement(request, 0, ACCEPT),
            |request| request.group_id = None,
            |request| request.member_id = Some("x".repeat(37).into()),
            |request| request.share_acquire_mode = 2,
            |request| request.max_records = -1,
            |request| request.is_renew_ack = true,
        ];
        for change in invalid {
            assert_eq!(queue.connect("a").fetch(change).await.error_code, ErrorCode::InvalidRequest.code());
        }
        member.acquire(1).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_full_session_cache_delays_new_members_and_a_disconnect_frees_its_sessions() {
    run(&[], async |queue| {
        for round in 0..5 {
            let mut connection = queue.connect("late");
            for number in 0..2_000 {
                let mut session =
                    Session { member: format!("{round} {number}"), topic: queue.topic, epoch: 0 };
                assert_eq!(connection.client.call(&session.fetch(1, 0), 2).await.error_code, 0);
            }
            let started_at = queue.host.mono();
            assert_eq!(
                connection.fetch(|request| request.max_wait_ms = 500).await.error_code,
                ErrorCode::ShareSessionLimitReached.code()
            );
            assert!(queue.host.mono().since_ms(started_at) >= 500);
            drop(connection);
            queue.sleep_ms(6_000).await;
            assert_eq!([queue.metric("sessions"), queue.metric("partitions")], [0, 0]);
        }
    });
}

#[test]
fn a_refused_member_may_retry_as_soon_as_a_session_is_free() {
    run(&["group.share.max.share.sessions=1", "group.share.max.size=1"], async |queue| {
        let mut first = queue.connect("a");
        assert_eq!(first.fetch(|_| ()).await.error_code, 0);

        let mut second = queue.connect("b");
        let started_at = queue.host.mono();
        let leave = async {
            queue.sleep_ms(300).await;
            drop(first);
        };
        let (refusal, ()) =
            futures_util::future::join(second.fetch(|request| request.max_wait_ms = 5_000), leave).await;
        assert_eq!(refusal.error_code, ErrorCode::ShareSessionLimitReached.code());
        assert!((300..1_000).contains(&queue.host.mono().since_ms(started_at)));
    });
}

#[test]
fn partitions_stay_in_the_session_until_forgotten_and_are_served_round_robin() {
    run(&[], async |queue| {
        let mut member = queue.connect("a");
        assert_eq!(partition_indexes(&member.fetch(|request| with_partition(request, 1)).await), [0, 1]);
        assert!(partition_indexes(&member.fetch(|request| request.topics.clear()).await).is_empty());
        for number in 0..20 {
            queue.produce(number % 2, &["x"]).await;
        }
        for partition in [0, 1] {
            assert_eq!(partition_indexes(&member.fetch(|request| request.max_bytes = 1).await), [partition]);
            member.acknowledge(0, 0, ACCEPT).await.unwrap();
        }
        let four_batches = 4 * batch(&["x"]).len() as i32;
        assert_eq!(acquired(&member.fetch(|request| request.max_bytes = four_batches).await), [(1, 2, 1); 2]);
        assert_eq!(acquired(&member.fetch(|request| request.max_records = 8).await), [(3, 3, 1), (3, 9, 1)]);
        let forgotten = vec![ForgottenTopic { topic_id: queue.topic, partitions: vec![0] }];
        assert_eq!(acquired(&member.fetch(|request| request.forgotten_topics_data = forgotten).await), []);
    });
}

#[test]
fn closing_a_connection_closes_its_session_unless_the_session_was_replaced() {
    run(&[], async |queue| {
        let mut old = queue.member("a").await;
        let mut other = queue.member("b").await;
        queue.produce(0, &["x"]).await;
        old.acquire(1).await;
        old.send_waiting_fetch(1).await;
        queue.sleep_ms(10).await;
        let mut new = queue.member("a").await;
        queue.produce(0, &["x"]).await;
        assert_eq!(acquired(&old.receive_fetch().await), []);
        drop(old);
        assert_eq!(new.acquire(9).await, [(1, 1, 1)]);
        assert_eq!(other.acquire(9).await, []);
        new.send_waiting_fetch(1).await;
        drop(new);
        assert_eq!(other.acquire(9).await, [(0, 1, 2)]);
    });
}

#[test]
fn acknowledgements_free_the_window_for_the_same_fetch_and_the_final_fetch_releases_the_rest() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        queue.set_group_config("share.partition.max.record.locks", "100").await;
        queue.produce(0, &["x"; 110]).await;
        assert_eq!(member.acquire(500).await, [(0, 99, 1)]);
        assert_eq!(
            acquired(&member.fetch(|request| with_acknowledgement(request, 99, ACCEPT)).await),
            [(100, 109, 1)]
        );
        let partition = &member.fetch(|request| with_acknowledgement(request, 200, ACCEPT)).await.responses
            [0]
        .partitions[0];
        assert_eq!(
            (partition.error_code, partition.acknowledge_error_code),
            (0, ErrorCode::InvalidRequest.code())
        );
        member.session.epoch = -1;
        assert_eq!(acquired(&member.fetch(|request| with_acknowledgement(request, 104, ACCEPT)).await), []);
        assert_eq!(queue.connect("b").acquire(500).await, [(105, 109, 2)]);
    });
}

#[test]
fn a_renewal_fetches_no_records_and_can_be_disabled() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"; 2]).await;
        assert_eq!(member.acquire(0).await, []);
        assert_eq!(acquired(&member.fetch(|request| request.max_bytes = 0).await), []);
        member.acquire(1).await;
        queue.sleep_ms(LOCK_MS - 1_000).await;
        let renewal = member.fetch(|request| {
            (request.is_renew_ack, request.max_bytes, request.max_records) = (true, 0, 0);
            with_acknowledgement(request, 0, RENEW);
        });
        assert_eq!(acquired(&renewal.await), []);
        queue.sleep_ms(LOCK_MS - 1_000).await;
        queue.set_group_config("share.renew.acknowledge.enable", "false").await;
        assert_eq!(member.acknowledge(0, 0, RENEW).await, Err(ErrorCode::InvalidRecordState));
        member.acknowledge(0, 0, ACCEPT).await.unwrap();
    });
}

#[test]
fn unknown_topics_partitions_and_groups_fail_and_deleting_a_topic_completes_waiting_fetches() {
    run(&[], async |queue| {
        let errors = |response| {
            partitions(&response).map(|partition| ErrorCode::of(partition.error_code)).collect::<Vec<_>>()
        };
        let mut member = queue.connect("a");
        assert_eq!(
            errors(member.fetch(|request| request.topics[0].topic_id = Uuid(7)).await),
            [ErrorCode::UnknownTopicId]
        );
        assert_eq!(member.acknowledge(0, 0, ACCEPT).await, Err(ErrorCode::UnknownTopicOrPartition));
        assert_eq!(
            errors(queue.connect("b").fetch(|request| with_partition(request, 2)).await),
            [ErrorCode::None, ErrorCode::UnknownTopicOrPartition]
        );
        assert_eq!(
            errors(queue.connect("c").fetch(|request| request.group_id = Some("none".into())).await),
            [ErrorCode::UnknownServerError]
        );

        let mut waiting = ["d", "e", "f"].map(|id| queue.connect(id));
        for member in &mut waiting {
            member.send_waiting_fetch(1).await;
        }
        queue.sleep_ms(100).await;
        let started_at = queue.host.mono();
        queue
            .admin
            .call(&message!(delete_topics::DeleteTopicsRequest { topic_names = vec!["t".into()] }), 5)
            .await;
        for member in &mut waiting {
            assert_eq!(errors(member.receive_fetch().await), [ErrorCode::UnknownTopicId]);
        }
        assert!(queue.host.mono().since_ms(started_at) < 500);
    });
}

#[test]
fn the_quota_is_checked_before_records_are_acquired() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        for _ in 0..3 {
            queue.produce(0, &[&"x".repeat(20_000)]).await;
        }
        queue.admin.call(&quota("client-id", "consumer_byte_rate", 1e3), 1).await;
        let response = member.fetch(|_| ()).await;
        assert_eq!((acquired(&response), queue.metric("delivered_records_total")), (vec![(0, 0, 1)], 1));
        assert!(response.throttle_time_ms > 0);
    });
}

#[test]
#[ignore = "slow"]
fn members_throttled_for_longer_than_their_locks_still_acknowledge_in_time_and_get_their_rate() {
    run(&[], async |queue| {
        queue.member("first").await;
        for _ in 0..40 {
            queue.produce(0, &[&"x".repeat(20_000)]).await;
        }
        queue.admin.call(&quota("user", "consumer_byte_rate", 1e3), 1).await;

        let queue = &*queue;
        let end = queue.host.mono().plus_ms(300_000);
        let counts = futures_util::future::join_all(["a", "b", "c"].map(async |id| {
            let mut member = queue.connect(id);
            let mut count = 0;
            while queue.host.mono() < end {
                for (first, last, delivery_count) in member.acquire(9).await {
                    assert_eq!((delivery_count, member.acknowledge(first, last, ACCEPT).await), (1, Ok(())));
                    count += last - first + 1;
                }
            }
            count
        }))
        .await;
        assert_eq!(counts, [6; 3]);
    });
}

#[test]
fn shutdown_does_not_wait_for_share_fetches() {
    sim::run(1, async |host| {
        let queue = ShareFixture::start(host.clone(), Arc::default(), &small_internal_topics()).await;
        let mut members = [queue.member("a").await, queue.member("b").await];
        for member in &mut members {
            member.send_waiting_fetch(1).await;
        }
        queue.sleep_ms(10).await;
        let started_at = host.mono();
        assert!(queue.running.stop().await && host.mono().since_ms(started_at) < 1_000);
        assert_eq!(acquired(&members[1].receive_fetch().await), []);
    });
}
