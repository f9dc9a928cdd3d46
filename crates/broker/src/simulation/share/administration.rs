//! Tests of share group offsets, deletion and the share state topic, and calls of every version of every
//! share API.

use super::super::versions::all_versions;
use super::*;
use crate::coordinator::SHARE_STATE_TOPIC;

pub(in crate::simulation) async fn try_share_api_versions(
    client: &mut Client,
    id: Uuid,
    tried: &mut Vec<i16>,
) {
    macro_rules! each {
        ($($module:ident::$name:ident $fields:tt)*) => {
            $(all_versions(client, tried, |_| message!($module::$name $fields)).await;)*
        };
    }

    for (group, topic) in [("queue", id), ("queue", Uuid(7)), ("", id)] {
        each! {
            alter_share_group_offsets::AlterShareGroupOffsetsRequest {
                group_id = group.into(), topics [topic_name = "t".into(), partitions []], topics []
            }
            share_group_heartbeat::ShareGroupHeartbeatRequest {
                group_id = group.into(), member_id = "m".into(), subscribed_topic_names = Some(vec!["t".into()])
            }
            share_group_describe::ShareGroupDescribeRequest { group_ids = vec![group.into()] }
            share_fetch::ShareFetchRequest {
                group_id = Some(group.into()), member_id = Some("m".into()), max_records = 1,
                topics [topic_id = topic, partitions []]
            }
            share_acknowledge::ShareAcknowledgeRequest {
                group_id = Some(group.into()), member_id = Some("m".into()), share_session_epoch = 1,
                topics [topic_id = topic, partitions []]
            }
            describe_share_group_offsets::DescribeShareGroupOffsetsRequest { groups [group_id = group.into(), topics = None] }
            delete_share_group_offsets::DeleteShareGroupOffsetsRequest { group_id = group.into(), topics [] }
        }

        macro_rules! each_state_api {
            ($($module:ident::$name:ident),*) => {
                each!($($module::$name { group_id = group.into(), topics [topic_id = topic, partitions []] })*)
            };
        }
        each_state_api!(
            initialize_share_group_state::InitializeShareGroupStateRequest,
            read_share_group_state::ReadShareGroupStateRequest,
            write_share_group_state::WriteShareGroupStateRequest,
            read_share_group_state_summary::ReadShareGroupStateSummaryRequest,
            delete_share_group_state::DeleteShareGroupStateRequest
        );
    }
}

#[test]
fn the_share_state_topic_has_kafkas_settings_and_its_coordinator_can_be_found() {
    run(&[], async |queue| {
        let topic =
            queue.running.broker().topics.load().by_name(SHARE_STATE_TOPIC).unwrap().config.load_full();
        assert_eq!(
            (topic.cleanup_policy.compact, topic.retention_ms, topic.segment_bytes),
            (false, -1, 100 << 20)
        );
        let key = format!("a:b:{}:0", queue.topic);
        for (key, version, error) in [
            (&*key, 6, ErrorCode::None),
            (&key, 5, ErrorCode::InvalidRequest),
            ("g", 6, ErrorCode::InvalidRequest),
        ] {
            assert_eq!(
                queue.admin.call(&find_coordinator_request(2, key), version).await.coordinators[0].error_code,
                error.code()
            );
        }
    });
}

#[test]
#[ignore = "slow"]
fn pruning_the_share_state_log_preserves_the_state() {
    for durability in ["klamm.durability=flushed", "klamm.durability=page_cache"] {
        let disk = run(&[durability], async |queue| {
            let mut member = queue.member("a").await;
            queue.produce(0, &["x"; 20]).await;
            member.acquire(20).await;
            for offset in 1..20 {
                member.acknowledge(offset, offset, ACCEPT).await.unwrap();
            }
            queue.sleep_ms(21 * 60_000).await;
            let limits = queue.running.broker().coordinators.shares.all()[0].partition().view.limits();
            assert_eq!(
                limits.end.offset.0 - limits.log_start.0,
                2,
                "only one snapshot for each partition should remain"
            );
        });
        run_on(disk, &[], async |queue| assert_eq!(queue.connect("a").acquire(20).await, [(0, 0, 2)]));
    }
}

