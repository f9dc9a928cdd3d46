//! Tests that both group protocols work with the same calls and events.

use futures_util::StreamExt;

use crate::peer::set;
use crate::support::*;

/// Describes the events that the consumer receives within twenty seconds, except for records and empty
/// assignments.
async fn events(consumer: &mut Consumer) -> String {
    let deadline = Instant::now() + ms(20_000);
    let mut received = Vec::new();
    while let Ok(event) = tokio::time::timeout_at(deadline, consumer.next()).await {
        match event.unwrap().unwrap() {
            Event::Assigned(partitions) if !partitions.is_empty() => {
                received.push(format!("+{}", partitions.len()))
            }
            Event::Revoking(partitions) => received.push(format!("-{}", partitions.len())),
            Event::Lost(partitions) => received.push(format!("lost {}", partitions.len())),
            _ => {}
        }
    }
    received.join(" ")
}

#[test]
#[ignore = "slow"]
fn eager_members_revoke_all_partitions_cooperative_members_only_those_that_move_and_both_commit_first() {
    for kind in GROUP_KINDS.into_iter().chain(["range,cooperative-sticky"]) {
        simulate(4, async |cluster| {
            fill(&cluster, 0..8).await;
            let to = with(&cluster, "auto.commit.interval.ms=999999");
            let mut one = member(&to, kind).connect().await.unwrap();
            let mut other = member(&to, kind).connect().await.unwrap();
            assert_eq!(events(&mut one).await, "+4");
            let (first, second) = tokio::join!(events(&mut one), events(&mut other));
            assert_eq!(other.metrics()["records-consumed-total"], 0, "{kind}");
            other.close().await.unwrap();
            let expected = if kind.starts_with("co") { ["-2", "+2", "+2"] } else { ["-4 +2", "+2", "-2 +4"] };
            assert_eq!([first, second, events(&mut one).await], expected, "{kind}");
        });
    }
}

#[test]
fn idle_and_new_members_outlast_a_rebalance_of_many_sessions() {
    simulate(2, async |cluster| {
        let to =
            with(&cluster, "enable.auto.commit=false session.timeout.ms=6000 heartbeat.interval.ms=1000");
        let builder = || member(&to, "cooperative-sticky");
        let mut idle = builder().connect().await.unwrap();
        assert_eq!(events(&mut idle).await, "+2");
        let mut slow = builder().connect().await.unwrap();
        assert_eq!(tokio::join!(events(&mut idle), events(&mut slow)).1, "+1");
        for partition in idle.assignment() {
            idle.pause(&partition).unwrap();
        }

        let mut newcomer = builder().set("group.instance.id", "new").connect().await.unwrap();
        for _ in 0..5 {
            assert_eq!(tokio::join!(events(&mut idle), events(&mut newcomer)), Default::default());
        }

        slow.close().await.unwrap();
        assert_eq!(tokio::join!(events(&mut idle), events(&mut newcomer)), (String::new(), "+1".to_owned()));
    });
}

#[test]
fn a_join_that_is_lost_in_a_power_cut_is_repeated_after_a_session() {
    simulate(2, async |cluster| {
        // The rebalance waits for this member, which has stopped polling.
        let mut slow = member(&cluster, "range").connect().await.unwrap();
        assert_eq!(events(&mut slow).await, "+2");
        let mut newcomer =
            member(&cluster, "range").set("session.timeout.ms", 30_000).connect().await.unwrap();
        assert_eq!(events(&mut newcomer).await, "");

        cluster.cut_power(1);
        cluster.restart(1).await;
        let (closed, received) = tokio::join!(slow.close(), events(&mut newcomer));
        closed.unwrap();
        assert_eq!(received, "+2");
    });
}

#[test]
fn records_are_committed_by_the_next_poll_and_by_close_but_not_by_drop() {
    simulate(1, async |cluster| {
        fill(&cluster, 0..9).await;
        let connect = || member(&cluster, "range").set("max.poll.records", 3).connect();
        let mut consumer = connect().await.unwrap();
        assert_eq!(
            [poll_numbers(&mut consumer).await, poll_numbers(&mut consumer).await],
            [[0, 1, 2], [3, 4, 5]]
        );
        sleep(ms(20_000)).await;
        drop(consumer);
        let mut consumer = connect().await.unwrap();
        assert_eq!(poll_numbers(&mut consumer).await, [3, 4, 5]);
        consumer.stop();
        assert!(consumer.into_stream().next().await.is_none());
        assert_eq!(committed(&cluster).await, [6]);
    });
}

#[test]
fn a_late_poll_or_an_unresponsive_coordinator_loses_the_partitions_and_the_next_poll_rejoins() {
    for (kind, is_mute) in [("range", false), ("consumer", false), ("range", true), ("consumer", true)] {
        simulate(2, async |cluster| {
            let peer = Peer::new(&cluster);
            let to = with(&peer, "request.timeout.ms=3000 socket.connection.setup.timeout.max.ms=3000");
            let mut consumer = member(to, kind)
                .set("max.poll.interval.ms", if is_mute { 300_000 } else { 9_000 })
                .connect()
                .await
                .unwrap();
            assert_eq!(events(&mut consumer).await, "+2");
            peer.set_unresponsive(is_mute);
            sleep(ms(if is_mute { 46_000 } else { 15_000 })).await;
            assert_eq!(cluster.admin().describe_groups(["g"]).await.unwrap().one().unwrap().state, "Empty");
            assert_eq!(consumer.commit().await.unwrap_err().class(), Class::Retriable);
            peer.set_unresponsive(false);
            assert_eq!(events(&mut consumer).await, "lost 2 +2");
        });
    }
}

