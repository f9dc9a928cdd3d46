//! Reads the topic up to its end on demand.
//!
//! A round is one attempt to read to the end. All callers that arrive during a round share the next one. An idle reader does nothing.
//!
//! **Invariant:** a view reflects the whole topic up to its `end`. If the log may have changed without the
//! reader noticing, through a new leader or through compaction of records that it had not read yet, the
//! reader starts again from the beginning.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_client::{Admin, ErrorCode, Position};
use klamm_protocol::time::MonoMs;
use klamm_util::ordered::{CollectOrdered, singleton};
use tokio::sync::watch;

use super::blocking_pool::BlockingPool;
use super::topic::{StoreError, Topic};
use crate::state::{State, UsedIds};

/// How long a read waits for a fresh view before it falls back to the cached one.
const FRESH_VIEW_WAIT_MS: u64 = 2_000;
const RETRY_MS: u64 = 50;
/// The retry interval while the cluster is failing and no caller is waiting.
const IDLE_RETRY_MS: u64 = 2_000;

/// The registry's state at one offset of the topic.
#[derive(Clone, Default)]
pub struct View {
    pub state: State,
    /// `None` if the topic does not exist.
    pub topic_id: Option<String>,
    pub end: i64,
    pub used_ids: UsedIds,
    leader_epoch: Option<i32>,
}

/// A handle to the reader task, which stops when the last clone is dropped.
#[derive(Clone)]
pub struct Reader {
    pub(super) topic: Topic,
    requests: watch::Sender<u64>,
    latest: watch::Receiver<Round>,
}

#[derive(Default)]
struct Round {
    /// The number of requests that had been made when the round started.
    request_count: u64,
    /// The last successfully read view, and when its round started.
    view: Option<(Arc<View>, MonoMs)>,
    error: Option<StoreError>,
}

struct ReaderTask {
    topic: Topic,
    pool: BlockingPool,
    admin: Option<Admin>,
    used_ids: UsedIds,
    /// The warnings that have already been logged.
    logged: BTreeSet<&'static str>,
}

impl Reader {
    pub fn start(topic: Topic, pool: BlockingPool) -> Self {
        let (requests, request_receiver) = watch::channel(0);
        let (rounds, latest) = watch::channel(Round::default());
        let task = ReaderTask {
            topic: topic.clone(),
            pool,
            admin: None,
            used_ids: UsedIds::default(),
            logged: BTreeSet::new(),
        };
        topic.runtime.spawn(Box::pin(task.run(request_receiver, rounds)));
        Self { topic, requests, latest }
    }

    /// Returns a view that includes everything that any registry had acknowledged before this call. It
    /// retries transient errors indefinitely, so the caller must apply a timeout.
    pub async fn fresh(&self) -> Result<Arc<View>, StoreError> {
        loop {
            match self.round().await {
                Err(error) if error.is_transient() => self.topic.pause(RETRY_MS).await,
                outcome => return outcome,
            }
        }
    }

    /// Returns a view and whether it is fresh. The view is younger than `age_ms_max`, unless the cluster is
    /// not responding.
    pub async fn recent(&self, age_ms_max: u64) -> Result<(Arc<View>, bool), StoreError> {
        let runtime = &self.topic.runtime;
        let now = self.topic.runtime.mono();
        let (cached, is_failing) = {
            let latest = self.latest.borrow();
            (latest.view.clone(), latest.error.is_some())
        };
        let Some((cached, read_at)) = cached else { return Ok((self.fresh().await?, true)) };
        if is_failing || now < read_at.plus_ms(age_ms_max) {
            return Ok((cached, false));
        }
        match runtime.timeout_at(now.plus_ms(FRESH_VIEW_WAIT_MS), self.fresh()).await {
            Some(Ok(view)) => Ok((view, true)),
            Some(Err(error @ StoreError::Unsuitable(_))) => Err(error),
            _ => Ok((cached, false)),
        }
    }

    /// Returns the error of the last round, if it failed.
    pub fn error(&self) -> Option<StoreError> {
        self.latest.borrow().error.clone()
    }

    /// Makes one attempt to read up to the end of the topic.
    pub async fn round(&self) -> Result<Arc<View>, StoreError> {
        self.requests.send_modify(|count| *count += 1);
        let count = *self.requests.borrow();
        let mut latest = self.latest.clone();
        match latest.wait_for(|round| round.request_count >= count).await.as_deref() {
            Ok(Round { error: Some(error), .. }) => Err(error.clone()),
            Ok(Round { view: Some((view, _)), .. }) => Ok(view.clone()),
            _ => Err(klamm_client::Error::Closed.into()),
        }
    }
}

