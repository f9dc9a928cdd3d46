//! `klamm consume` without a group or in a consumer group.
//!
//! **Invariant:** In a group, a record's offset is committed only after the record has been written to
//! stdout, filtered out by `--grep`, or skipped with `--skip-unreadable`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use klamm_admin::ranges::start_of_last;
use klamm_client::{
    Admin, ConsumedRecord, Consumer, Error, Event, Partitions, Position, Properties, Records, TopicPartition,
};
use klamm_util::ordered::CollectOrdered;
use tokio::time::Instant;

use super::args::Consume;
use super::printer::{Printer, RecordOutcome};
use crate::support::exit::usage_error;
use crate::support::session::{Selection, Session, partitions_of, with_flags};
use crate::support::spec::OffsetSpec;

/// How long to wait for partitions after an empty assignment. The first assignment may be empty while other
/// members are still revoking partitions, which takes a heartbeat or two.
const EMPTY_ASSIGNMENT_WAIT: Duration = Duration::from_secs(12);

/// With `--exit`, the reader checks that the brokers are reachable after this long without a record.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

struct Reader {
    args: Consume,
    consumer: Consumer,
    printer: Printer,
    /// The offset at which to stop, for every partition that has ever been assigned.
    ends: BTreeMap<TopicPartition, i64>,
    unfinished: Partitions,
    has_initial_positions: bool,
    reads_committed: bool,
    /// Finds the high watermarks, so that `--exit` waits for open transactions instead of stopping at the last stable
    /// offset. It is `None` if the user has chosen an isolation level.
    end_finder: Option<Admin>,
    has_reported_transaction: bool,
    /// The number of offsets between start and end, summed over the partitions for which both are known.
    total_count: u64,
}

pub(super) async fn run(mut args: Consume, defaults: Properties, session: &mut Session) -> Result<()> {
    let defaults = defaults.set("max.poll.records", 2_000).set("isolation.level", "read_committed");
    let flags = [
        ("group.id", args.group.as_deref()),
        ("isolation.level", args.isolation_level.as_deref()),
        ("auto.offset.reset", (args.from_beginning || args.offset.is_some()).then_some("earliest")),
    ];
    let properties = with_flags(defaults.and(&session.properties), flags);

    args.group = properties.get("group.id").filter(|id| !id.is_empty()).map(str::to_owned);
    if args.group.is_some() && args.offset.is_some() {
        return Err(usage_error(
            "a group starts at its committed offsets; remove --offset or --group, or move the offsets \
             with klamm group reset",
        ));
    }
    args.exit |= args.offset.is_some_and(|range| range.to.is_some());

    let waits_for_transactions = args.exit && args.isolation_level.is_none();
    let mut reader = Reader {
        end_finder: if waits_for_transactions { Some(session.admin().await?) } else { None },
        has_reported_transaction: false,
        printer: Printer::new(&args, &properties, session).await?,
        consumer: Consumer::builder(&properties).connect().await?,
        args,
        ends: BTreeMap::new(),
        unfinished: Partitions::new(),
        has_initial_positions: false,
        reads_committed: properties
            .get("isolation.level")
            .is_some_and(|level| level.trim().eq_ignore_ascii_case("read_committed")),
        total_count: 0,
    };
    reader.subscribe().await?;

    let is_in_group = reader.args.group.is_some();
    match properties.get("auto.offset.reset") {
        None if reader.args.exit && !is_in_group => {
            tracing::warn!(
                "reading starts at the end, so --exit prints nothing; add --from-beginning or --offset"
            );
        }
        None => {
            let start = if is_in_group {
                "the group's committed offsets, or the end if it has none"
            } else {
                "the end"
            };
            session
                .hint(format_args!("reading from {start}; use --from-beginning to include existing records"));
        }
        Some(_) => {}
    }
    if is_in_group
        && properties
            .get("enable.auto.commit")
            .is_some_and(|value| value.trim().eq_ignore_ascii_case("false"))
    {
        tracing::warn!(
            "enable.auto.commit is false, so no offsets are committed; use -X enable.auto.commit=true \
             to commit them"
        );
    }

    let handle = reader.consumer.handle();
    reader.printer.on_interrupt_or_closed_pipe(move || handle.stop());
    let result = reader.read(session).await;
    reader.consumer.close().await?;
    result
}

