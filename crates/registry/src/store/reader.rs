//! Reads the topic up to its end on demand.
//!
//! All callers that arrive during a round share the next round. An idle reader does nothing.
//!
//! **Invariant:** a view reflects the whole topic up to its `end`. If the log may have changed without the
//! reader noticing, through a new leader or through compaction of records that it had not read yet, the
//! reader starts again from the beginning.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_client::{Admin, ErrorCode, Position};
use klamm_protocol::ordered::{CollectOrdered, singleton};
use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use super::aside::Aside;
use super::topic::{Fault, Topic};
use crate::state::State;

/// How long a read waits for a fresh view before it falls back to the cached one.
const PATIENCE_MS: u64 = 2_000;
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
    leader_epoch: Option<i32>,
}

/// A handle to the reader task, which stops when the last clone is dropped.
#[derive(Clone)]
pub struct Reader {
    pub(super) topic: Topic,
    asked: watch::Sender<u64>,
    latest: watch::Receiver<Round>,
}

#[derive(Default)]
struct Round {
    /// The number of requests that had been made when the round started.
    asked_count: u64,
    /// The last successfully read view, and when its round started.
    view: Option<(Arc<View>, MonoMs)>,
    fault: Option<Fault>,
}

struct Task {
    topic: Topic,
    aside: Aside,
    admin: Option<Admin>,
    /// The warnings that have already been logged.
    named: BTreeSet<&'static str>,
}

impl Reader {
    pub fn start(topic: Topic, aside: Aside) -> Self {
        let (asked, request_receiver) = watch::channel(0);
        let (rounds, latest) = watch::channel(Round::default());
        let task = Task { topic: topic.clone(), aside, admin: None, named: BTreeSet::new() };
        topic.runtime.spawn(Box::pin(task.run(request_receiver, rounds)));
        Self { topic, asked, latest }
    }

    /// Returns a view that includes everything that any registry had acknowledged before this call. It
    /// retries transient errors indefinitely, so the caller must apply a timeout.
    pub async fn fresh(&self) -> Result<Arc<View>, Fault> {
        loop {
            match self.round().await {
                Err(fault) if fault.can_pass() => self.topic.pause(RETRY_MS).await,
                outcome => return outcome,
            }
        }
    }

    /// Returns a view and whether it is fresh. The view is younger than `age_ms_max`, unless the cluster is
    /// not responding.
    pub async fn recent(&self, age_ms_max: u64) -> Result<(Arc<View>, bool), Fault> {
        let runtime = &self.topic.runtime;
        let now = self.topic.runtime.mono();
        let (known, is_failing) = {
            let latest = self.latest.borrow();
            (latest.view.clone(), latest.fault.is_some())
        };
        let Some((known, read_at)) = known else { return Ok((self.fresh().await?, true)) };
        if is_failing || now < read_at.plus_ms(age_ms_max) {
            return Ok((known, false));
        }
        match runtime.until(now.plus_ms(PATIENCE_MS), self.fresh()).await {
            Some(Ok(view)) => Ok((view, true)),
            Some(Err(fault @ Fault::Unfit(_))) => Err(fault),
            _ => Ok((known, false)),
        }
    }

    /// Returns the error of the last round, if it failed.
    pub fn fault(&self) -> Option<Fault> {
        self.latest.borrow().fault.clone()
    }

    /// Makes one attempt to read up to the end of the topic.
    pub async fn round(&self) -> Result<Arc<View>, Fault> {
        self.asked.send_modify(|count| *count += 1);
        let count = *self.asked.borrow();
        let mut latest = self.latest.clone();
        match latest.wait_for(|round| round.asked_count >= count).await.as_deref() {
            Ok(Round { fault: Some(fault), .. }) => Err(fault.clone()),
            Ok(Round { view: Some((view, _)), .. }) => Ok(view.clone()),
            _ => Err(klamm_client::Error::Closed.into()),
        }
    }
}