impl ReaderTask {
    async fn run(mut self, mut requests: watch::Receiver<u64>, rounds: watch::Sender<Round>) {
        let runtime = self.topic.runtime.clone();
        let mut cached = None::<(Arc<View>, _)>;
        let mut is_failing = false;

        loop {
            let request = if is_failing && cached.is_some() {
                runtime.timeout_at(runtime.mono().plus_ms(IDLE_RETRY_MS), requests.changed()).await
            } else {
                Some(requests.changed().await)
            };
            if let Some(Err(_)) = request {
                return;
            }

            let request_count = *requests.borrow_and_update();
            let started_at = runtime.mono();
            let outcome =
                self.catch_up(cached.as_ref().map(|(view, _)| view.clone()).unwrap_or_default()).await;
            match &outcome {
                Ok(view) => cached = Some((view.clone(), started_at)),
                Err(StoreError::Unsuitable(_)) => cached = None,
                Err(_) => {}
            }
            is_failing = outcome.is_err();
            rounds.send_replace(Round { request_count, view: cached.clone(), error: outcome.err() });
        }
    }

    async fn catch_up(&mut self, cached: Arc<View>) -> Result<Arc<View>, StoreError> {
        let admin = self.topic.admin(&mut self.admin).await?;
        let partition = self.topic.partition();
        let topic_id = self.topic.id(&admin).await?;
        if cached.topic_id.is_some() && topic_id != cached.topic_id {
            tracing::warn!(
                "{} has been deleted, so records that refer to its schemas cannot be decoded; this registry will not assign their \
                 IDs again",
                self.topic.name
            );
        }
        if topic_id.is_none() {
            return Ok(Arc::default());
        }

        // Use ListOffsets, because a new leader does not return an end offset until it covers all committed
        // records (KIP-207). A fetch has no such guarantee.
        let end = admin
            .offsets_for_times(singleton((partition.clone(), -1)))
            .await?
            .one()?
            .ok_or(StoreError::LeaderChanged)?;
        let leader_epoch = end.leader_epoch;
        let end = end.offset;

        let mut view = None;
        if topic_id == cached.topic_id {
            // The response came from a former leader that does not yet know that it was replaced.
            if leader_epoch < cached.leader_epoch && leader_epoch.is_some() {
                return Err(StoreError::LeaderChanged);
            }
            if leader_epoch == cached.leader_epoch && end == cached.end {
                return Ok(cached);
            }
            if leader_epoch == cached.leader_epoch && end > cached.end {
                view = match self.read(&admin, View::clone(&cached), end).await {
                    Err(StoreError::Cluster(error))
                        if error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) =>
                    {
                        None
                    }
                    // A gap in the offsets means that compaction has removed records, which may have been
                    // tombstones.
                    read => Some(read?).filter(|(view, count)| cached.end + count == view.end),
                };
            }
        }

        let (mut view, _) = match view {
            Some(view) => view,
            None => {
                self.topic.check_policy(&admin).await?;
                let start = admin.offsets([partition], Position::Beginning).await?.one()?;
                self.read(&admin, View { topic_id, end: start, leader_epoch, ..View::default() }, end).await?
            }
        };
        self.used_ids.include(&view.state);
        view.used_ids = self.used_ids.clone();
        self.log_findings(&view.state, view.topic_id != cached.topic_id);
        Ok(Arc::new(view))
    }

    /// Reads at least up to `end`, and always to the end of a batch. Returns the view and the number of
    /// records read.
    async fn read(&self, admin: &Admin, mut view: View, end: i64) -> Result<(View, i64), StoreError> {
        let mut count = 0;
        while view.end < end {
            let (records, next) = admin.read_batches(&self.topic.partition(), view.end).await?;
            if next <= view.end {
                return Err(StoreError::LeaderChanged);
            }
            view.end = next;
            count += records.len() as i64;

            let applying = self.pool.run(move |_| {
                for record in &records {
                    view.state.apply(
                        record.offset(),
                        record.timestamp(),
                        record.key().unwrap_or_default(),
                        record.value(),
                    );
                }
                Ok(view)
            });
            view = applying.await?;
        }
        Ok((view, count))
    }

    fn log_findings(&mut self, state: &State, is_first: bool) {
        let name = &self.topic.name;
        let ids = || state.all().map(|version| version.id);
        if is_first && let Some((lowest, highest)) = ids().min().zip(ids().max()) {
            let subject_count =
                state.all().map(|version| &version.subject).collect_ordered::<BTreeSet<_>>().len();
            let context_count =
                state.all().map(|version| version.context()).collect_ordered::<BTreeSet<_>>().len();
            let count = ids().count();
            tracing::info!(
                "{name} holds {count} versions of {subject_count} subjects in {context_count} contexts, ids {lowest} to {highest}"
            );
        }

        for (reason, (offset, count)) in &state.skipped {
            let reason = reason.description();
            if self.logged.insert(reason) {
                tracing::warn!(
                    "{name} has {reason} at offset {offset} ({count} in total); such records are \
                     ignored and left in the topic"
                );
            }
        }
        for setting in state.unsupported_settings() {
            if self.logged.insert(setting) {
                tracing::warn!(
                    "a config in {name} sets \"{setting}\"; the setting is preserved but has no \
                     effect in this registry"
                );
            }
        }
    }
}
