//! What clients ask a simulated cluster, about a topic of one partition.

use klamm_host::sim::SimHost;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use klamm_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, RequestPartitionData, RequestTopicData, ResponsePartitionData,
};
use klamm_protocol::messages::fetch::FetchRequest;
use klamm_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponsePartition};
use klamm_protocol::messages::produce::PartitionProduceResponse;
use klamm_protocol::wire::Request;

use super::{Cluster, NODES, name};
use crate::peers::connection::{Peer, within};
use crate::security::Caller;
use crate::simulation::{batch, fetch_request, produce_request, values};

pub(super) const TOPIC: &str = "t";
/// So long a client waits for an answer.
pub(super) const ANSWER_MS_MAX: u64 = 5_000;

/// The answer of a node; `None` if it has none in time.
pub(super) async fn ask<R: Request>(client: &SimHost, node: i32, request: &R) -> Option<R::Response> {
    let asking = async {
        Peer::connect(client, &name(node), 9092, &Caller::plain("client".to_owned()))
            .await?
            .ask(request, 0)
            .await
    };
    within(client, ANSWER_MS_MAX, asking).await.ok().map(|(_, answer)| answer)
}

/// The topic's id and its partition, as `node` knows them.
pub(super) async fn look(client: &SimHost, node: i32) -> Option<(Uuid, MetadataResponsePartition)> {
    let topics = Some(vec![MetadataRequestTopic { name: Some(TOPIC.into()), ..Default::default() }]);
    let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
    let mut topic = ask(client, node, &request).await?.topics.pop()?;
    Some((topic.topic_id, topic.partitions.pop()?))
}

/// Sends one record with acks=all.
pub(super) async fn send(
    client: &SimHost,
    node: i32,
    topic_id: Uuid,
    value: &str,
) -> Option<PartitionProduceResponse> {
    let mut request = produce_request(TOPIC, 0, batch(&[value]));
    (request.topic_data[0].topic_id, request.timeout_ms) = (topic_id, 1_000);
    ask(client, node, &request).await?.responses.pop()?.partition_responses.pop()
}

pub(super) fn fetch(topic_id: Uuid, offset: usize) -> FetchRequest {
    let mut request = fetch_request(TOPIC, 0, offset as i64, 0);
    request.topics[0].topic_id = topic_id;
    request
}

pub(super) fn creation(topic: &'static str, replicas: &[i32]) -> CreateTopicsRequest {
    let minimum = replicas.len().min(2).to_string();
    let topic = CreatableTopic {
        name: topic.into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: vec![CreatableReplicaAssignment { partition_index: 0, broker_ids: replicas.to_vec() }],
        configs: vec![CreatableTopicConfig {
            name: "min.insync.replicas".into(),
            value: Some(minimum.into()),
        }],
    };
    CreateTopicsRequest { topics: vec![topic], timeout_ms: 5_000, ..Default::default() }
}

impl Cluster {
    pub(super) async fn ask<R: Request>(&mut self, node: i32, request: &R) -> Option<R::Response> {
        self.during(ask(&self.client.clone(), node, request)).await
    }

    pub(super) async fn look(&mut self, node: i32) -> Option<(Uuid, MetadataResponsePartition)> {
        self.during(look(&self.client.clone(), node)).await
    }

    /// What `node` answers to a record.
    pub(super) async fn send(&mut self, node: i32, topic_id: Uuid, value: &str) -> Option<ErrorCode> {
        let answer = self.during(send(&self.client.clone(), node, topic_id, value)).await?;
        Some(ErrorCode::of(answer.error_code))
    }

    /// The quorum, as its leader tells through `node`.
    pub(super) async fn quorum(&mut self, node: i32) -> Option<ResponsePartitionData> {
        let topic = RequestTopicData {
            topic_name: "__cluster_metadata".into(),
            partitions: vec![RequestPartitionData::default()],
        };
        self.ask(node, &DescribeQuorumRequest { topics: vec![topic] }).await?.topics.pop()?.partitions.pop()
    }

    /// Starts these nodes, and creates the topic on them; the first leads it.
    pub(super) async fn begin(&mut self, replicas: &[i32]) -> Uuid {
        replicas.iter().for_each(|node| self.start(*node));
        let running = NODES.into_iter().filter(|node| self.machine(*node).process.is_some()).count();
        self.until("serves", async |cluster| {
            let answer = cluster.ask(replicas[0], &MetadataRequest::default()).await;
            answer.is_some_and(|answer| answer.brokers.len() == running)
        })
        .await;
        let created =
            self.ask(replicas[0], &creation(TOPIC, replicas)).await.expect("answered").topics.remove(0);
        assert_eq!(created.error_code, 0);
        self.pass(1_000).await;
        created.topic_id
    }

    /// True if these nodes vote, each with all of the metadata.
    pub(super) async fn has_voters(&mut self, nodes: &[i32]) -> bool {
        self.quorum(nodes[0]).await.is_some_and(|quorum| {
            let voters = quorum.current_voters.iter().map(|voter| (voter.replica_id, voter.log_end_offset));
            voters.eq(nodes.iter().map(|node| (*node, quorum.high_watermark)))
        })
    }

    /// Ends all faults, and waits until all three vote and are in sync.
    pub(super) async fn calm(&mut self) {
        self.heal();
        self.until("calm", async |cluster| {
            cluster.start_all();
            for node in NODES {
                if cluster.look(node).await.is_none_or(|(_, partition)| partition.isr_nodes.len() < 3) {
                    return false;
                }
            }
            cluster.has_voters(&NODES).await
        })
        .await;
    }

    /// The topic's first `count` records at least, from whom `node` takes for its leader.
    pub(super) async fn read(&mut self, node: i32, count: usize) -> Vec<String> {
        let mut found = Vec::new();
        self.until("has all records", async |cluster| {
            if let Some((id, partition)) = cluster.look(node).await
                && let Some(answer) = cluster.ask(partition.leader_id, &fetch(id, found.len())).await
            {
                found.extend(values(&answer));
            }
            found.len() >= count
        })
        .await;
        found
    }
}
