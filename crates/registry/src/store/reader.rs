//! Reads the topic up to its end whenever somebody asks; all who ask meanwhile share the next round. Idle, it does nothing.
//!
//! **Invariant:** a view is the whole topic up to its `end`. Where the log may have changed behind the reader, by a new
//! leader or by compaction of what it had not read yet, it reads from the beginning.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_client::{Admin, ErrorCode, Position};
use klamm_protocol::ordered::{CollectOrdered, singleton};
use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use super::aside::Aside;
use super::topic::{Fault, Topic};
use crate::state::State;

/// Then a read is answered from what is known.
const PATIENCE_MS: u64 = 2_000;
const RETRY_MS: u64 = 50;
/// While the cluster fails and nobody asks.
const IDLE_RETRY_MS: u64 = 2_000;

/// The state at one offset.
#[derive(Clone, Default)]
pub struct View {
    pub state: State,
    /// `None` while there is no topic.
    pub topic_id: Option<String>,
    pub end: i64,
    leader_epoch: Option<i32>,
}

/// Its task ends with the last clone.
#[derive(Clone)]
pub struct Reader {
    pub(super) topic: Topic,
    asked: watch::Sender<u64>,
    latest: watch::Receiver<Round>,
}

#[derive(Default)]
struct Round {
    /// It began after so many questions.
    asked_count: u64,
    /// The last good one, and when its round began.
    view: Option<(Arc<View>, MonoMs)>,
    fault: Option<Fault>,
}

struct Task {
    topic: Topic,
    aside: Aside,
    admin: Option<Admin>,
    /// What the log has been told of.
    named: BTreeSet<&'static str>,
}

impl Reader {
    pub fn start(topic: Topic, aside: Aside) -> Self {
        let ((asked, questions), (rounds, latest)) = (watch::channel(0), watch::channel(Round::default()));
        let task = Task { topic: topic.clone(), aside, admin: None, named: BTreeSet::new() };
        topic.runtime.spawn(Box::pin(task.run(questions, rounds)));
        Self { topic, asked, latest }
    }

    /// With all that any registry had acknowledged when this was called. The caller bounds its time.
    pub async fn fresh(&self) -> Result<Arc<View>, Fault> {
        loop {
            match self.round().await {
                Err(fault) if fault.can_pass() => self.topic.pause(RETRY_MS).await,
                outcome => return outcome,
            }
        }
    }

    /// One that is younger than `age_ms_max`, or an older one while the cluster does not answer; and whether it is fresh.
    pub async fn recent(&self, age_ms_max: u64) -> Result<(Arc<View>, bool), Fault> {
        let (runtime, now) = (&self.topic.runtime, self.topic.runtime.mono());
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

    /// Why the last round has failed.
    pub fn fault(&self) -> Option<Fault> {
        self.latest.borrow().fault.clone()
    }

    /// One try.
    pub async fn round(&self) -> Result<Arc<View>, Fault> {
        self.asked.send_modify(|count| *count += 1);
        let (count, mut latest) = (*self.asked.borrow(), self.latest.clone());
        match latest.wait_for(|round| round.asked_count >= count).await.as_deref() {
            Ok(Round { fault: Some(fault), .. }) => Err(fault.clone()),
            Ok(Round { view: Some((view, _)), .. }) => Ok(view.clone()),
            _ => Err(klamm_client::Error::Closed.into()),
        }
    }
}

impl Task {
    async fn run(mut self, mut questions: watch::Receiver<u64>, rounds: watch::Sender<Round>) {
        let (runtime, mut known, mut is_failing) =
            (self.topic.runtime.clone(), None::<(Arc<View>, _)>, false);
        loop {
            let question = match is_failing && known.is_some() {
                true => runtime.until(runtime.mono().plus_ms(IDLE_RETRY_MS), questions.changed()).await,
                false => Some(questions.changed().await),
            };
            if let Some(Err(_)) = question {
                return;
            }
            let (asked_count, began) = (*questions.borrow_and_update(), runtime.mono());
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
        let (admin, at) = (self.topic.admin(&mut self.admin).await?, self.topic.partition());
        let topic_id @ Some(_) = self.topic.id(&admin).await? else { return Ok(Arc::default()) };
        // A new leader names no end before that covers all that was committed (KIP-207); a fetch would.
        let end = admin.offsets_for_times(singleton((at.clone(), -1))).await?.one()?.ok_or(Fault::Moved)?;
        let (leader_epoch, end) = (end.leader_epoch, end.offset);
        let mut view = None;
        if topic_id == known.topic_id {
            // A leader that was deposed and has not heard of it.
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

    /// Up to `end` at least, and never into the middle of a batch; with the count of the records.
    async fn read(&self, admin: &Admin, mut view: View, end: i64) -> Result<(View, i64), Fault> {
        let mut count = 0;
        while view.end < end {
            let (records, next) = admin.read_batches(&self.topic.partition(), view.end).await?;
            if next <= view.end {
                return Err(Fault::Moved);
            }
            (view.end, count) = (next, count + records.len() as i64);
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
                    "{name} has {reason} at offset {offset}, {count} in all; they stay, and are passed over"
                );
            }
        }
        for setting in state.not_honoured() {
            if self.named.insert(setting) {
                tracing::warn!(
                    "{name} has configs with \"{setting}\"; that stays, and has no effect in this registry"
                );
            }
        }
    }
}
