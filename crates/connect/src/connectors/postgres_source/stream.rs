//! Follows the replication slot. Between transactions, it reviews the catalog and lets snapshots take their turns.
//!
//! **Invariant:** the slot is confirmed only up to an offset that Kafka has committed.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt as _;
use klamm_client::runtime::MonoMs;

use super::backfill::Backfill;
use super::changes::Decoder;
use super::continuity::{self, Halt};
use super::history::Replay;
use super::requests::{handle_requests, handle_signal_topic};
use super::review::review;
use super::session::Session;
use crate::error::{TaskError, TaskResult};
use crate::postgres::pgoutput::{self, Message};
use crate::postgres::{Connection, Lsn, quote};
use crate::task::{Environment, SourceOutput};

const STATUS_INTERVAL_MS: u64 = 1_000;
/// How often the position is committed while only other tables change, so that PostgreSQL can remove its WAL.
const IDLE_COMMIT_INTERVAL_MS: u64 = 10_000;
/// The time between two reviews is this many times as long as the last one took, within the limits below.
const REVIEW_REST_FACTOR: u64 = 50;
const REVIEW_INTERVAL_MS_MIN: u64 = 1_000;
const REVIEW_INTERVAL_MS_MAX: u64 = 10_000;
/// The server responds to every status update, unless it is busy decoding a large transaction.
const SILENCE_MS_MAX: u64 = 300_000;
const REPORTED_SILENCE_MS_MIN: u64 = 30_000;
const UNDEFINED_OBJECT: &str = "42704";

struct Stream<'s, 'a> {
    session: &'s mut Session<'a>,
    link: Link<'a>,
    decoder: Decoder,
    backfill: Backfill,
    /// The end of the server's log when the stream started.
    backlog_end: Lsn,
    sent_commit: Lsn,
    sent_at: MonoMs,
    review_at: MonoMs,
    silent_since: Option<MonoMs>,
}

/// The replication connection, which the server closes unless it gets status updates.
struct Link<'a> {
    connection: Connection,
    environment: &'a Environment,
    output: &'a SourceOutput<'a>,
    /// The offset must not be confirmed before it is known to belong to this server's log.
    may_confirm: bool,
    status_at: MonoMs,
}

/// Sends changes until an error occurs. `confirmed` is the slot's position.
pub async fn follow(
    session: &mut Session<'_>,
    mut connection: Connection,
    confirmed: Lsn,
) -> Result<!, Halt> {
    let Session { options, environment, output, .. } = *session;
    let last_change = session.position.last_change(&options.publication);
    // The committed offset may be that of another timeline, which must never be confirmed.
    session.flush().await?;
    output.attempt.progress.has_started.store(true, Relaxed);

    let replay = Replay::new(confirmed, last_change, session.commit());
    let command = format!(
        "START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', publication_names '{}', messages '{}')",
        quote(&options.slot),
        replay.as_ref().map_or(session.commit(), |replay| replay.start),
        // Replication commands do not support the `E'…'` form of literals.
        quote(&options.publication).replace('\'', "''"),
        options.messages.is_some(),
    );
    connection.start_replication(&command).await?;
    // Another client may have advanced the slot since it was checked. The server would then silently start later.
    continuity::check_slot_is_behind(session).await?;

    let now = session.now();
    output.attempt.warn("snapshots", &[]);
    let mut stream = Stream {
        link: Link { connection, environment, output, may_confirm: false, status_at: now },
        decoder: Decoder::new(session, replay),
        backfill: Backfill::default(),
        backlog_end: session.catalog.moment().await?.flushed,
        sent_commit: session.commit(),
        sent_at: now,
        review_at: now,
        silent_since: None,
        session,
    };
    loop {
        stream.receive().await?;
        stream.tend().await?;
    }
}

impl Stream<'_, '_> {
    /// Handles the next message, unless something else becomes due first.
    async fn receive(&mut self) -> Result<(), Halt> {
        let mut received = self.link.connection.receive_copy_data().now_or_never();
        if received.is_none() {
            let wake_at =
                self.backfill_due_at().map_or(self.link.status_at, |due_at| due_at.min(self.link.status_at));
            received = self
                .link
                .environment
                .runtime
                .timeout_at(wake_at, self.link.connection.receive_copy_data())
                .await;
        }

        let Self { session, link, decoder, backfill, .. } = self;
        let data = match received {
            Some(Ok(data)) => data,
            Some(Err(error)) if error.code() == UNDEFINED_OBJECT => {
                return Err(Halt::gap("the publication did not exist when some changes were made", None));
            }
            Some(Err(error)) => return Ok(decoder.tolerate(session, error)?),
            None => return Ok(self.note_silence()?),
        };
        if self.silent_since.take().is_some() {
            session.show_wait(None);
        }
        session.size_bytes += data.len();

        let message = pgoutput::decode(data)?;
        match message {
            Message::Keepalive { wants_reply: true, .. } => {
                // A server that is shutting down waits until its last position is confirmed.
                self.sent_at = MonoMs(0);
                link.send_status(false).await?;
            }
            Message::Begin { xid, commit, .. } if backfill.must_precede(xid, commit) => {
                link.during(Box::pin(backfill.advance(session))).await??;
            }
            _ => {}
        }
        link.during(decoder.handle(session, message)).await??;
        link.may_confirm = decoder.replay.is_none();
        Ok(())
    }