impl Reader {
    async fn subscribe(&mut self) -> Result<()> {
        let Consume { topics, partitions, regex, .. } = &self.args;
        if *regex {
            return self.consumer.subscribe_matching(&topics.join("|")).map_err(usage_error);
        }
        let selections: Vec<_> = topics
            .iter()
            .map(|topic| Selection { topic: topic.clone(), partitions: partitions.clone() })
            .collect();
        let selected = partitions_of(&self.consumer.admin(), &selections).await?;
        if partitions.is_empty() {
            return Ok(self.consumer.subscribe(topics)?);
        }
        self.consumer.assign(selected.clone())?;
        self.init_positions(selected).await
    }

    async fn read(&mut self, session: &mut Session) -> Result<()> {
        let idle = self.args.idle;
        let idle_end = || Instant::now().checked_add(idle?);
        let mut admin = None;
        // Time spent joining the group does not count as idle.
        let mut deadline = if self.args.partitions.is_empty() { None } else { idle_end() };

        while self.printer.records_left > 0 {
            let event = self.next_event(deadline).await;
            let mut exit_delay = None;
            match event {
                Ok(None) => break,
                Ok(Some(Event::Records(records))) => self.print(&records, session).await?,
                Ok(Some(Event::Assigned(assigned))) => {
                    self.init_positions(assigned).await?;
                    let is_waiting = self.args.group.is_some() && self.consumer.assignment().is_empty();
                    exit_delay = (self.args.exit && self.unfinished.is_empty()).then_some(if is_waiting {
                        EMPTY_ASSIGNMENT_WAIT
                    } else {
                        Duration::ZERO
                    });
                }
                Ok(Some(Event::Revoking(revoked) | Event::Lost(revoked))) => {
                    self.unfinished = &self.unfinished - &revoked
                }
                Ok(Some(Event::Ended(topic_partition)))
                    if self.unfinished.remove(&topic_partition) && self.unfinished.is_empty() =>
                {
                    break;
                }
                Ok(Some(_)) => {}
                Err(ref error @ Error::Corrupt { ref partition, offset, next_offset, .. }) => {
                    // A remote object can be restored, and skipping it would take one request for each of its offsets.
                    if admin.is_none() {
                        admin = session.admin().await.ok();
                    }
                    if let Some(admin) = &admin
                        && let Ok(starts) = crate::remote::local_starts(admin, [partition.clone()]).await
                        && offset < starts[partition]
                    {
                        anyhow::bail!(
                            "{partition}: the remote segment with offset {offset} is damaged; run `klamm remote check`"
                        );
                    }

                    self.printer.check_skipping(error)?;
                    session.report.fail(partition, error);
                    self.consumer.seek(partition, Position::Offset(next_offset))?;
                }
                Err(error) => return Err(error.into()),
            }

            deadline = exit_delay.map(|exit_delay| Instant::now() + exit_delay).or_else(idle_end);
        }
        Ok(())
    }

    /// Returns the next event, or `None` at the deadline. A reader that is going to exit first checks that
    /// the brokers are reachable, so that it does not mistake an outage for a quiet topic.
    async fn next_event(&mut self, deadline: Option<Instant>) -> Result<Option<Event>, Error> {
        loop {
            let Some(until) = deadline.or(self.args.exit.then(|| Instant::now() + LIVENESS_CHECK_INTERVAL))
            else {
                return self.consumer.next().await;
            };
            if let Ok(event) = tokio::time::timeout_at(until, self.consumer.next()).await {
                return event;
            }
            let readable =
                self.consumer.admin().offsets(self.consumer.assignment(), Position::End).await?.all()?;
            let is_blocked = |partition: &&TopicPartition| readable.get(partition) < self.ends.get(partition);
            if let Some(partition) = self.end_finder.as_ref().and(self.unfinished.iter().find(is_blocked))
                && !std::mem::replace(&mut self.has_reported_transaction, true)
            {
                tracing::warn!(
                    "waiting for an open transaction in {partition}; to stop before it, add --isolation-level read_committed"
                );
            }
            if deadline.is_some() {
                return Ok(None);
            }
        }
    }

