//! Copies the records that a share group has given up on to its dead-letter topic (KIP-1191), whichever
//! broker leads that topic.
//!
//! Delivery is at least once: a crash between the copy and the next state write causes the records to be
//! copied again.
//!
//! **Invariant:** a record is archived without a copy only if the settings or the topic reject the copy.
//! While the topic is merely unavailable, the record waits.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::config::ConfigValue;
use klamm_cluster::controller::NewTopic;
use klamm_cluster::image::ConfigResource;
use klamm_coordinator::share_partition::{DeadLetters, Finished, Reason, Rules, ShareConfig, SharePartition};
use klamm_host::{Host, Pool};
use klamm_log::AppendOrigin;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{NodeId, PartitionIndex};
use klamm_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use klamm_protocol::records::{Scratch, validate_produce};
use klamm_protocol::wire::Records;
use klamm_storage::partition::AppendFailure;
use klamm_storage::partition::registry::{Missing, Topic};

use super::letter::{Letters, Written};
use super::persister;
use crate::broker::Broker;
use crate::broker::share_partitions::partition::LivePartition;
use crate::kraft::topic_names;
use crate::request::append_error_code;

/// The delays between attempts. The last one repeats.
const PAUSES_MS: [u64; 4] = [1_000, 2_000, 4_000, 8_000];
/// The replication factor of a dead-letter topic that this broker creates, if the cluster has that many
/// brokers.
const REPLICAS: usize = 3;
/// The timeout of one attempt. The group's in-flight window cannot advance until the attempt ends.
const ATTEMPT_MS_MAX: u16 = 10_000;
/// The topic config that allows brokers to write a group's dead letters to the topic.
const TOPIC_ENABLE: &str = "errors.deadletterqueue.group.enable";

#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("{0}")]
    Setting(&'static str),
    #[error("the dead-letter topic rejected the records: {0}")]
    Refused(ErrorCode),
    #[error("cannot write to the dead-letter topic: {0}")]
    Passing(ErrorCode),
}

impl From<ErrorCode> for CopyError {
    fn from(code: ErrorCode) -> Self {
        match code {
            ErrorCode::InvalidRecord
            | ErrorCode::MessageTooLarge
            | ErrorCode::RecordListTooLarge
            | ErrorCode::TopicAuthorizationFailed => Self::Refused(code),
            _ => Self::Passing(code),
        }
    }
}

/// Copies dead letters until the future is dropped.
pub(super) async fn run<H: Host>(broker: &Broker<H>, live: &Arc<LivePartition>) {
    loop {
        live.dead_letters_due.notified().await;
        let taken = live.change(SharePartition::take_dead_letters).unwrap_or_default();
        let mut left = VecDeque::from(taken.clone());
        // Box this rarely used future so that it does not enlarge the task.
        if let Err(error) = Box::pin(copy_all(broker, live, &mut left)).await {
            let count = count_of(&left);
            broker.in_flight.metrics.failed_dead_letters.inc_by(count);
            tracing::error!(
                group = &*live.key.group, topic = %live.log.topic, partition = %live.log.index,
                offset = left.front().map(|first| first.offsets.start.0), count, %error,
                "archiving records without copying them to the dead-letter topic"
            );
        }
        live.change(|machine| taken.into_iter().for_each(|letters| machine.copied(letters.offsets)));
    }
}

/// Warns if `finished` gave up on records while dead letters are disabled, because a user who configured a
/// dead-letter topic expects to find them there.
pub(super) fn warn_if_switched_off<H: Host>(
    broker: &Broker<H>,
    live: &LivePartition,
    rules: &Rules,
    finished: &Finished,
) {
    let is_given_up =
        |(reason, _): &(Reason, _)| matches!(reason, Reason::Rejected | Reason::DeliveryCountExceeded);
    if !rules.has_dead_letters
        && finished.archived.iter().any(is_given_up)
        && ShareConfig::of(&broker.image.load(), &live.key.group).dead_letter_topic().is_some()
        && broker.in_flight.complaints.refused(broker.host.mono())
    {
        tracing::warn!(
            group = &*live.key.group,
            "records are archived without dead letters; to enable them, run `kafka-features upgrade \
             --feature share.version=2`"
        );
    }
}

