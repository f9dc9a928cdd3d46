//! Tests what followers and controllers say about partitions, voters and users.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, Uuid};
use klamm_protocol::messages::describe_delegation_token::DescribeDelegationTokenRequest;
use klamm_protocol::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use klamm_protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use klamm_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use klamm_protocol::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;
use klamm_protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};

use super::{CONTROLLER, NODES, STATIC_QUORUM, host_name, run};
use crate::peers::connection::Peer;
use crate::security::OutboundIdentity;

#[test]
fn a_follower_describes_its_producers_and_checks_an_epoch_before_its_role() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        let topics = vec![TopicRequest { name: "t".into(), partition_indexes: vec![0] }];
        let response = cluster.send_request(2, &DescribeProducersRequest { topics }).await.unwrap();
        assert_eq!(response.topics[0].partitions[0].error_code, 0);

        for (current_leader_epoch, expected) in
            [(0, ErrorCode::NotLeaderOrFollower), (1, ErrorCode::UnknownLeaderEpoch)]
        {
            let partitions = vec![ListOffsetsPartition { current_leader_epoch, ..Default::default() }];
            let topics = vec![ListOffsetsTopic { name: "t".into(), partitions }];
            let response =
                cluster.send_request(2, &ListOffsetsRequest { topics, ..Default::default() }).await;
            assert_eq!(response.unwrap().topics[0].partitions[0].error_code, expected.code());

            let partitions = vec![OffsetForLeaderPartition { current_leader_epoch, ..Default::default() }];
            let topics = vec![OffsetForLeaderTopic { topic: "t".into(), partitions }];
            let response =
                cluster.send_request(2, &OffsetForLeaderEpochRequest { topics, ..Default::default() }).await;
            assert_eq!(response.unwrap().topics[0].partitions[0].error_code, expected.code());
        }
    });
}

#[test]
fn a_controller_describes_users_tokens_and_static_voters() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        let quorum = cluster.describe_quorum(1).await.unwrap();
        assert!(quorum.current_voters.iter().map(|voter| voter.replica_directory_id).eq([Uuid::ZERO; 3]));

        let client = cluster.client.clone();
        let describe = async {
            let identity = OutboundIdentity::plain("client".to_owned());
            let peer = Peer::connect(&client, &host_name(quorum.leader_id), 9093, &identity).await.unwrap();
            let (peer, users) = peer.send(&DescribeUserScramCredentialsRequest::default(), 0).await.unwrap();
            let (_, tokens) = peer.send(&DescribeDelegationTokenRequest::default(), 0).await.unwrap();
            [users.error_code, tokens.error_code].map(ErrorCode::of)
        };
        assert_eq!(
            cluster.drive(describe).await,
            [ErrorCode::None, ErrorCode::DelegationTokenRequestNotAllowed]
        );
    });
}

#[test]
fn a_broker_knows_the_end_of_each_move_that_it_no_longer_lists() {
    run(1, &[], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start(CONTROLLER);
        cluster.start(3);
        cluster.start(2);
        cluster.start_with_topic(&[1]).await;
        cluster.machine(3).disk.set_slow("/data", 150);
        cluster.reassign("t", 0, &[2]).await;

        let list = ListPartitionReassignmentsRequest::default();
        cluster
            .wait_until("the move has ended", async |cluster| {
                cluster.send_request(1, &list).await.unwrap().topics.is_empty()
            })
            .await;
        assert!(cluster.send_request(3, &list).await.unwrap().topics.is_empty());
        assert_eq!(cluster.partition_states(3, "t")[0].replicas, [NodeId(2)]);
    });
}