    /// Sets the start position of each partition the first time it is assigned, and sets its end offset.
    async fn init_positions(&mut self, assigned: Partitions) -> Result<()> {
        let first_assigned = assigned
            .iter()
            .filter(|topic_partition| !self.ends.contains_key(topic_partition))
            .cloned()
            .collect_ordered::<Partitions>();

        // A partition that was created after reading began contains only new records, so it is read from the
        // beginning.
        let is_late = self.args.group.is_none() && self.has_initial_positions;
        self.has_initial_positions |= self.args.group.is_none();
        let from = if is_late {
            Some(OffsetSpec::At(Position::Beginning))
        } else {
            self.args.offset.map(|range| range.from)
        };

        let mut starts = None;
        if let Some(from) = from {
            let offsets = self.resolve(&self.consumer.admin(), from, &first_assigned).await?;
            for (topic_partition, offset) in &offsets {
                self.consumer.seek(topic_partition, Position::Offset(*offset))?;
            }
            starts = Some(offsets);
        } else if self.args.exit && self.args.from_beginning && self.args.group.is_none() {
            starts = Some(
                OffsetSpec::At(Position::Beginning).resolve(&self.consumer.admin(), &first_assigned).await?,
            );
        }

        self.ends.extend(first_assigned.iter().map(|topic_partition| (topic_partition.clone(), i64::MAX)));
        if self.args.exit {
            let to = self.args.offset.and_then(|range| range.to).unwrap_or(OffsetSpec::At(Position::End));
            let admin = self.end_finder.clone().unwrap_or_else(|| self.consumer.admin());
            let ends = self.resolve(&admin, to, &first_assigned).await?;
            self.ends.extend(ends);
            assigned.iter().try_for_each(|topic_partition| {
                self.consumer.end_at(topic_partition, self.ends[topic_partition])
            })?;

            if let Some(starts) = starts {
                let count: i64 = starts
                    .iter()
                    .map(|(topic_partition, start)| (self.ends[topic_partition] - start).max(0))
                    .sum();
                self.total_count += count as u64;
                self.printer.progress.set_total(self.total_count);
            }
        }

        self.unfinished.extend(assigned);
        Ok(())
    }

    async fn resolve(
        &self,
        admin: &Admin,
        spec: OffsetSpec,
        partitions: &Partitions,
    ) -> Result<BTreeMap<TopicPartition, i64>, Error> {
        match spec {
            OffsetSpec::BeforeEnd(count) => {
                start_of_last(admin, partitions, count, self.reads_committed).await
            }
            _ => spec.resolve(admin, partitions).await,
        }
    }

    async fn print(&mut self, records: &Records, session: &mut Session) -> Result<()> {
        let mut rest = records.iter();
        let mut failure = None;
        while self.printer.records_left > 0
            && failure.is_none()
            && let Some(record) = rest.next()
        {
            match self.printer.process(&record, session).await {
                Ok(outcome) => session.report.has_any_success |= outcome == RecordOutcome::Printed,
                Err(error) => failure = Some((record, error)),
            }
        }
        if let Err(error) = self.printer.flush() {
            rewind(&mut self.consumer, records.iter());
            return Err(error.into());
        }
        let (failed, error) = failure.unzip();
        rewind(&mut self.consumer, failed.into_iter().chain(rest));
        error.map_or(Ok(()), Err)
    }
}

/// Seeks back to the first of `records` in each partition, so that these records are not committed.
pub(crate) fn rewind<'a>(consumer: &mut Consumer, records: impl Iterator<Item = ConsumedRecord<'a>>) {
    let mut seen = Partitions::new();
    for record in records.filter(|record| seen.insert(record.topic_partition().clone())) {
        // The seek fails only for a lost partition, for which nothing is committed anyway.
        let _ = consumer.seek(record.topic_partition(), Position::Offset(record.offset()));
    }
}
