//! The part of Produce that concerns scheduled records.
//!
//! | Error | Cause |
//! |---|---|
//! | `INVALID_RECORD` | A scheduling header is missing or invalid, the target would reject the record, or the header was sent to a topic that would ignore it. |
//! | `POLICY_VIOLATION` | The target is missing, or its scheduling is turned off. |

use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::records::{ProduceRules, ValidatedBatch};
use klamm_protocol::schedule::{
    ENABLE_SETTING, ScheduleRules, check_scheduled, check_unscheduled, schedule_topic_of, target_of,
};
use klamm_storage::partition::registry::Topic;

use super::PartitionRejection;
use crate::broker::Broker;

/// Checks the headers of a valid batch, if `topic` has anything to do with scheduling.
pub(super) fn check<H: Host>(
    broker: &Broker<H>,
    topic: &Topic,
    batch: &ValidatedBatch,
    rules: &ProduceRules,
) -> Result<(), PartitionRejection> {
    let config = topic.config.load();
    let Some(target_name) = target_of(&topic.name) else {
        if config.schedule_enable {
            check_unscheduled(batch, rules, &|| format!("write to {}", schedule_topic_of(&topic.name)))?;
        }
        return Ok(());
    };

    // A producer that starts too early can create an ordinary topic with this name.
    if !config.is_schedule_topic {
        let advice = || format!("delete this topic, and set {ENABLE_SETTING}=true on {target_name}");
        return Ok(check_unscheduled(batch, rules, &advice)?);
    }

    let target = broker.topics.load().by_name(target_name).map(|target| target.config.load_full());
    let Some(target) = target.filter(|target| target.schedule_enable) else {
        let message = format!("records can be scheduled only while {target_name} has {ENABLE_SETTING}=true");
        return Err(PartitionRejection { message: Some(message), ..ErrorCode::PolicyViolation.into() });
    };
    let decompressed_bytes_max = usize::try_from(target.max_decompressed_message_bytes).unwrap_or(0);
    let target = ScheduleRules {
        delay_ms_max: target.schedule_delay_ms_max,
        needs_key: target.cleanup_policy.compact,
        record_bytes_max: target.accepted_payload_bytes().min(decompressed_bytes_max),
    };
    Ok(check_scheduled(batch, rules, &target)?)
}
