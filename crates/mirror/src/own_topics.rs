//! Reads and writes the topics in which the mirror keeps its own state on the target. Each has one partition.

use std::time::Duration;

use bytes::Bytes;
use klamm_client::{Admin, Error, NewTopic, Position, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use tokio::time::{Instant, sleep};

use crate::clusters::has_code;

/// The number of replicas that a topic has at least, if the target has that many brokers.
pub(crate) const REPLICAS_MIN: usize = 3;
const NEW_TOPIC_WAIT: Duration = Duration::from_secs(5);

/// Passes the key and the value of each record to `visit`. A topic that does not exist has none.
pub(crate) async fn read(
    target: &Admin,
    topic: &str,
    mut visit: impl FnMut(&[u8], Option<&[u8]>),
) -> Result<(), Error> {
    let partition = TopicPartition::new(topic, 0);
    let end = match target.offsets([partition.clone()], Position::End).await?.one() {
        Err(error) if has_code(&error, ErrorCode::UnknownTopicOrPartition) => 0,
        end => end?,
    };

    let mut offset = 0;
    while offset < end {
        let (records, next) = target.read_batches(&partition, offset).await?;
        records.iter().for_each(|record| visit(record.key().unwrap_or_default(), record.value()));
        offset = Some(next)
            .filter(|next| *next > offset)
            .ok_or_else(|| Error::Invalid(format!("{topic} cannot be read yet")))?;
    }
    Ok(())
}

/// Appends a batch, and creates the topic if necessary. It is compacted, and takes batches of any size.
pub(crate) async fn append(target: &Admin, topic: &str, batch: Bytes) -> Result<(), Error> {
    let deadline = Instant::now() + NEW_TOPIC_WAIT;
    loop {
        match target.append_batch(&TopicPartition::new(topic, 0), batch.clone()).await {
            Err(error)
                if has_code(&error, ErrorCode::UnknownTopicOrPartition) && Instant::now() < deadline =>
            {
                create(target, topic).await?
            }
            result => return result,
        }
    }
}

async fn create(target: &Admin, name: &str) -> Result<(), Error> {
    let replica_count = target.registered_brokers().await?.len().min(REPLICAS_MIN) as i16;
    let topic = NewTopic::new(name)
        .partitions(1)
        .replication_factor(replica_count)
        .config("cleanup.policy", "compact")
        .config("max.message.bytes", i32::MAX)
        .config("segment.bytes", 128 << 20)
        .config("segment.ms", 600_000);
    match target.create_topics([topic]).await?.one() {
        // The brokers learn of a new topic a moment after it has been created.
        Err(error) if has_code(&error, ErrorCode::TopicAlreadyExists) => sleep(NEW_TOPIC_WAIT / 50).await,
        created => drop(created?),
    }
    Ok(())
}