#[test]
fn a_static_member_rejoins_without_a_rebalance_and_a_duplicate_instance_id_is_fatal() {
    for kind in ["range", "consumer"] {
        simulate(2, async |cluster| {
            let connect =
                async |name| member(&cluster, kind).set("group.instance.id", name).connect().await.unwrap();
            let mut one = connect("a").await;
            let mut other = connect("b").await;
            tokio::join!(events(&mut one), events(&mut other));
            one.close().await.unwrap();
            let mut one = connect("a").await;
            let mut duplicate = connect("a").await;
            assert_eq!(tokio::join!(events(&mut one), events(&mut other)), ("+1".to_owned(), String::new()));
            let result =
                tokio::select! { biased; polled = one.poll() => polled, polled = duplicate.poll() => polled };
            assert_eq!(result.unwrap_err().class(), Class::Fatal);
        });
    }
}

#[test]
fn new_partitions_of_another_members_topic_and_new_topics_matching_a_pattern_are_discovered() {
    for kind in ["range", "consumer"] {
        simulate(1, async |cluster| {
            let mut leader =
                member(&cluster, kind).set("metadata.max.age.ms", 1_000).connect().await.unwrap();
            leader.subscribe_matching("t.*").unwrap();
            events(&mut leader).await;
            let mut other = member(&cluster, kind).subscribe(["out"]).connect().await.unwrap();
            tokio::join!(events(&mut leader), events(&mut other));

            cluster
                .admin()
                .create_partitions([admin::NewPartitions {
                    topic: "out".to_owned(),
                    count: 3,
                    replicas: vec![],
                }])
                .await
                .unwrap()
                .all()
                .unwrap();
            tokio::join!(events(&mut leader), events(&mut other));
            assert_eq!(other.assignment().len(), 3);

            create_topic(&cluster, NewTopic::new("t2")).await;
            tokio::join!(events(&mut leader), events(&mut other));
            assert_eq!(format!("{:?}", leader.assignment()), "{t-0, t2-0}");
        });
    }
}

#[test]
fn a_heartbeat_sends_only_changed_fields_except_after_a_failure() {
    use consumer_group_heartbeat::ConsumerGroupHeartbeatRequest as Heartbeat;
    simulate(1, async |cluster| {
        let peer = Peer::new(&cluster);
        let mut consumer = member(&peer, "consumer").connect().await.unwrap();
        for (code, expected) in
            [(Code::None, "+1"), (Code::NotCoordinator, ""), (Code::FencedMemberEpoch, "lost 1 +1")]
        {
            peer.on::<Heartbeat>(1, move |response| {
                if code == Code::None { Some(()) } else { set(&mut response.error_code, code) }
            });
            assert_eq!(events(&mut consumer).await, expected);
        }

        consumer.close().await.unwrap();
        let requests = peer.requests::<Heartbeat>();
        let line = |request: &Heartbeat| {
            format!(
                "{}{}{}",
                request.member_epoch.signum(),
                request.subscribed_topic_names.as_ref().map_or("", |_| " topics"),
                request.topic_partitions.as_ref().map_or("", |_| " owned")
            )
        };
        let mut lines: Vec<_> = requests.iter().map(line).collect();
        lines.dedup();
        assert_eq!(
            lines,
            ["0 topics owned", "1 owned", "1", "1 topics owned", "1", "0 topics owned", "1 owned", "1", "-1"]
        );
        assert!(requests.iter().all(|request| request.member_id == requests[0].member_id));
    });
}

#[test]
fn a_setting_of_the_classic_protocol_is_refused_with_the_consumer_protocol() {
    simulate(1, async |cluster| {
        assert_error_contains(
            &member(&cluster, "consumer").set("session.timeout.ms", 9_000).connect().await.err().unwrap(),
            &["session.timeout.ms", "group.protocol"],
        );
    });
}

#[test]
fn commits_queued_after_a_retried_commit_are_merged_and_a_failed_commit_does_not_stop_the_consumer() {
    use offset_commit::OffsetCommitRequest as Request;
    simulate(1, async |cluster| {
        let peer = Peer::new(&cluster);
        let mut consumer =
            member(&peer, "consumer").set("enable.auto.commit", false).connect().await.unwrap();
        events(&mut consumer).await;

        peer.on::<Request>(1, |response| {
            set(&mut response.topics[0].partitions[0].error_code, Code::StaleMemberEpoch)
        });
        cluster.set_delay(ms(10));
        let commit = |offset: i64| consumer.commit_offsets([(at(0), offset.into())].into());
        let first = commit(1);
        sleep(ms(1)).await;
        tokio::try_join!(first, commit(2), commit(3)).unwrap();
        assert_eq!(
            Vec::from_iter(
                peer.requests::<Request>()
                    .iter()
                    .map(|request| request.topics[0].partitions[0].committed_offset)
            ),
            [1, 3]
        );

        let large = CommittedOffset { metadata: "x".repeat(5_000), ..4.into() };
        assert_eq!(
            consumer.commit_offsets([(at(0), large)].into()).await.unwrap_err().code(),
            Some(ErrorCode::OFFSET_METADATA_TOO_LARGE)
        );
        fill(&cluster, 0..1).await;
        assert_eq!(poll_numbers(&mut consumer).await, [0]);
    });
}
