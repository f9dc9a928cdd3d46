//! Decodes the records of `__consumer_offsets` and `__transaction_state` to JSON.
//!
//! Offset commits, consumer groups and transactions are decoded in full. Other records show only their type and group.

use bytes::Bytes;
use klamm_client::ConsumedRecord;
use klamm_protocol::messages::group_records as records;
use klamm_protocol::messages::transaction_records::TransactionLogValue;
use klamm_protocol::topics::{OFFSETS_TOPIC, TRANSACTION_TOPIC};
use klamm_protocol::wire::{Message, decode_data, decode_versioned};
use klamm_schema::JsonForm;
use serde_json::{Value, json};

use super::decode::{PARSED_BYTES_MAX, RecordPart};
use crate::format::iso_time;

const LEGACY_OFFSET_COMMIT: i16 = 0;
const OFFSET_COMMIT: i16 = 1;
const GROUP_METADATA: i16 = 2;
const CONSUMER_GROUP_METADATA: i16 = 3;
const CONSUMER_MEMBER_METADATA: i16 = 5;
const CONSUMER_TARGET_METADATA: i16 = 6;
const CONSUMER_TARGET_MEMBER: i16 = 7;
const CONSUMER_CURRENT_ASSIGNMENT: i16 = 8;
const CONSUMER_REGULAR_EXPRESSION: i16 = 16;

/// The states of a transaction, by their numbers.
const TRANSACTION_STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// The name of each record type, paired with the number at the start of its key.
const TYPES: [(i16, &str); 22] = [
    (LEGACY_OFFSET_COMMIT, "offset_commit"),
    (OFFSET_COMMIT, "offset_commit"),
    (GROUP_METADATA, "group_metadata"),
    (CONSUMER_GROUP_METADATA, "consumer_group_metadata"),
    (4, "consumer_group_partition_metadata"),
    (CONSUMER_MEMBER_METADATA, "consumer_group_member_metadata"),
    (CONSUMER_TARGET_METADATA, "consumer_group_target_assignment_metadata"),
    (CONSUMER_TARGET_MEMBER, "consumer_group_target_assignment_member"),
    (CONSUMER_CURRENT_ASSIGNMENT, "consumer_group_current_member_assignment"),
    (10, "share_group_member_metadata"),
    (11, "share_group_metadata"),
    (12, "share_group_target_assignment_metadata"),
    (13, "share_group_target_assignment_member"),
    (14, "share_group_current_member_assignment"),
    (15, "share_group_state_partition_metadata"),
    (CONSUMER_REGULAR_EXPRESSION, "consumer_group_regular_expression"),
    (17, "streams_group_metadata"),
    (19, "streams_group_member_metadata"),
    (20, "streams_group_target_assignment_metadata"),
    (21, "streams_group_target_assignment_member"),
    (22, "streams_group_current_member_assignment"),
    (23, "streams_group_topology"),
];

