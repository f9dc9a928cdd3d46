//! `klamm consume --share`.
//!
//! **Invariant:** A record is accepted only after it has been written to stdout or processed by `--exec`.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use klamm_client::{
    Acknowledge, ConsumedRecord, Error, Partitions, Properties, Records, ShareConsumer, TopicPartition,
};
use tokio::time::Instant;

use super::args::Consume;
use super::printer::{Printer, RecordOutcome};
use crate::support::exit::{interruption, usage_error};
use crate::support::session::{Selection, Session, partitions_of};

/// The exit code with which the `--exec` command rejects a record. It is `EX_DATAERR` from `sysexits.h`.
const EXIT_CODE_REJECT: i32 = 65;
/// The exit codes that a shell returns for a command that it cannot run.
const EXIT_CODES_CANNOT_RUN: [i32; 2] = [126, 127];
/// The default of `max.poll.records`.
const POLL_RECORDS: u64 = 500;
/// With `--exit` or `--idle`, the worker checks the group's lag after this long without a record.
const LAG_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For this long, a partition with unknown lag is assumed to have records. Kafka reports no lag before the
/// first acknowledgement.
const UNKNOWN_LAG_GRACE: Duration = Duration::from_secs(10);
/// The base pause after `--exec` fails. The pause grows with each delivery attempt, and fourfold with each
/// additional record that fails in a row. Without it, a short outage would use up the delivery attempts of
/// every record. A few bad records cost only seconds.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(30);
/// With `--exit`, the command exits once this many different records have failed in a row.
const FAILURE_STREAK_MAX: usize = 4;
/// The limit on remembered failures. It bounds the memory of a worker that runs for months.
const FAILED_RECORDS_MAX: usize = 100_000;

struct Worker {
    args: Consume,
    group: String,
    consumer: ShareConsumer,
    printer: Printer,
    partitions: Partitions,
    /// The records that have failed since the last success, up to the number at which the pause stops growing.
    failure_streak: BTreeSet<(TopicPartition, i64)>,
    /// The records for which `--exec` has failed and has not succeeded since.
    failed: BTreeSet<(TopicPartition, i64)>,
}

pub(super) async fn run(
    args: Consume,
    group: String,
    defaults: Properties,
    session: &mut Session,
) -> Result<()> {
    for (is_given, flag, setting) in [
        (args.from_beginning, "--from-beginning", "share.auto.offset.reset=earliest"),
        (args.isolation_level.is_some(), "--isolation-level", "share.isolation.level=read_committed"),
    ] {
        if is_given {
            return Err(usage_error(format!(
                "this is a group-wide setting in a share group; remove {flag} and use klamm config \
                 set group {group} {setting}"
            )));
        }
    }

    let mut properties = (defaults.set("klamm.share.auto.renew", true).and(&session.properties))
        .set("group.id", &group)
        .set("share.acknowledgement.mode", "explicit");
    // A record that is acquired but not processed loses one of its delivery attempts.
    if args.exec.is_some() || args.max_records.is_some() {
        properties = properties.set("share.acquire.mode", "record_limit");
    }
    if args.exec.is_some() {
        properties = properties.set("max.poll.records", 1);
    }

    let printer = Printer::new(&args, &properties, session).await?;
    let consumer = ShareConsumer::builder(&properties).subscribe(&args.topics).connect().await?;
    let selections =
        args.topics.iter().map(|topic| Selection { topic: topic.clone(), partitions: Vec::new() });
    let partitions = partitions_of(&consumer.admin(), &Vec::from_iter(selections)).await?;
    session.hint(format_args!(
        "reading the remaining records of {group}; a new share group starts at the end unless its \
         share.auto.offset.reset is set otherwise"
    ));

    let handle = consumer.handle();
    printer.on_interrupt_or_closed_pipe(move || handle.stop());
    let mut worker = Worker {
        args,
        group,
        consumer,
        printer,
        partitions,
        failure_streak: BTreeSet::new(),
        failed: BTreeSet::new(),
    };
    let result = worker.work(session).await;
    worker.consumer.close().await?;

    if let Some((partition, offset)) = worker.failed.first() {
        let reason = match worker.failed.len() - 1 {
            0 => "--exec failed for this record".to_owned(),
            other_count => format!("--exec failed for this record and for {other_count} more"),
        };
        session
            .report
            .fail(partition, &Error::Record { partition: partition.clone(), offset: *offset, reason });
    }
    result
}

impl Worker {
    async fn work(&mut self, session: &mut Session) -> Result<()> {
        while self.printer.records_left > 0 {
            if self.printer.records_left < POLL_RECORDS && self.args.exec.is_none() {
                self.consumer.set_max_poll_records(self.printer.records_left as usize);
            }
            match self.next_records().await {
                Ok(None) => break,
                Ok(Some(records)) => self.handle(&records, session).await?,
                Err(ref error @ Error::Record { ref partition, .. }) => {
                    session.report.fail_in_stream(partition, error)
                }
                Err(error) => return Err(error.into()),
            }
            if self.should_give_up() {
                tracing::warn!(
                    "--exec failed for {FAILURE_STREAK_MAX} records in a row; leaving the remaining \
                     records in the queue"
                );
                break;
            }
        }
        Ok(())
    }