impl Task {
    async fn run(mut self, mut questions: watch::Receiver<u64>, rounds: watch::Sender<Round>) {
        let runtime = self.topic.runtime.clone();
        let mut known = None::<(Arc<View>, _)>;
        let mut is_failing = false;
        loop {
            let question = match is_failing && known.is_some() {
                true => runtime.until(runtime.mono().plus_ms(IDLE_RETRY_MS), questions.changed()).await,
                false => Some(questions.changed().await),
            };
            if let Some(Err(_)) = question {
                return;
            }
            let asked_count = *questions.borrow_and_update();
            let began = runtime.mono();
            let outcome =
                self.catch_up(known.as_ref().map(|(view, _)| view.clone()).unwrap_or_default()).await;
            match &outcome {
                Ok(view) => known = Some((view.clone(), began)),
                Err(Fault::Unfit(_)) => known = None,
                Err(_) => {}
            }
            is_failing = outcome.is_err();
            rounds.send_replace(Round { asked_count, view: known.clone(), fault: outcome.err() });
        }
    }

    async fn catch_up(&mut self, known: Arc<View>) -> Result<Arc<View>, Fault> {
        let admin = self.topic.admin(&mut self.admin).await?;
        let at = self.topic.partition();
        let topic_id @ Some(_) = self.topic.id(&admin).await? else { return Ok(Arc::default()) };
        // Use ListOffsets, because a new leader does not return an end offset until it covers all committed
        // records (KIP-207). A fetch has no such guarantee.
        let end = admin.offsets_for_times(singleton((at.clone(), -1))).await?.one()?.ok_or(Fault::Moved)?;
        let leader_epoch = end.leader_epoch;
        let end = end.offset;
        let mut view = None;
        if topic_id == known.topic_id {
            // The response came from a former leader that does not yet know that it was replaced.
            if leader_epoch < known.leader_epoch && leader_epoch.is_some() {
                return Err(Fault::Moved);
            }
            if leader_epoch == known.leader_epoch && end == known.end {
                return Ok(known);
            }
            if leader_epoch == known.leader_epoch && end > known.end {
                view = match self.read(&admin, View::clone(&known), end).await {
                    Err(Fault::Cluster(error)) if error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) => {
                        None
                    }
                    read => Some(read?).filter(|(view, count)| known.end + count == view.end),
                };
            }
        }
        let (view, _) = match view {
            Some(view) => view,
            None => {
                self.topic.check_policy(&admin).await?;
                let start = admin.offsets([at], Position::Beginning).await?.one()?;
                self.read(&admin, View { state: State::default(), topic_id, end: start, leader_epoch }, end)
                    .await?
            }
        };
        self.tell(&view.state, view.topic_id != known.topic_id);
        Ok(Arc::new(view))
    }

    /// Reads at least up to `end`, and always to the end of a batch. Returns the view and the number of
    /// records read.
    async fn read(&self, admin: &Admin, mut view: View, end: i64) -> Result<(View, i64), Fault> {
        let mut count = 0;
        while view.end < end {
            let (records, next) = admin.read_batches(&self.topic.partition(), view.end).await?;
            if next <= view.end {
                return Err(Fault::Moved);
            }
            view.end = next;
            count += records.len() as i64;
            let applying = self.aside.run(move |_| {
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

    fn tell(&mut self, state: &State, is_first: bool) {
        let name = &self.topic.name;
        let ids = || state.all().map(|version| version.id);
        if is_first && let Some((lowest, highest)) = ids().min().zip(ids().max()) {
            let subject_count = state.all().map(|it| &it.subject).collect_ordered::<BTreeSet<_>>().len();
            let context_count = state.all().map(|it| it.context()).collect_ordered::<BTreeSet<_>>().len();
            let count = ids().count();
            tracing::info!(
                "{name} holds {count} versions of {subject_count} subjects in {context_count} contexts, ids {lowest} to {highest}"
            );
        }
        for (reason, (offset, count)) in &state.passed_over {
            if self.named.insert(reason) {
                tracing::warn!(
                    "{name} has {reason} at offset {offset} ({count} in total); such records are \
                     ignored and left in the topic"
                );
            }
        }
        for setting in state.not_honoured() {
            if self.named.insert(setting) {
                tracing::warn!(
                    "{name} has configs that set \"{setting}\"; the setting is preserved but has no \
                     effect in this registry"
                );
            }
        }
    }
}