/// The key or the value does not have the form that its type requires.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("cannot decode the group record's {0}")]
pub struct MalformedRecord(&'static str);

type Result<T> = std::result::Result<T, MalformedRecord>;

const MALFORMED_KEY: MalformedRecord = MalformedRecord("key");

/// Returns the key and the value of a group record as JSON. The value repeats the key's fields, so that it can be read
/// without the key. A tombstone has `"deleted": true`.
///
/// # Errors
/// Fails if this is not a record of `__consumer_offsets`.
pub fn decode_group_record(key: &[u8], value: Option<&[u8]>, form: JsonForm) -> Result<[String; 2]> {
    let (record_type, key) = key.split_first_chunk().ok_or(MALFORMED_KEY)?;
    let record_type = i16::from_be_bytes(*record_type);
    let key = key_json(record_type, key).ok_or(MALFORMED_KEY)?;
    let mut value = match value {
        Some(bytes) => value_json(record_type, Bytes::copy_from_slice(bytes), form)?,
        None => json!({ "deleted": true }),
    };
    for (name, field) in key.as_object().into_iter().flatten() {
        value[name] = field.clone();
    }
    Ok([key.to_string(), value.to_string()])
}

/// Returns `None` unless the record is a valid one of an internal topic.
pub(super) fn decode_part(record: &ConsumedRecord<'_>, part: RecordPart, form: JsonForm) -> Option<String> {
    let value = record.value().filter(|_| part == RecordPart::Value);
    if value.is_some_and(|value| value.len() > PARSED_BYTES_MAX) {
        return None;
    }

    match record.topic() {
        OFFSETS_TOPIC => decode_group_record(record.key()?, value, form).ok()?.into_iter().nth(part as usize),
        TRANSACTION_TOPIC => Some(transaction_json(record.key()?, value, form)?.to_string()),
        _ => None,
    }
}

fn transaction_json(key: &[u8], value: Option<&[u8]>, form: JsonForm) -> Option<Value> {
    let (id, _) = read_string(key.strip_prefix(&[0, 0])?)?;
    let Some(value) = value else { return Some(json!({ "transactional_id": id })) };

    let value: TransactionLogValue = versioned(Bytes::copy_from_slice(value)).ok()?;
    let topics = value.transaction_partitions.iter().flatten();
    let topics =
        topics.map(|topic| json!({ "topic": topic.topic.as_str(), "partitions": topic.partition_ids }));
    Some(json!({
        "transactional_id": id,
        "state": TRANSACTION_STATES.get(value.transaction_status as usize),
        "producer_id": value.producer_id,
        "producer_epoch": value.producer_epoch,
        "timeout_ms": value.transaction_timeout_ms,
        "topics": Value::from_iter(topics),
        "start_timestamp": time_json(value.transaction_start_timestamp_ms, form),
        "update_timestamp": time_json(value.transaction_last_update_timestamp_ms, form),
    }))
}

fn time_json(time_ms: i64, form: JsonForm) -> Value {
    iso_time(time_ms).filter(|_| form == JsonForm::Readable).map_or(Value::from(time_ms), Value::from)
}

fn key_json(record_type: i16, bytes: &[u8]) -> Option<Value> {
    let Some((_, name)) = TYPES.iter().find(|(number, _)| *number == record_type) else {
        return Some(json!({ "type": "unknown", "record_type": record_type }));
    };

    // Every key starts with the group ID. In member records, the member ID follows.
    let (group, rest) = read_string(bytes)?;
    let mut key = json!({ "type": name, "group": group });
    if *name == "offset_commit" {
        let commit: records::OffsetCommitKey = decode_data(Bytes::copy_from_slice(bytes), 0).ok()?;
        key["topic"] = commit.topic.as_str().into();
        key["partition"] = commit.partition.into();
    } else if name.contains("member") {
        key["member"] = read_string(rest)?.0.into();
    } else if record_type == CONSUMER_REGULAR_EXPRESSION {
        key["regex"] = read_string(rest)?.0.into();
    }
    Some(key)
}

/// Reads a string with a 16-bit length prefix. Returns it and the remaining bytes.
fn read_string(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (text, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
    Some((str::from_utf8(text).ok()?, rest))
}

fn value_json(record_type: i16, bytes: Bytes, form: JsonForm) -> Result<Value> {
    let time = |time_ms| time_json(time_ms, form);
    Ok(match record_type {
        LEGACY_OFFSET_COMMIT | OFFSET_COMMIT => {
            let value: records::OffsetCommitValue = versioned(bytes)?;
            json!({
                "offset": value.offset,
                "leader_epoch": value.leader_epoch,
                "metadata": value.metadata.as_str(),
                "commit_timestamp": time(value.commit_timestamp),
            })
        }
        GROUP_METADATA => {
            let value: records::GroupMetadataValue = versioned(bytes)?;
            let members = value.members.iter().map(|member| {
                json!({
                    "member": member.member_id.as_str(),
                    "instance": member.group_instance_id.as_deref(),
                    "client": member.client_id.as_str(),
                    "host": member.client_host.as_str(),
                })
            });
            json!({
                "protocol_type": value.protocol_type.as_str(),
                "protocol": value.protocol.as_deref(),
                "generation": value.generation,
                "leader": value.leader.as_deref(),
                "state_timestamp": time(value.current_state_timestamp),
                "members": Value::from_iter(members),
            })
        }
        CONSUMER_GROUP_METADATA => {
            json!({ "epoch": versioned::<records::ConsumerGroupMetadataValue>(bytes)?.epoch })
        }
        CONSUMER_MEMBER_METADATA => {
            let value: records::ConsumerGroupMemberMetadataValue = versioned(bytes)?;
            json!({
                "instance": value.instance_id.as_deref(),
                "client": value.client_id.as_str(),
                "host": value.client_host.as_str(),
                "topics": Value::from_iter(value.subscribed_topic_names.iter().map(|name| name.as_str())),
                "regex": value.subscribed_topic_regex.as_deref(),
            })
        }
        CONSUMER_CURRENT_ASSIGNMENT => {
            let value: records::ConsumerGroupCurrentMemberAssignmentValue = versioned(bytes)?;
            let topics = value.assigned_partitions.iter();
            let assignment = topics.map(
                |topic| json!({ "topic_id": topic.topic_id.to_string(), "partitions": topic.partitions }),
            );
            json!({ "member_epoch": value.member_epoch, "assignment": Value::from_iter(assignment) })
        }
        CONSUMER_TARGET_METADATA => {
            let value: records::ConsumerGroupTargetAssignmentMetadataValue = versioned(bytes.clone())?;
            json!({ "value_bytes": bytes.len(), "assignment_epoch": value.assignment_epoch })
        }
        CONSUMER_TARGET_MEMBER => {
            let value: records::ConsumerGroupTargetAssignmentMemberValue = versioned(bytes.clone())?;
            let assignment = value.topic_partitions.iter().map(
                |topic| json!({ "topic_id": topic.topic_id.to_string(), "partitions": topic.partitions }),
            );
            json!({ "value_bytes": bytes.len(), "assignment": Value::from_iter(assignment) })
        }
        CONSUMER_REGULAR_EXPRESSION => {
            let value: records::ConsumerGroupRegularExpressionValue = versioned(bytes.clone())?;
            let topics = Value::from_iter(value.topics.iter().map(|name| name.as_str()));
            json!({ "value_bytes": bytes.len(), "topics": topics })
        }
        _ => json!({ "value_bytes": bytes.len() }),
    })
}

fn versioned<M: Message>(bytes: Bytes) -> Result<M> {
    Ok(decode_versioned(bytes).map_err(|_| MalformedRecord("value"))?.1)
}

#[cfg(test)]
mod tests {
    use klamm_protocol::wire::encode_versioned;

    use super::*;

    fn decoded(key: &[u8], value: Option<&[u8]>) -> Result<Value> {
        Ok(decode_group_record(key, value, JsonForm::Readable)?[1].parse().unwrap())
    }

    #[test]
    fn offset_commit_and_its_tombstone_include_the_partition() {
        let key = b"\0\x01\0\x01g\0\x01t\0\0\0\x02";
        let value = records::OffsetCommitValue { offset: 7, commit_timestamp: 1_500, ..Default::default() };
        let commit = decoded(key, Some(&encode_versioned(&value, 3).unwrap())).unwrap();
        assert_eq!(commit["offset"], 7);
        assert_eq!(commit["commit_timestamp"], "1970-01-01T00:00:01.500Z");
        let tombstone =
            json!({ "type": "offset_commit", "group": "g", "topic": "t", "partition": 2, "deleted": true });
        assert_eq!(decoded(key, None).unwrap(), tombstone);
        assert!((0..key.len()).all(|length| decoded(&key[..length], None).is_err()));
    }
}
