//! Takes over a schedule partition, and then delivers its records step by step.
//!
//! **Invariant:** a batch is written only after its step is committed, and the next step begins only after the target has
//! confirmed that batch.

use klamm_coordinator::schedule::{Entry, Landmark, Progress, Step};
use klamm_host::Pool;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::{BatchBuilder, Scratch, validate_produce};
use klamm_protocol::time::WallMs;
use klamm_storage::partition::waiters::FetchWait;

use super::context::{Context, ScheduleError};
use super::pending::Pending;
use super::recovery;
use super::source::LogReader;
use super::target::Target;

/// The time between two steps while there is no backlog. Each costs two writes.
const STEP_INTERVAL_MS: u64 = 50;
/// The size of one step's batch, unless the target's limit is lower or one record is larger.
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// The longest sleep until a record is due, because the wall clock can jump.
const SLEEP_MS_MAX: u64 = 1_000;
/// A new producer ID is taken after this many records, long before the sequence numbers would wrap.
const SEQUENCE_MAX: i32 = 1 << 30;

/// Delivers until the log has to be read again. `distrusts_target` says that the target may have lost records.
pub(super) async fn run(cx: &Context, distrusts_target: bool) -> Result<!, ScheduleError> {
    let end = committed_end(cx).await;
    let reader = LogReader::new(&cx.broker, &cx.live.log);
    let found = cx.broker.host.offload(Pool::ColdRead, move || reader.last_step(Offset(0)..end)).await?;
    let last_step = found.map(|(_, step)| step);

    let Ok(target) = Target::find_enabled(cx) else {
        return hold(cx, last_step.map(|step| step.from).unwrap_or_default()).await;
    };

    let mut delivery = Delivery { cx, target, progress: Progress::default(), last_step, producer: None };
    let mut pending = Box::pin(delivery.take_over(end, distrusts_target)).await?;
    loop {
        pending = delivery.next_round(pending).await?;
    }
}

struct Delivery<'a> {
    cx: &'a Context,
    target: Target<'a>,
    progress: Progress,
    last_step: Option<Step>,
    /// The producer ID and its next sequence number. An earlier leader's are not continued: if its last steps were lost,
    /// the target would take new records for duplicates.
    producer: Option<(ProducerId, i32)>,
}