    /// Returns the next records, or `None` when the worker should exit.
    async fn next_records(&mut self) -> Result<Option<Records>, Error> {
        let Consume { idle, exit, .. } = self.args;
        if idle.is_none() && !exit {
            return self.consumer.poll().await;
        }

        let mut idle_since = Instant::now();
        loop {
            let had_partitions = !self.consumer.assignment().is_empty();
            let timeout = idle.map_or(LAG_CHECK_INTERVAL, |idle| {
                idle.saturating_sub(idle_since.elapsed()).clamp(LAG_CHECK_INTERVAL / 10, LAG_CHECK_INTERVAL)
            });
            if let Ok(polled) = tokio::time::timeout(timeout, self.consumer.poll()).await {
                return polled;
            }

            // This also fails if the brokers are unreachable, which must not be mistaken for an empty queue.
            let offsets = self.consumer.admin().share_group_offsets([&self.group]).await?.one()?;
            let has_lag = |topic_partition| {
                offsets.get(topic_partition).is_none_or(|offset| {
                    offset.lag.map_or(idle_since.elapsed() < UNKNOWN_LAG_GRACE, |lag| lag > offset.waiting)
                })
            };

            if !had_partitions {
                // Time spent joining the group does not count as idle.
                idle_since = Instant::now();
            } else if idle.is_some_and(|idle| idle_since.elapsed() >= idle)
                || exit && !self.partitions.iter().any(has_lag)
            {
                return Ok(None);
            }
        }
    }

    async fn handle(&mut self, records: &Records, session: &mut Session) -> Result<()> {
        let mut acks = Vec::with_capacity(records.len());
        let mut failure = None;
        for record in records {
            match self.process(&record, session).await {
                Ok(Some(ack)) => acks.push(ack),
                Ok(None) => self.printer.records_left = 0,
                Err(error) => failure = Some(error),
            }
            if failure.is_some() || self.printer.records_left == 0 {
                break;
            }
        }
        self.printer.flush()?;
        let mut ack_error = None;
        for (record, ack) in records.iter().zip(acks) {
            ack_error = self.consumer.acknowledge(&record, ack).err().or(ack_error);
        }
        if let Some(error) = ack_error {
            tracing::warn!("records may be redelivered: {error}");
        }
        failure.map_or(Ok(()), Err)
    }

    /// Returns `None` if the work was interrupted. Closing the consumer then releases the record.
    async fn process(
        &mut self,
        record: &ConsumedRecord<'_>,
        session: &mut Session,
    ) -> Result<Option<Acknowledge>> {
        match (self.printer.process(record, session).await?, &self.args.exec) {
            (RecordOutcome::Unreadable, _) => Ok(Some(Acknowledge::Reject)),
            (RecordOutcome::Printed, Some(command)) => {
                let ack = execute(command, record, &std::mem::take(&mut self.printer.text))?;
                session.report.has_any_success |= ack != Acknowledge::Release;
                // Ctrl-C also kills the command, and that must not count as a failure of the record.
                if ack == Acknowledge::Release
                    && tokio::time::timeout(FAILURE_PAUSE, interruption()).await.is_ok()
                {
                    return Ok(None);
                }
                self.record_outcome(record, ack).await;
                Ok(Some(ack))
            }
            (outcome, _) => {
                session.report.has_any_success |= outcome == RecordOutcome::Printed;
                Ok(Some(Acknowledge::Accept))
            }
        }
    }

    /// Records the outcome of `--exec`. After a failure, the worker pauses while it still holds the record,
    /// so that the record is not immediately redelivered to another member.
    async fn record_outcome(&mut self, record: &ConsumedRecord<'_>, ack: Acknowledge) {
        let position = (record.topic_partition().clone(), record.offset());
        if ack != Acknowledge::Release {
            self.failure_streak.clear();
            self.failed.remove(&position);
            return;
        }
        if self.failed.len() < FAILED_RECORDS_MAX {
            self.failed.insert(position.clone());
        }
        if self.pause() < FAILURE_PAUSE_MAX {
            self.failure_streak.insert(position);
        }
        if !self.should_give_up() {
            let pause = (self.pause() * u32::from(record.delivery_count().unwrap_or(1).max(1)))
                .min(FAILURE_PAUSE_MAX);
            let _ = tokio::time::timeout(pause - FAILURE_PAUSE, interruption()).await;
        }
    }

    fn pause(&self) -> Duration {
        let further_count = self.failure_streak.len().saturating_sub(1) as u32;
        (FAILURE_PAUSE * 4_u32.pow(further_count)).min(FAILURE_PAUSE_MAX)
    }

    fn should_give_up(&self) -> bool {
        self.args.exit && self.failure_streak.len() >= FAILURE_STREAK_MAX
    }
}

/// Runs the `--exec` command for one record. This blocks, while the consumer's background task keeps renewing
/// the record's lock.
fn execute(command: &str, record: &ConsumedRecord<'_>, input: &[u8]) -> Result<Acknowledge> {
    let count = record.delivery_count().unwrap_or(1);
    let mut child = Command::new("sh")
        .args(["-c", command])
        .env("KLAMM_TOPIC", record.topic())
        .env("KLAMM_PARTITION", record.partition().to_string())
        .env("KLAMM_OFFSET", record.offset().to_string())
        .env("KLAMM_DELIVERY_COUNT", count.to_string())
        .stdin(Stdio::piped())
        .spawn()
        .context("cannot start sh for --exec")?;
    // The command is not required to read its input.
    let _ = child.stdin.take().expect("stdin is piped").write_all(input);
    let status = child.wait()?;

    let (ack, action) = match status.code() {
        Some(0) => return Ok(Acknowledge::Accept),
        // Continuing would use up the delivery attempts of the whole queue.
        Some(code) if EXIT_CODES_CANNOT_RUN.contains(&code) => {
            bail!("cannot run the --exec command ({status})")
        }
        Some(EXIT_CODE_REJECT) => (Acknowledge::Reject, "rejected"),
        _ => (Acknowledge::Release, "released"),
    };

    tracing::warn!(
        "{action} {}, offset {}, on attempt {count} ({status})",
        record.topic_partition(),
        record.offset()
    );
    Ok(ack)
}
