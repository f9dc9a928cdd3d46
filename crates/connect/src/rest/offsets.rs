//! The handlers that read and change a connector's offsets (KIP-875).

use klamm_client::{ErrorCode, Offsets, Partitions, TopicPartition};
use klamm_http::lenient::from_object;
use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value as Json, json};

use super::connectors::find;
use super::request::{ApiError, ApiResult, Reply};
use crate::connectors::Class;
use crate::settings::Problem;
use crate::store::{SourceState, TargetState};
use crate::task::{PartitionOffsets, Sink, Source};
use crate::worker::{Role, Shared, Validation};

/// A partition and its new offset, which is null if the offset is to be deleted.
pub type OffsetChange = (Json, Json);

#[derive(Serialize, Deserialize)]
struct SinkPartition<'a> {
    kafka_topic: &'a str,
    #[serde(deserialize_with = "non_negative")]
    kafka_partition: i64,
}

#[derive(Serialize, Deserialize)]
struct SinkOffset {
    #[serde(deserialize_with = "non_negative")]
    kafka_offset: i64,
}

pub async fn list(worker: &Shared, name: &str) -> ApiResult {
    let connector = find(worker, name).await?;
    let offsets = if Class::of(&connector.config).is_none_or(|class| class.is_source) {
        worker.offsets.read_all(name).await?
    } else {
        let mut validation = Validation::offline(worker, name, &connector.config);
        let Role::Sink(sink, settings) = role(&mut validation)? else { unreachable!("the class is a sink") };
        let offsets = sink_offsets(worker, &*sink, &settings.group)
            .await
            .map_err(|error| redact(&validation, error))?;
        let entry = |(partition, offset): (TopicPartition, i64)| {
            (
                json!(SinkPartition {
                    kafka_topic: &partition.topic,
                    kafka_partition: partition.partition.into()
                }),
                json!(SinkOffset { kafka_offset: offset }),
            )
        };
        offsets.into_iter().map(entry).collect()
    };

    let offsets: Json = offsets
        .into_iter()
        .map(|(partition, offset)| json!({ "partition": partition, "offset": offset }))
        .collect();
    Reply::ok(json!({ "offsets": offsets }))
}

/// Parses the body of a request that changes offsets.
pub fn offset_changes(body: &Json) -> ApiResult<Vec<OffsetChange>> {
    let items = body["offsets"].as_array().filter(|items| !items.is_empty());
    let items = items
        .ok_or_else(|| ApiError::bad_request("The body must have a list of offsets that is not empty"))?;
    let change = |item: &Json| match (&item["partition"], item.get("offset")) {
        (partition @ Json::Object(_), Some(offset @ (Json::Object(_) | Json::Null))) => {
            Ok((partition.clone(), offset.clone()))
        }
        _ => Err(ApiError::bad_request(
            "Each item needs a partition, which is an object, and an offset, which is an object or null",
        )),
    };
    items.iter().map(change).collect()
}

/// Applies the changes. Without any, it deletes all offsets.
pub async fn alter(worker: &Shared, name: &str, changes: Option<Vec<OffsetChange>>) -> ApiResult {
    let connector = find(worker, name).await?;
    if connector.target != TargetState::Stopped {
        return Err(ApiError::bad_request(format!(
            "Connectors must be in the STOPPED state before their offsets can be modified; use PUT /connectors/{name}/stop"
        )));
    }
    let verb = if changes.is_some() { "altered" } else { "reset" };
    let mut validation = Validation::offline(worker, name, &connector.config);
    let outcome = match role(&mut validation)? {
        Role::Source(source, _) => alter_source(worker, name, &*source, changes).await,
        Role::Sink(sink, settings) => alter_sink(worker, &*sink, &settings.group, changes).await,
    };
    outcome.map_err(|error| redact(&validation, error))?;
    Reply::ok(json!({ "message": format!("The offsets for this connector have been {verb} successfully") }))
}