    /// Does whatever has become due.
    async fn tend(&mut self) -> TaskResult<()> {
        let now = self.session.now();
        self.backfill.expire(self.session, now);
        if now >= self.link.status_at {
            self.link.send_status(self.silent_since.is_some()).await?;
        }
        if self.decoder.is_in_transaction() {
            // The batch is larger here than at a commit, so that a stream of small transactions is cut at commits.
            return if self.session.fills_batches(2) { self.send().await } else { Ok(()) };
        }

        let is_review_due = now >= self.review_at;
        if is_review_due {
            let has_caught_up = self.decoder.replay.is_none() && self.session.commit() >= self.backlog_end;
            self.link.during(Box::pin(review(self.session))).await??;
            self.link.during(Box::pin(handle_requests(self.session, has_caught_up))).await??;
            self.link.during(Box::pin(handle_signal_topic(self.session))).await??;
            self.session.note_skips();
            let rest_ms = REVIEW_REST_FACTOR * self.session.now().since_ms(now);
            self.review_at =
                self.session.now().plus_ms(rest_ms.clamp(REVIEW_INTERVAL_MS_MIN, REVIEW_INTERVAL_MS_MAX));
        }
        if self.backfill_due_at().is_some_and(|due_at| due_at <= now) {
            self.link.during(Box::pin(self.backfill.advance(self.session))).await??;
            // The response tells a waiting chunk how far the stream has come.
            self.link.send_status(true).await?;
        }

        let session = &self.session;
        let has_output = session.is_split || !session.records.is_empty() || session.ledger.has_changes();
        let is_complete = has_output && (!self.link.connection.has_message() || is_review_due);
        let is_idle =
            session.commit() != self.sent_commit && now.since_ms(self.sent_at) >= IDLE_COMMIT_INTERVAL_MS;
        if session.fills_batches(1) || is_complete || is_idle {
            self.send().await?;
        }
        Ok(())
    }

    fn backfill_due_at(&self) -> Option<MonoMs> {
        let is_between_transactions = !self.decoder.is_in_transaction() && self.decoder.replay.is_none();
        is_between_transactions.then(|| self.backfill.due_at(self.session)).flatten()
    }

    fn note_silence(&mut self) -> TaskResult<()> {
        let now = self.session.now();
        match now.since_ms(*self.silent_since.get_or_insert(now)) {
            SILENCE_MS_MAX.. => return Err(TaskError::transient("PostgreSQL has stopped responding")),
            REPORTED_SILENCE_MS_MIN.. => {
                self.session.show_wait(Some("PostgreSQL's stream is not responding".to_owned()))
            }
            _ => {}
        }
        Ok(())
    }

    async fn send(&mut self) -> TaskResult<()> {
        self.link.during(self.session.send(!self.decoder.is_in_transaction())).await??;
        self.sent_commit = self.session.commit();
        self.sent_at = self.session.now();
        Ok(())
    }
}

impl Link<'_> {
    /// Sends status updates until `work` has completed.
    async fn during<T>(&mut self, work: impl Future<Output = T>) -> TaskResult<T> {
        let mut work = pin!(work);
        // Most work completes at once, and needs no timer.
        if let Some(outcome) = work.as_mut().now_or_never() {
            return Ok(outcome);
        }
        loop {
            match self.environment.runtime.timeout_at(self.status_at, &mut work).await {
                Some(outcome) => return Ok(outcome),
                None => self.send_status(false).await?,
            }
        }
    }

    async fn send_status(&mut self, wants_reply: bool) -> TaskResult<()> {
        let runtime = &self.environment.runtime;
        self.status_at = runtime.mono().plus_ms(STATUS_INTERVAL_MS);
        let committed =
            self.output.committed.borrow().offset["lsn_commit"].as_u64().filter(|_| self.may_confirm);
        let update = pgoutput::status_update(Lsn(committed.unwrap_or(0)), runtime.wall().0, wants_reply);
        Ok(self.connection.send_copy_data(&update).await?)
    }
}
