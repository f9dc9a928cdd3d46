//! Leader hints (KIP-951). When a client sends a request to the wrong broker, the response names the current
//! leader and its endpoint, so the client does not have to refresh its metadata first.

use std::collections::BTreeSet;

use klamm_cluster::image::{MetadataImage, TopicImage};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::{fetch, produce, share_acknowledge, share_fetch};

use crate::broker::Broker;

/// The first Produce version with leader hints.
const PRODUCE_VERSION_MIN: i16 = 10;
/// The first Fetch version with leader hints.
const FETCH_VERSION_MIN: i16 = 16;

/// Adds hints to the partitions of a Produce response that failed with a leadership error.
pub(super) fn add_to_produce(
    broker: &Broker,
    listener: &str,
    version: i16,
    response: &mut produce::ProduceResponse,
) {
    if version < PRODUCE_VERSION_MIN {
        return;
    }

    let image = newest_image(broker);
    let mut leaders = BTreeSet::new();
    for topic in &mut response.responses {
        let topic_image = find_topic(&image, &topic.name, topic.topic_id);
        for partition in &mut topic.partition_responses {
            let Some((leader, epoch)) = leader_hint(topic_image, partition.index, partition.error_code)
            else {
                continue;
            };
            partition.current_leader =
                produce::LeaderIdAndEpoch { leader_id: leader.0, leader_epoch: epoch.0 };
            leaders.insert(leader);
        }
    }

    let endpoints = endpoints(&image, listener, leaders);
    response.node_endpoints = endpoints
        .map(|(node_id, host, port)| produce::NodeEndpoint {
            node_id,
            host: host.into(),
            port,
            ..Default::default()
        })
        .collect();
}

/// Adds hints to the partitions of a Fetch response that failed with a leadership error.
pub(super) fn add_to_fetch(
    broker: &Broker,
    listener: &str,
    version: i16,
    response: &mut fetch::FetchResponse,
) {
    if version < FETCH_VERSION_MIN {
        return;
    }

    let image = newest_image(broker);
    let mut leaders = BTreeSet::new();
    for topic in &mut response.responses {
        let topic_image = find_topic(&image, &topic.topic, topic.topic_id);
        for partition in &mut topic.partitions {
            let hint = leader_hint(topic_image, partition.partition_index, partition.error_code);
            let Some((leader, epoch)) = hint else { continue };
            partition.current_leader = fetch::LeaderIdAndEpoch { leader_id: leader.0, leader_epoch: epoch.0 };
            leaders.insert(leader);
        }
    }

    let endpoints = endpoints(&image, listener, leaders);
    response.node_endpoints = endpoints
        .map(|(node_id, host, port)| fetch::NodeEndpoint {
            node_id,
            host: host.into(),
            port,
            ..Default::default()
        })
        .collect();
}

/// Defines a function like [`add_to_fetch`] for a share group response, given the fields that hold a
/// partition's errors.
macro_rules! add_to_share {
    ($name:ident, $api:ident::$response:ident, $($error:ident),+) => {
        pub(super) fn $name(broker: &Broker, listener: &str, response: &mut $api::$response) {
            let mut image = None;
            let mut leaders = BTreeSet::new();
            let error = ErrorCode::NotLeaderOrFollower.code();
            for topic in &mut response.responses {
                for partition in topic.partitions.iter_mut().filter(|partition| $(partition.$error == error)||+) {
                    let topic_image = find_topic(image.get_or_insert_with(|| newest_image(broker)), "", topic.topic_id);
                    let (leader, epoch) = leader_hint(topic_image, partition.partition_index, error).unwrap_or_default();
                    partition.current_leader = $api::LeaderIdAndEpoch { leader_id: leader.0, leader_epoch: epoch.0 };
                    leaders.insert(leader);
                }
            }
            let Some(image) = image else { return };
            response.node_endpoints = endpoints(&image, listener, leaders)
                .map(|(node_id, host, port)| $api::NodeEndpoint { node_id, host: host.into(), port, rack: None })
                .collect();
        }
    };
}

add_to_share!(add_to_share_fetch, share_fetch::ShareFetchResponse, error_code, acknowledge_error_code);
add_to_share!(add_to_share_acknowledge, share_acknowledge::ShareAcknowledgeResponse, error_code);

fn find_topic<'a>(image: &'a MetadataImage, name: &str, id: Uuid) -> Option<&'a TopicImage> {
    let topic = if id == Uuid::ZERO { image.topic_by_name(name) } else { image.topic(TopicId(id)) };
    topic.map(|topic| &**topic)
}

/// Returns the partition's leader and leader epoch if `error_code` is a leadership error.
fn leader_hint(topic: Option<&TopicImage>, partition: i32, error_code: i16) -> Option<(NodeId, LeaderEpoch)> {
    let is_leadership_error = [ErrorCode::NotLeaderOrFollower, ErrorCode::FencedLeaderEpoch]
        .iter()
        .any(|error| error.code() == error_code);
    if !is_leadership_error {
        return None;
    }
    let partition = topic?.partitions.get(&PartitionIndex(partition))?;
    Some((partition.leader, partition.leader_epoch))
}

fn endpoints<'a>(
    image: &'a MetadataImage,
    listener: &'a str,
    leaders: BTreeSet<NodeId>,
) -> impl Iterator<Item = (i32, String, i32)> + 'a {
    leaders.into_iter().filter_map(move |leader| {
        let endpoint = image.broker(leader)?.endpoint(listener)?;
        Some((leader.0, endpoint.host.to_string(), i32::from(endpoint.port)))
    })
}

/// Returns the most recent metadata. A partition fails its waiting requests as soon as it learns of a new
/// leader, which is before the broker's own image shows the change.
fn newest_image(broker: &Broker) -> MetadataImage {
    match broker.controller.remote() {
        Some(controller) => controller.observed().borrow().image.clone(),
        None => MetadataImage::clone(&broker.image.load()),
    }
}
