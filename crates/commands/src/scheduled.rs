//! What the commands share about scheduled records.

mod pending;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use klamm_client::admin::{AdminResults, ConfigKind, ConfigResource, ScheduledRecords, TopicDescription};
use klamm_client::{Admin, ErrorCode, Record, TopicPartition};
use klamm_protocol::schedule::{ENABLE_SETTING, IS_SCHEDULE_SETTING, schedule_topic_of, target_of};

pub(crate) use self::pending::ListPending;
use crate::support::report::{counted, row};
use crate::support::session::Session;
use crate::support::spec;

/// The flags of `klamm produce` that schedule its records.
#[derive(Args)]
pub(crate) struct Timing {
    /// Deliver the records at this time: 2026-01-31T12:00:00Z, a local time, or epoch milliseconds.
    #[arg(long, value_name = "TIME", value_parser = spec::instant_ms, conflicts_with_all = ["delay", "timestamp"])]
    at: Option<i64>,
    /// Deliver each record after this delay, such as 30s or 2h. The topic needs klamm.schedule.enable=true.
    #[arg(long, value_name = "DURATION", value_parser = spec::duration_with_unit, conflicts_with = "timestamp")]
    delay: Option<Duration>,
}

impl Timing {
    pub(crate) fn is_set(&self) -> bool {
        self.at.is_some() || self.delay.is_some()
    }

    pub(crate) fn apply<'a, K, V>(&self, record: Record<'a, K, V>) -> Record<'a, K, V> {
        match (self.at, self.delay) {
            (Some(time_ms), _) => record.deliver_at(time_ms),
            (None, Some(delay)) => record.delay(delay),
            (None, None) => record,
        }
    }
}

/// Fails unless `topic` has a schedule topic. A producer could otherwise create an ordinary topic with that name.
pub(crate) async fn require_schedule(admin: &Admin, topic: &str) -> Result<()> {
    let target = target_of(topic).unwrap_or(topic);
    match admin.describe_topics([schedule_topic_of(target)]).await?.one() {
        Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {
            bail!(
                "{target} does not accept scheduled records; give it {ENABLE_SETTING}=true with `klamm config set` or `klamm topic create`"
            )
        }
        described => Ok(described.map(drop)?),
    }
}

/// Adds a table of the records that are scheduled for `topics`, if any of them has a schedule topic.
pub(crate) async fn show(topics: &[&str], admin: &Admin, session: &mut Session) -> Result<()> {
    let found = counts(topics, admin).await?;
    if found.is_empty() {
        return Ok(());
    }

    let rows = session.report.keep_successes(found).into_iter().filter_map(|(name, pending)| {
        Some(row![
            target_of(&name.topic),
            name.partition,
            pending?.count,
            pending?.next_due_ms.and_then(format_time)
        ])
    });
    session.report.table("scheduled", "topic partition scheduled next_due", rows);
    Ok(())
}

/// Says what becomes of the pending records when `topics` are deleted.
pub(crate) async fn warn_before_deletion(topics: &[&str], admin: &Admin) {
    for (schedule, count) in totals(topics, admin).await {
        tracing::warn!("this discards {} in {schedule}", counted(count, "pending record"));
    }
}

/// Says what becomes of the pending records when `topic` gets the start offsets in `before`.
pub(crate) async fn warn_before_trim(topic: &str, before: &BTreeMap<TopicPartition, i64>, admin: &Admin) {
    let Some((schedule, total)) = totals(&[topic], admin).await.pop_first() else { return };
    let records = counted(total, "pending record");
    if schedule != topic {
        return tracing::warn!(
            "{schedule} keeps {records}; to discard them, run `klamm topic trim {schedule} --before end`"
        );
    }

    let mut count = 0;
    for (name, offset) in before {
        // Trimming needs no permission to read.
        if pending::for_each_pending(admin, name, *offset, &mut |_, _| count += 1).await.is_err() {
            return tracing::warn!("this discards up to {records}");
        }
    }
    tracing::warn!("this discards {count} of {records}");
}

/// Returns the number of pending records in each schedule topic that is known to have any.
async fn totals(topics: &[&str], admin: &Admin) -> BTreeMap<String, i64> {
    let mut totals = BTreeMap::new();
    for (name, pending) in counts(topics, admin).await.map(AdminResults::successes).unwrap_or_default() {
        if let Ok(count @ 1..) = pending_count(admin, &name, pending).await {
            *totals.entry(name.topic.to_string()).or_default() += count;
        }
    }
    totals
}

/// A broker reports no count for a read-only copy, or while it is loading the records.
async fn pending_count(
    admin: &Admin,
    name: &TopicPartition,
    reported: Option<ScheduledRecords>,
) -> Result<i64> {
    let mut count = reported.map_or(0, |pending| pending.count);
    if reported.is_none() {
        let resource = ConfigResource::new(ConfigKind::Topic, &name.topic);
        let entries = admin.describe_config_keys(vec![resource], &[IS_SCHEDULE_SETTING]).await?.one()?;
        if entries.get(IS_SCHEDULE_SETTING).and_then(|entry| entry.value.as_deref()) != Some("true") {
            return Ok(0);
        }
        pending::for_each_pending(admin, name, i64::MAX, &mut |_, _| count += 1).await?;
    }

    pending::warn_of_open_transaction(admin, name).await?;
    Ok(count)
}

async fn counts(
    topics: &[&str],
    admin: &Admin,
) -> Result<AdminResults<TopicPartition, Option<ScheduledRecords>>> {
    // Asking for a name instead would cause a denial in the audit log of a cluster that has no such topic.
    let mut schedules = admin.list_topics().await?;
    schedules.retain(|name, _| {
        target_of(name).is_some_and(|target| topics.contains(&target) || topics.contains(&name.as_str()))
    });
    schedules.values_mut().for_each(|topic| topic.partitions.retain(|partition| partition.leader.is_some()));
    Ok(admin.scheduled_records(schedules.values().flat_map(TopicDescription::topic_partitions)).await?)
}

fn format_time(ms: i64) -> Option<String> {
    jiff::Timestamp::from_millisecond(ms).ok().map(|time| format!("{time:.0}"))
}