fn count_of(letters: &VecDeque<DeadLetters>) -> u64 {
    letters.iter().map(|it| it.offsets.end.0.abs_diff(it.offsets.start.0)).sum()
}

/// Copies the dead letters in `remaining`, removing each one once it is copied.
async fn copy_all<H: Host>(
    broker: &Broker<H>,
    live: &Arc<LivePartition>,
    left: &mut VecDeque<DeadLetters>,
) -> Result<(), CopyError> {
    let after = |ms| broker.host.sleep_until(broker.host.mono().plus_ms(ms));
    let mut failed_count = 0;
    while !left.is_empty() {
        let copied = tokio::select! { biased;
            copied = copy_batch(broker, live, left.clone()) => copied,
            () = after(ATTEMPT_MS_MAX.into()) => Err(ErrorCode::RequestTimedOut.into()),
        };
        match copied {
            Ok(rest) => {
                broker.in_flight.metrics.dead_letters.inc_by(count_of(left) - count_of(&rest));
                *left = rest;
                failed_count = 0;
            }
            Err(error @ CopyError::Passing(_)) => {
                if failed_count >= PAUSES_MS.len() && broker.in_flight.complaints.refused(broker.host.mono())
                {
                    tracing::warn!(
                        group = &*live.key.group, topic = %live.log.topic, partition = %live.log.index, %error,
                        "records are waiting for their dead-letter topic and blocking the queue; \
                         restore the topic, or unset errors.deadletterqueue.topic.name to drop them"
                    );
                }
                after(PAUSES_MS[failed_count.min(PAUSES_MS.len() - 1)]).await;
                failed_count += 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Copies as many dead letters as fit in one batch, and returns the rest.
async fn copy_batch<H: Host>(
    broker: &Broker<H>,
    live: &Arc<LivePartition>,
    left: VecDeque<DeadLetters>,
) -> Result<VecDeque<DeadLetters>, CopyError> {
    let topic = destination(broker, &live.key.group).await?;
    let image = broker.image.load_full();
    let config = topic.config.load_full();
    let partitions = &image.topic(topic.id).ok_or(ErrorCode::UnknownTopicOrPartition)?.partitions;
    let index = PartitionIndex(live.log.index.0.checked_rem(partitions.len() as i32).unwrap_or(0));
    let leader = partitions.get(&index).ok_or(ErrorCode::UnknownTopicOrPartition)?.leader;
    let letters = Letters {
        live: live.clone(),
        left,
        copies_records: ShareConfig::of(&image, &live.key.group).copies_records(),
        batch_bytes_max: usize::try_from(config.max_message_bytes.min(config.segment_bytes)).unwrap_or(0),
        now: broker.host.wall(),
    };
    let Written { batch, left, bare_offsets } =
        broker.host.offload(Pool::ColdRead, move || letters.into_batch()).await;
    if leader == broker.config.node_id {
        append(broker, &topic, index, batch).await?;
    } else {
        produce(broker, leader, &topic, index, batch).await?;
    }
    broker.in_flight.metrics.bare_dead_letters.inc_by(bare_offsets.len() as u64);
    if let Some(first) = bare_offsets.first()
        && broker.in_flight.complaints.refused(broker.host.mono())
    {
        tracing::warn!(
            group = &*live.key.group, topic = %live.log.topic, partition = %live.log.index,
            offset = first.0, count = bare_offsets.len(),
            "dead letters were written without key and value, because their records are deleted or \
             exceed the dead-letter topic's max.message.bytes"
        );
    }
    Ok(left)
}

/// Returns the group's dead-letter topic if brokers may write to it. Creates the topic if that is allowed.
async fn destination<H: Host>(broker: &Broker<H>, group: &Arc<str>) -> Result<Arc<Topic>, CopyError> {
    let image = broker.image.load_full();
    let layers = broker.layers.load_full();
    let name = ShareConfig::of(&image, group).dead_letter_topic();
    let name = name.filter(|name| topic_names::is_valid(name) && !name.starts_with("__"));
    let name =
        name.ok_or(CopyError::Setting("errors.deadletterqueue.topic.name is not a valid topic name"))?;
    if let Some(ConfigValue::String(prefix)) = layers.value("errors.deadletterqueue.topic.name.prefix")
        && !name.starts_with(&prefix)
    {
        return Err(CopyError::Setting(
            "the dead-letter topic's name does not start with errors.deadletterqueue.topic.name.prefix",
        ));
    }
    if image.topic_by_name(name).is_none() {
        if layers.value("errors.deadletterqueue.auto.create.topics.enable")
            != Some(ConfigValue::Boolean(true))
        {
            return Err(CopyError::Setting("the dead-letter topic does not exist"));
        }
        let configs = [(TOPIC_ENABLE, "true"), ("message.timestamp.type", "CreateTime")];
        let default = usize::try_from(broker.config.default_replication_factor).unwrap_or(1);
        let replication_factor =
            i16::try_from(image.brokers().len().min(REPLICAS).max(default)).unwrap_or(-1);
        persister::create_topic(
            broker,
            NewTopic { replication_factor, ..persister::new_topic(name, &configs) },
        )
        .await;
    }
    let image = broker.image.load();
    let topic = image.topic_by_name(name).and_then(|topic| broker.topics.load().by_id(topic.id).cloned());
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    match image.config_value(&ConfigResource::topic(name), TOPIC_ENABLE) {
        Some(text) if text.trim().eq_ignore_ascii_case("true") => Ok(topic),
        _ => Err(CopyError::Setting(
            "the dead-letter topic does not have errors.deadletterqueue.group.enable=true",
        )),
    }
}

/// Appends to a local partition, like a producer with `acks=all`.
async fn append<H: Host>(
    broker: &Broker<H>,
    topic: &Topic,
    index: PartitionIndex,
    batch: Bytes,
) -> Result<(), ErrorCode> {
    let partition = topic.partition(index).map_err(Missing::error_code)?;
    if !partition.has_enough_in_sync() {
        return Err(ErrorCode::NotEnoughReplicas);
    }
    let rules = topic.produce_rules(broker.host.wall(), *ApiKey::Produce.versions().end());
    // The topic's configuration may require compression.
    let validate = move || validate_produce(&batch, &rules, &mut Scratch::new());
    let batch = broker.host.offload(Pool::Cpu, validate).await.map_err(|reject| reject.error_code())?;
    let deadline = broker.host.mono().plus_ms(ATTEMPT_MS_MAX.into());
    match partition.append_one(&broker.host, batch, AppendOrigin::Client, true, deadline).await {
        Ok(_) => Ok(()),
        Err(AppendFailure::Refused(error)) => Err(append_error_code(&error)),
        Err(AppendFailure::Closed | AppendFailure::TimedOut) => Err(ErrorCode::NotLeaderOrFollower),
    }
}

async fn produce<H: Host>(
    broker: &Broker<H>,
    leader: NodeId,
    topic: &Topic,
    index: PartitionIndex,
    batch: Bytes,
) -> Result<(), ErrorCode> {
    let partition = PartitionProduceData { index: index.0, records: Some(Records::Inline(batch)) };
    let topic = TopicProduceData {
        name: topic.name.to_string().into(),
        topic_id: topic.id.0,
        partition_data: vec![partition],
    };
    let request = ProduceRequest {
        acks: -1,
        timeout_ms: ATTEMPT_MS_MAX.into(),
        topic_data: vec![topic],
        ..Default::default()
    };
    let response = broker.brokers.produce(&broker.image.load_full(), leader, &request).await?;
    let answer = response.responses.first().and_then(|topic| topic.partition_responses.first());
    ErrorCode::check(answer.ok_or(ErrorCode::UnknownServerError)?.error_code)
}