#[test]
fn altered_offsets_apply_immediately_and_deleted_offsets_are_reset() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"; 4]).await;
        queue.set_group_config("share.auto.offset.reset", "earliest").await;
        member.acquire(9).await;
        assert_eq!(queue.admin.call(&alter_offsets_request(3), 0).await.error_code, 0);
        assert_eq!((queue.start_and_lag().await, member.acquire(9).await), ((3, 1), vec![(3, 3, 1)]));

        let deletion = message!(delete_share_group_offsets::DeleteShareGroupOffsetsRequest {
            group_id = "g".into(), topics [topic_name = "t".into()]
        });
        assert_eq!(queue.admin.call(&deletion, 0).await.responses[0].error_code, 0);
        assert!(queue.admin.call(&describe_offsets_request(), 1).await.groups[0].topics.is_empty());
        queue.join_and_leave().await;
        assert_eq!(member.acquire(9).await, [(0, 3, 1)]);

        let deletion = message!(delete_groups::DeleteGroupsRequest { groups_names = vec!["g".into()] });
        assert_eq!(queue.admin.call(&deletion, 2).await.results[0].error_code, 0);
        queue.join_and_leave().await;
        assert_eq!(member.acquire(9).await, [(0, 3, 1)]);
    });
}

#[test]
fn a_state_change_by_another_broker_is_detected_on_a_write_or_a_new_session() {
    run(&[], async |queue| {
        let topic = queue.topic;
        let initialization = |epoch| {
            message!(initialize_share_group_state::InitializeShareGroupStateRequest {
                group_id = "g".into(), topics [topic_id = topic, partitions [state_epoch = epoch]]
            })
        };
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"]).await;
        member.acquire(1).await;
        queue.admin.call(&initialization(10), 0).await;
        let fenced = member.client.call(&member.session.acknowledge(0, 0, ACCEPT), 2).await;
        assert_eq!(fenced.responses[0].partitions[0].error_code, ErrorCode::NotLeaderOrFollower.code());
        assert_eq!(
            (fenced.responses[0].partitions[0].current_leader.leader_id, fenced.node_endpoints.len()),
            (1, 1)
        );
        assert_eq!(member.acquire(1).await, [(0, 0, 1)]);
        member.acknowledge(0, 0, ACCEPT).await.unwrap();

        queue.admin.call(&initialization(11), 0).await;
        let mut next = queue.connect("b");
        assert_eq!(next.acquire(1).await, [(0, 0, 1)]);
        let deletion = message!(delete_share_group_state::DeleteShareGroupStateRequest {
            group_id = "g".into(), topics [topic_id = topic, partitions []]
        });
        queue.admin.call(&deletion, 0).await;
        assert_eq!(next.acknowledge(0, 0, ACCEPT).await, Err(ErrorCode::GroupIdNotFound));
    });
}

#[test]
fn share_version_0_disables_share_groups() {
    run(&[], async |queue| {
        let mut member = queue.member("a").await;
        queue.admin.call(&share_version(0), 1).await;
        let errors = [
            member.fetch(|_| ()).await.error_code,
            member.acknowledge(0, 0, ACCEPT).await.unwrap_err().code(),
            queue.admin.call(&heartbeat(0), 1).await.error_code,
            queue.admin.call(&alter_offsets_request(0), 0).await.error_code,
            queue.admin.call(&describe_offsets_request(), 1).await.groups[0].error_code,
        ];
        assert_eq!(errors, [ErrorCode::UnsupportedVersion.code(); 5]);
    });
}

#[test]
fn a_group_whose_start_offset_is_past_the_log_end_skips_no_new_records() {
    run(&[], async |queue| {
        queue.produce(0, &["x"; 2]).await;
        assert_eq!(queue.admin.call(&alter_offsets_request(5), 0).await.error_code, 0);
        let mut member = queue.member("a").await;
        queue.produce(0, &["x"]).await;
        assert_eq!((member.acquire(9).await, queue.start_and_lag().await), (vec![(2, 2, 1)], (2, 1)));
    });
}

#[test]
fn a_fetch_for_a_partition_without_state_waits_before_it_fails() {
    run(&[], async |queue| {
        let deletion = message!(delete_share_group_state::DeleteShareGroupStateRequest {
            group_id = "g".into(), topics [topic_id = queue.topic, partitions []]
        });
        queue.admin.call(&deletion, 0).await;
        let started_at = queue.host.mono();
        let response = queue.connect("a").fetch(|request| request.max_wait_ms = 700).await;
        assert_eq!(partitions(&response).next().unwrap().error_code, ErrorCode::UnknownServerError.code());
        assert!(queue.host.mono().since_ms(started_at) >= 700);
    });
}
