//! What the commands share about scheduled records.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use klamm_client::admin::TopicDescription;
use klamm_client::{Admin, ErrorCode, Record};
use klamm_protocol::schedule::{ENABLE_SETTING, schedule_topic_of, target_of};

use crate::report::row;
use crate::session::Session;
use crate::spec;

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
    // Asking for a name instead would cause a denial in the audit log of a cluster that has no such topic.
    let mut schedules = admin.list_topics().await?;
    schedules.retain(|name, _| {
        target_of(name).is_some_and(|target| topics.contains(&target) || topics.contains(&name.as_str()))
    });
    schedules.values_mut().for_each(|topic| topic.partitions.retain(|partition| partition.leader.is_some()));
    if schedules.is_empty() {
        return Ok(());
    }

    let found =
        admin.scheduled_records(schedules.values().flat_map(TopicDescription::topic_partitions)).await?;
    let rows =
        Vec::from_iter(session.report.keep_successes(found).into_iter().filter_map(|(name, pending)| {
            let due = pending?.next_due_ms.and_then(|due_ms| jiff::Timestamp::from_millisecond(due_ms).ok());
            Some(row![
                target_of(&name.topic),
                name.partition,
                pending?.count,
                due.map(|due| format!("{due:.0}"))
            ])
        }));
    session.report.table("scheduled", "topic partition scheduled next_due", rows);
    Ok(())
}