impl Delivery<'_> {
    /// Reads the pending records, and finishes the step that an earlier leader has begun.
    async fn take_over(&mut self, end: Offset, distrusts_target: bool) -> Result<Pending, ScheduleError> {
        let Self { cx, target, last_step, .. } = &*self;
        let current = target.incarnation;
        let begun = last_step.as_ref().filter(|step| step.incarnation == current && !distrusts_target);
        let stored = match (begun, last_step) {
            (_, None) => Progress::default(),
            (Some(step), _) => step.from.clone(),
            // A target that was created again does not get the records of the deleted one.
            (None, Some(step)) if target.is_recreated_since(step) => {
                Progress { last: None, ..step.from.clone() }
            }
            (None, Some(_)) => cx.retrying(|| recovery::rewind(cx, target, end)).await?,
        };

        let mut pending =
            Pending::load(cx, &stored.delivered, begun.map_or(&stored.delivered, |step| &step.to)).await?;
        self.progress = match (begun, pending.next_due()) {
            (Some(step), _) if !pending.taken.is_empty() => self.write(step, &pending.taken, true).await?,
            (_, Some(due)) => cx.retrying(|| recovery::search(cx, target, stored.clone(), due)).await?,
            (_, None) => stored,
        };

        self.cx.live.status().needed_from = self.progress.delivered.start();
        pending.taken.clear();
        Ok(pending)
    }

    async fn next_round(&mut self, pending: Pending) -> Result<Pending, ScheduleError> {
        let cx = self.cx;
        let next_round_at = cx.broker.host.mono().plus_ms(STEP_INTERVAL_MS);
        if self.target.check().is_err() || !self.target.config().schedule_enable {
            self.record_progress().await?;
            return Err(ScheduleError::Changed);
        }

        let mut pending = pending.catch_up(cx, &self.progress.delivered).await?;
        self.progress.delivered.raise_start(pending.start());
        let now = cx.broker.host.wall();
        let is_due_by = |pending: &Pending, time: WallMs| pending.next_due().is_some_and(|due| due <= time);
        if is_due_by(&pending, now) {
            pending = self.step(pending).await?;
        } else if !is_due_by(&pending, now.plus_ms(SLEEP_MS_MAX)) {
            self.record_progress().await?;
        }
        cx.live.status().failure = None;

        if !is_due_by(&pending, now) {
            cx.broker.host.sleep_until(next_round_at).await;
            wait(cx, pending.end(), pending.next_due()).await;
        }
        Ok(pending)
    }

    async fn step(&mut self, mut pending: Pending) -> Result<Pending, ScheduleError> {
        let cx = self.cx;
        let (producer, sequence) = match self.producer.filter(|(_, sequence)| *sequence < SEQUENCE_MAX) {
            Some(producer) => producer,
            None => (cx.retrying(|| new_producer_id(cx)).await?, 0),
        };

        pending.cursor.clone_from(&self.progress.delivered);
        pending =
            pending.take_due(cx, self.target.config().accepted_payload_bytes().min(BATCH_BYTES_MAX)).await?;
        let taken = std::mem::take(&mut pending.taken);
        if !taken.is_empty() {
            let step = Step { producer, sequence, to: pending.cursor.clone(), ..self.empty_step() };
            self.commit(step.clone()).await?;
            self.progress = self.write(&step, &taken, false).await?;
        }

        self.producer = Some((producer, sequence + taken.len() as i32));
        pending.publish(cx);
        Ok(pending)
    }

    /// Commits an empty step, so that the next leader has nothing to repeat or to search for.
    async fn record_progress(&mut self) -> Result<(), ScheduleError> {
        let is_recorded = self.last_step.as_ref().map_or(self.progress.last.is_none(), |step| {
            step.incarnation == self.target.incarnation && step.from.last == self.progress.last
        });
        if is_recorded { Ok(()) } else { self.commit(self.empty_step()).await }
    }

    fn empty_step(&self) -> Step {
        Step {
            incarnation: self.target.incarnation,
            producer: ProducerId::default(),
            sequence: 0,
            from: self.progress.clone(),
            to: self.progress.delivered.clone(),
        }
    }

    /// Appends `step` until it is committed. It does no harm if it is in the log several times in a row.
    async fn commit(&mut self, step: Step) -> Result<(), ScheduleError> {
        let Context { broker, live } = self.cx;
        let attempt = || async {
            let topic = broker.topics.load().by_id(live.log.topic_id).cloned();
            let topic = topic.filter(|_| live.is_current()).ok_or(ScheduleError::Changed)?;

            let mut rules = topic.produce_rules(broker.host.wall(), *ApiKey::Produce.versions().end());
            rules.max_message_bytes = u32::MAX;
            let batch = validate_produce(&step.to_batch(rules.now), &rules, &mut Scratch::new());
            let batch = batch.map_err(|reject| ScheduleError::Commit(reject.error_code()))?;
            broker.append(&live.log, batch).await.map_err(ScheduleError::Commit)
        };
        self.cx.retrying(attempt).await?;

        live.status().needed_from = step.from.delivered.start();
        self.last_step = Some(step);
        Ok(())
    }

    /// Writes the records of a committed step, and returns the progress after it.
    async fn write(
        &self,
        step: &Step,
        entries: &[Entry],
        is_repeated: bool,
    ) -> Result<Progress, ScheduleError> {
        let Self { cx, target, .. } = self;
        let host = &cx.broker.host;
        let began_at = host.mono();
        let last = entries[entries.len() - 1].key;

        let attempt = || async {
            // The target recognizes a duplicate only for a limited time.
            let expiration_ms =
                cx.broker.config_layers.load().integer("producer.id.expiration.ms").unwrap_or(0);
            if is_repeated || host.mono().since_ms(began_at) > expiration_ms.unsigned_abs() / 2 {
                let search = recovery::search(cx, target, step.from.clone(), WallMs(entries[0].key.due_ms));
                let found = Box::pin(search).await?;
                if entries.iter().all(|entry| found.delivered.covers(entry.key)) {
                    return Ok(found);
                }
                // Compaction has removed a part of the batch.
                if entries.iter().any(|entry| found.delivered.covers(entry.key)) {
                    return Ok(Progress { delivered: step.to.clone(), ..found });
                }
            }

            let reader = LogReader::new(&cx.broker, &cx.live.log);
            let batch = BatchBuilder::new().producer(step.producer, ProducerEpoch(0), step.sequence);
            let now = host.wall();
            let copied = entries.to_vec();
            let batch = host.offload(Pool::ColdRead, move || reader.copy(&copied, batch, now)).await?;

            let base_offset = target.write(batch).await?;
            cx.broker.schedules.delivered.inc_by(entries.len() as u64);
            let last = Landmark { target: base_offset.plus(entries.len() as i64 - 1), source: last.offset };
            Ok(Progress { delivered: step.to.clone(), last: Some(last) })
        };
        cx.retrying(attempt).await
    }
}

/// Only counts the pending records, until they may be delivered.
async fn hold(cx: &Context, progress: Progress) -> Result<!, ScheduleError> {
    let mut pending = Pending::load(cx, &progress.delivered, &progress.delivered).await?;
    cx.live.status().failure = None;
    while let Err(hold) = Target::find_enabled(cx) {
        cx.live.status().hold = Some(hold.to_string());
        wait(cx, pending.end(), None).await;
        pending = pending.catch_up(cx, &progress.delivered).await?;
    }
    Err(ScheduleError::Changed)
}

/// Waits until everything in the log is committed, including the last step of an earlier leader.
async fn committed_end(cx: &Context) -> Offset {
    let log = &cx.live.log;
    let end = log.view.limits().end.offset;
    while log.view.limits().high_watermark.offset < end {
        cx.report(&ScheduleError::Commit(ErrorCode::NotEnoughReplicas));
        log.expedite_commit(&cx.broker.host);
        cx.sleep_ms(STEP_INTERVAL_MS).await;
    }
    end
}

/// Waits until the log grows beyond `end`, the metadata changes, or `due` may have come.
async fn wait(cx: &Context, end: Offset, due: Option<WallMs>) {
    let log = &cx.live.log;
    let growth = FetchWait::new(1);
    log.waiters.register(&growth);
    log.expedite_commit(&cx.broker.host);
    if log.view.limits().last_stable.offset > end {
        return;
    }

    let left_ms = due.map_or(0, |due| due.0.saturating_sub(cx.broker.host.wall().0));
    let sleep_ms = u64::try_from(left_ms).unwrap_or(0).min(SLEEP_MS_MAX);
    tokio::select! { biased;
        () = growth.ready() => {}
        () = cx.live.changed.notified() => {}
        () = cx.sleep_ms(sleep_ms), if due.is_some() => {}
    }
}

async fn new_producer_id(cx: &Context) -> Result<ProducerId, ScheduleError> {
    cx.broker.producer_ids.next(&cx.broker.controller).await.map_err(|_| ScheduleError::NoProducerId)
}