async fn alter_source(
    worker: &Shared,
    name: &str,
    source: &dyn Source,
    changes: Option<Vec<OffsetChange>>,
) -> ApiResult<()> {
    /// The task's owner fences all producers once when it stops the connector, which may happen during this request.
    const ATTEMPTS_MAX: u32 = 3;
    for (partition, offset) in changes.iter().flatten().filter(|(_, offset)| !offset.is_null()) {
        if *partition != source.partition() {
            return Err(ApiError::bad_request(format!(
                "The partition of this connector is {}",
                source.partition()
            )));
        }
        source.check_offset(offset).map_err(ApiError::bad_request)?;
    }
    let mut outcome = Ok(());
    for _ in 0..ATTEMPTS_MAX {
        outcome = write_source_offsets(worker, name, changes.clone()).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

async fn write_source_offsets(
    worker: &Shared,
    name: &str,
    changes: Option<Vec<OffsetChange>>,
) -> ApiResult<()> {
    let mut producer = worker.offsets.take_over(worker.cluster.bootstrap.clone(), name).await?;
    let changes = match changes {
        Some(changes) => changes,
        None => worker
            .offsets
            .read_all(name)
            .await?
            .into_iter()
            .map(|(partition, _)| (partition, Json::Null))
            .collect(),
    };
    let transaction = producer.begin().await?;
    for (partition, offset) in &changes {
        worker.offsets.write(&transaction, name, partition, offset, &SourceState::new()).await?;
    }
    Ok(transaction.commit().await.map_err(klamm_client::Error::from)?)
}

async fn alter_sink(
    worker: &Shared,
    sink: &dyn Sink,
    group: &str,
    changes: Option<Vec<OffsetChange>>,
) -> ApiResult<()> {
    let changes: Vec<_> = match changes {
        Some(changes) => changes.iter().map(sink_change).collect::<ApiResult<_>>()?,
        None => {
            sink_offsets(worker, sink, group).await?.into_keys().map(|partition| (partition, None)).collect()
        }
    };
    let admin = &worker.cluster.admin;

    // The group is changed first, because the broker refuses while a task is still running.
    let altered: Offsets = changes
        .iter()
        .filter_map(|(partition, offset)| Some((partition.clone(), (*offset)?.into())))
        .collect_ordered();
    if !altered.is_empty() {
        match admin.alter_group_offsets(group, altered).await.and_then(|results| results.all()) {
            Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {
                return Err(ApiError::bad_request(error));
            }
            outcome => _ = outcome?,
        }
    }

    let deleted: Partitions = changes
        .iter()
        .filter(|(_, offset)| offset.is_none())
        .map(|(partition, _)| partition.clone())
        .collect_ordered();
    if !deleted.is_empty()
        && let Err(error) = admin.delete_group_offsets(group, deleted).await.and_then(|results| results.all())
        && !matches!(
            error.code(),
            Some(ErrorCode::GROUP_ID_NOT_FOUND | ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)
        )
    {
        return Err(error.into());
    }

    Ok(sink.alter_offsets(&changes).await?)
}

fn sink_change((partition, offset): &OffsetChange) -> ApiResult<(TopicPartition, Option<i64>)> {
    let parse = || {
        let SinkPartition { kafka_topic, kafka_partition } = from_object(partition)?;
        let offset =
            if offset.is_null() { None } else { Some(from_object::<SinkOffset>(offset)?.kafka_offset) };
        Some((TopicPartition::new(kafka_topic, kafka_partition.try_into().ok()?), offset))
    };
    parse().ok_or_else(|| {
        ApiError::bad_request(
            "A sink's partition has kafka_topic and kafka_partition, and its offset has kafka_offset",
        )
    })
}

/// Reads an integer that may be given as a string.
fn non_negative<'a, D: Deserializer<'a>>(field: D) -> Result<i64, D::Error> {
    let json = Json::deserialize(field)?;
    let number = json.as_i64().or_else(|| json.as_str()?.parse().ok());
    number.filter(|number| *number >= 0).ok_or_else(|| serde::de::Error::custom("expected 0 or more"))
}

async fn sink_offsets(worker: &Shared, sink: &dyn Sink, group: &str) -> ApiResult<PartitionOffsets> {
    let committed = worker.cluster.admin.group_offsets([group]).await?.one()?;
    let mut offsets: PartitionOffsets =
        committed.into_iter().map(|(partition, commit)| (partition, commit.offset)).collect_ordered();
    offsets.extend(sink.stored_offsets().await?);
    Ok(offsets)
}

pub fn role(validation: &mut Validation) -> ApiResult<Role> {
    let plan =
        validation.plan.take().ok_or_else(|| ApiError::new(500, Problem::join(&validation.problems)))?;
    Ok(plan.role)
}

fn redact(validation: &Validation, error: ApiError) -> ApiError {
    ApiError { message: validation.secrets.redact(&error.message), ..error }
}
