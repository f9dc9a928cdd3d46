//! The state machine of one consumer, which orders its events, commits and fetches.
//!
//! **Invariants:**
//!
//! - The records of a partition are returned only between its `Assigned` event and its `Revoking` or `Lost`
//!   event.
//! - A partition is released only after its commit has finished.
//! - An automatic commit covers only records that were returned before the last poll began.

mod transactional;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use klamm_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchResponse};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_protocol::wire::WireStr;

pub(crate) use self::transactional::Ending;
use super::chunk::Mark;
use super::commits::{self, Commits, Done};
use super::contact::Contact;
use super::fetcher::{self, Fetcher};
use super::member::{self, Member, Subscription};
use super::positions::{Positions, Stage};
use super::settings::Settings;
use crate::core::metadata::{View, check_topic_name};
use crate::core::timing::{Backoff, Timer};
use crate::error::Error;
use crate::partition::{Offsets, Partitions, TopicPartition};
use crate::records::Records;

/// The interval at which unchanged offsets are committed again. Offsets that no active group membership
/// protects would otherwise expire.
const RECOMMIT_MS: u64 = 3_600_000;

/// An event returned by [`Consumer::next`](crate::Consumer::next): either records, or a change to the
/// consumer's partitions.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event {
    /// Records are available. There is always at least one.
    Records(Records),
    /// A rebalance has completed, and these partitions were newly assigned. The set may be empty.
    ///
    /// To choose where they start, call [`Consumer::seek`](crate::Consumer::seek) before the next call to
    /// `next`.
    Assigned(Partitions),
    /// These partitions will be released by the next call to `next`.
    ///
    /// Finish processing their records first. If automatic commits are disabled, also commit their offsets.
    Revoking(Partitions),
    /// These partitions were lost without being revoked, and another consumer may already be reading them.
    ///
    /// Their offsets can no longer be committed.
    Lost(Partitions),
    /// A partition has reached the offset that was set with [`Consumer::end_at`](crate::Consumer::end_at).
    Ended(TopicPartition),
}

#[derive(Debug)]
pub(crate) enum Action {
    Broker(i32, u64, fetcher::Request),
    Member(u64, member::Request),
    Commit(OffsetCommitRequest),
    Lookup(u64, OffsetFetchRequest),
}

pub(crate) struct Core {
    pub(crate) settings: Arc<Settings>,
    pub(crate) fetcher: Fetcher,
    member: Member,
    commits: Commits,
    /// The partitions of the last `Revoking` event, and whether the application has released them by polling
    /// again.
    revoking: Option<(Partitions, bool)>,
    /// The lost partitions that have not been reported in an event yet.
    lost: Partitions,
    /// Whether records were returned whose offsets no transaction can commit any more.
    is_tainted: bool,
    /// Whether a transaction was aborted since the last poll. The last records will be delivered again, so
    /// using them in the next transaction would duplicate them.
    is_rewound: bool,
    /// When the last poll ended, or `None` during a poll.
    polled_at: Option<MonoMs>,
    /// True between `assign` or an `Assigned` event and the next poll, while the application may still seek.
    is_placing: bool,
    pub(crate) auto_commit_ms: Option<u64>,
    commits_at: MonoMs,
    recommits_at: MonoMs,
    wanted: (BTreeSet<Arc<str>>, bool),
    told_missing: BTreeSet<Arc<str>>,
    contact: Contact,
    failed: Option<Error>,
    pub(crate) is_stopped: bool,
    pub(crate) is_closing: bool,
    /// Whether the background task has work to do. The I/O layer reads and clears this flag.
    pub(crate) needs_poll: bool,
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

impl Core {
    pub(crate) fn new(settings: Settings, backoff: Backoff, random: u128) -> Self {
        let settings = Arc::new(settings);
        Self {
            fetcher: Fetcher::new(Positions::new(settings.clone(), backoff.clone())),
            member: Member::new(settings.clone(), backoff.clone(), Uuid::from_random(random).to_string()),
            commits: Commits::new(settings.api_timeout_ms, backoff),
            auto_commit_ms: settings.auto_commit_ms,
            contact: Contact::new(settings.api_timeout_ms),
            settings,
            revoking: None,
            lost: Partitions::new(),
            is_tainted: false,
            is_rewound: false,
            polled_at: None,
            is_placing: false,
            commits_at: MonoMs(0),
            recommits_at: MonoMs(0),
            wanted: Default::default(),
            told_missing: BTreeSet::new(),
            failed: None,
            is_stopped: false,
            is_closing: false,
            needs_poll: false,
            counts: ["records-consumed-total", "commit-total", "rebalance-total"]
                .map(|name| (name, 0))
                .into(),
        }
    }

    pub(crate) fn positions(&mut self) -> &mut Positions {
        &mut self.fetcher.positions
    }

    pub(crate) fn count(&mut self, name: &'static str, more: usize) {
        *self.counts.entry(name).or_default() += more as u64;
    }

    pub(crate) fn subscribe(&mut self, subscription: Subscription) -> Result<(), Error> {
        if self.member.subscription.is_none() && !self.positions().cursors.is_empty() {
            return Err(Error::Invalid(
                "cannot subscribe: this consumer has manually assigned partitions".to_owned(),
            ));
        }
        subscription.topics.iter().try_for_each(|topic| check_topic_name(topic))?;
        self.member.subscription = Some(subscription);
        self.member.handle_view(&self.fetcher.view);
        Ok(())
    }

    pub(crate) fn assign(&mut self, now: MonoMs, partitions: Partitions) -> Result<(), Error> {
        if self.member.subscription.is_some() {
            return Err(Error::Invalid(
                "cannot assign partitions manually: this consumer has a subscription".to_owned(),
            ));
        }
        partitions.iter().try_for_each(|at| check_topic_name(&at.topic))?;
        self.commit_handled(now);
        let gone =
            self.positions().cursors.keys().filter(|at| !partitions.contains(at)).cloned().collect_ordered();
        self.remove(&gone);
        self.add(&partitions);
        Ok(())
    }

    fn add(&mut self, partitions: &Partitions) {
        partitions.iter().for_each(|at| self.positions().add(at.clone()));
        self.fetcher.find_leaders();
        self.is_placing = true;
    }

    fn remove(&mut self, partitions: &Partitions) {
        for at in partitions {
            self.is_tainted |= self.positions().remove(at).is_some_and(|cursor| cursor.dirty_from.is_some());
            self.member.owned.remove(at);
        }
    }

    pub(crate) fn set_paused(&mut self, at: &TopicPartition, is_paused: bool) -> Result<(), Error> {
        let is_going = self.revoking.as_ref().is_some_and(|(going, _)| going.contains(at));
        self.positions().cursor(at).map(|cursor| cursor.is_paused = is_paused || is_going)
    }

    /// Begins a poll by the application, and returns the event or error, if any, that must precede further
    /// records.
    pub(crate) fn poll_event(&mut self, now: MonoMs) -> Result<Option<Event>, Error> {
        // After the process was suspended, this may run before the background task has noticed the timeouts.
        self.expire(&mut Timer::at(now));
        self.polled_at = None;
        self.is_rewound = false;
        self.positions().handed_out.begin_poll();
        self.positions().mark_handled();
        self.needs_poll |= std::mem::take(&mut self.is_placing);
        if !self.lost.is_empty() {
            return Ok(Some(Event::Lost(std::mem::take(&mut self.lost))));
        }
        self.failed.clone().map_or(Ok(()), Err)?;
        self.needs_poll |= self.member.activate();
        if let Some(event) = self.reconcile(now) {
            return Ok(Some(event));
        }
        let positions = self.positions();
        positions.errors.pop_front().map_or_else(|| Ok(positions.ended.pop_front().map(Event::Ended)), Err)
    }

    pub(crate) fn handle_poll_ended(&mut self, now: MonoMs) {
        self.polled_at = Some(now);
    }

    fn reconcile(&mut self, now: MonoMs) -> Option<Event> {
        if let Some((_, is_released)) = &mut self.revoking {
            if !std::mem::replace(is_released, true) {
                self.needs_poll = true;
                self.commit_handled(now);
            }
            return None;
        }
        let going = &self.member.owned - &self.member.target.as_ref()?.partitions;
        self.needs_poll = true;
        if !going.is_empty() {
            going.iter().for_each(|at| _ = self.set_paused(at, true));
            tracing::info!(group = self.group_name(), partitions = ?going, "revoking partitions");
            self.revoking = Some((going.clone(), false));
            return Some(Event::Revoking(going));
        }
        let target = self.member.target.take().filter(|target| target.is_assignment)?;
        let new = &target.partitions - &self.member.owned;
        self.member.owned = target.partitions;
        self.add(&new);
        self.count("rebalance-total", 1);
        tracing::info!(
            group = self.group_name(),
            generation = self.member.generation,
            added = ?new,
            total = self.member.owned.len(),
            "partitions assigned"
        );
        Some(Event::Assigned(new))
    }

    fn expire(&mut self, timer: &mut Timer) {
        let limit_ms = self.settings.poll_interval_ms_max;
        if self.member.is_in_group()
            && self.polled_at.take_if(|at| timer.is_due(at.plus_ms(limit_ms))).is_some()
        {
            tracing::warn!(
                "the consumer did not poll for {limit_ms} ms (max.poll.interval.ms), so it is leaving \
                 its group; it will rejoin on the next poll"
            );
            self.member.leave();
            self.needs_poll = true;
        }
        self.member.expire(timer);
        self.follow_member();
    }

    fn follow_member(&mut self) {
        match self.member.error.take() {
            Some(error @ Error::Failed(_)) => self.failed = Some(error),
            Some(error) => self.positions().report(error),
            None => {}
        }
        if !self.member.lost.is_empty() {
            let mut lost = std::mem::take(&mut self.member.lost);
            if !self.is_closing {
                tracing::info!(group = self.group_name(), partitions = ?lost, "partitions lost");
            }
            self.remove(&lost);
            self.commits.fail_all(&self.failed.clone().unwrap_or_else(gone_on));
            // The application has already released these partitions, so do not report them as lost.
            if let Some((going, true)) = self.revoking.take() {
                lost = &lost - &going;
            }
            self.lost.append(&mut lost);
            self.needs_poll = true;
        }
    }

    /// Queues a commit of `offsets`, or of all records that were returned if it is `None`.
    pub(crate) fn commit(&mut self, now: MonoMs, offsets: Option<Offsets>) -> Result<Option<Done>, Error> {
        self.group_id()?;
        self.check_member()?;
        for (at, it) in offsets.iter().flatten() {
            if let Ok(cursor) = self.positions().cursor(at) {
                cursor.committed_by_hand = Some(it.offset);
            }
        }
        let offsets = offsets.unwrap_or_else(|| {
            self.positions().handed_out.clear();
            self.fetcher.positions.handled_offsets(|at, cursor| cursor.next.filter(|_| !self.is_released(at)))
        });
        match offsets.keys().find(|at| {
            self.member.subscription.is_some() && !self.member.owned.contains(at) || self.is_released(at)
        }) {
            Some(at) => Err(Error::NotAssigned(format!("{at} is not assigned to this consumer"))),
            None => Ok(self.commits.push(now, offsets)),
        }
    }

    /// Returns whether the application has released a revoked partition, which is only waiting for its last
    /// commit.
    fn is_released(&self, at: &TopicPartition) -> bool {
        matches!(&self.revoking, Some((going, true)) if going.contains(at))
    }

    pub(crate) fn subscribed_names(&self) -> Vec<String> {
        self.member.subscription.iter().flat_map(|it| &it.topics).map(|name| name.to_string()).collect()
    }

    /// Fails if the most recently returned records can no longer be committed.
    pub(crate) fn check_member(&self) -> Result<(), Error> {
        self.failed.clone().or((!self.lost.is_empty()).then(gone_on)).map_or(Ok(()), Err)
    }

    /// Queues a commit of the handled offsets, if automatic commits are enabled.
    pub(crate) fn commit_handled(&mut self, now: MonoMs) -> Option<Done> {
        self.commits_at = now.plus_ms(self.auto_commit_ms?.max(1));
        let is_for_all = now >= self.recommits_at;
        if is_for_all {
            self.recommits_at = now.plus_ms(RECOMMIT_MS);
        }
        // The group's committed offsets are unknown while a commit is unfinished.
        let is_for_all = is_for_all || self.commits.unfinished().next().is_some();
        let positions = &self.fetcher.positions;
        let mut offsets = positions.handled_offsets(|_, cursor| cursor.handled);
        let known = |at: &TopicPartition| positions.cursors[at].committed.as_ref().map(|it| it.offset);
        offsets.retain(|at, it| is_for_all || known(at) != Some(it.offset));
        self.commits.push(now, offsets)
    }

    pub(crate) fn group_id(&self) -> Result<WireStr, Error> {
        self.settings
            .group_id
            .clone()
            .ok_or_else(|| Error::Invalid("offsets belong to a group: set group.id".to_owned()))
    }

    fn group_name(&self) -> Option<&str> {
        self.settings.group_id.as_deref()
    }

    pub(crate) fn handle_view(&mut self, view: Arc<View>) {
        self.member.handle_view(&view);
        view.failure
            .iter()
            .filter(|error| !error.is_retriable())
            .for_each(|error| self.positions().report(error.clone()));
        self.fetcher.view = view;
        // Track every subscribed topic: one with no partitions assigned may have some after it is recreated.
        self.member
            .subscription
            .iter()
            .flat_map(|it| &it.topics)
            .for_each(|topic| self.fetcher.note_topic_id(topic));
        self.fetcher.find_leaders();
    }

    pub(crate) fn poll(&mut self, timer: &mut Timer, wall: WallMs) -> Vec<Action> {
        self.expire(timer);
        let mut actions = Vec::from_iter(self.poll_commits(timer));
        if let Some((going, _)) = self.revoking.take_if(|(going, is_released)| {
            *is_released && !self.commits.unfinished().any(|at| going.contains(at))
        }) {
            self.remove(&going);
        }
        if self.is_closing && self.commits.unfinished().next().is_none() {
            self.member.leave();
        }
        actions.extend(
            self.member
                .poll(timer, &self.fetcher.view)
                .map(|(number, request)| Action::Member(number, request)),
        );
        self.poll_metadata(timer);
        if !self.is_closing && !self.is_placing {
            actions.extend(self.poll_lookup(timer));
            actions.extend(
                self.fetcher
                    .poll(timer, wall)
                    .into_iter()
                    .map(|(node, number, request)| Action::Broker(node, number, request)),
            );
        }
        actions
    }

    /// Stops waiting for a seek, so that positions are looked up before the next poll.
    pub(crate) fn place(&mut self) {
        self.needs_poll |= std::mem::take(&mut self.is_placing);
    }

    /// Returns whether a waiting poll should be woken.
    pub(crate) fn has_news(&self) -> bool {
        let has_event = self.member.target.is_some() || !self.lost.is_empty() || self.failed.is_some();
        has_event || self.fetcher.positions.has_news() || self.member.can_activate()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closing && !self.member.is_in_group() && self.commits.unfinished().next().is_none()
    }

    /// Ends the consumer immediately. Returns the requests that it still owes its coordinator: a last commit,
    /// and the request to leave the group.
    pub(crate) fn give_up(&mut self, now: MonoMs) -> (Option<OffsetCommitRequest>, Option<member::Request>) {
        let commit = self.commit_request(&self.commits.merged()).filter(|it| !it.topics.is_empty());
        self.commits.fail_all(&Error::Closed);
        self.failed = Some(Error::Closed);
        (commit, self.member.leave_request(now, &self.fetcher.view))
    }

    fn poll_commits(&mut self, timer: &mut Timer) -> Option<Action> {
        let is_free =
            !self.is_closing && self.commits.unfinished().next().is_none() && self.revoking.is_none();
        if self.auto_commit_ms.is_some() && is_free && timer.is_due(self.commits_at) {
            self.commit_handled(timer.now);
            timer.wake_at(self.commits_at);
        }
        let offsets = self.commits.poll(timer, self.member.credentials().is_some())?.clone();
        tracing::debug!(group = self.group_name(), offsets = ?Vec::from_iter(offsets.iter().map(|(at, it)| (at, it.offset))), "committing");
        self.commit_request(&offsets).map(Action::Commit)
    }

    fn commit_request(&self, offsets: &Offsets) -> Option<OffsetCommitRequest> {
        let request = commits::commit_request(self.settings.group_id.clone()?, offsets);
        let (member_id, generation_id_or_member_epoch) = self.member.credentials()?;
        let group_instance_id = self.settings.instance_id.clone().filter(|_| !member_id.is_empty());
        Some(OffsetCommitRequest { member_id, generation_id_or_member_epoch, group_instance_id, ..request })
    }

    fn poll_lookup(&mut self, timer: &mut Timer) -> Option<Action> {
        let waiting = self.positions().cursors.iter().filter(|(_, it)| {
            it.stage == Stage::Committed && it.asked.is_none() && timer.is_due(it.backoff.until)
        });
        let waiting = Some(waiting.map(|(at, _)| at.clone()).collect_ordered::<Partitions>())
            .filter(|all| !all.is_empty())?;
        let groups = vec![commits::lookup(self.settings.group_id.clone()?, Some(&waiting))];
        Some(Action::Lookup(
            self.positions().ask(&waiting),
            OffsetFetchRequest { groups, require_stable: true, ..Default::default() },
        ))
    }

    fn poll_metadata(&mut self, timer: &mut Timer) {
        let Fetcher { view, hints, positions, .. } = &mut self.fetcher;
        let subscription = self.member.subscription.as_ref();
        let mut own = subscription.map(|it| it.topics.clone()).unwrap_or_default();
        for (at, cursor) in positions.cursors.iter().filter(|_| subscription.is_none()) {
            if own.last() != Some(&at.topic) {
                own.insert(at.topic.clone());
            }
            let is_beyond = cursor.leader.is_none()
                && view
                    .topics
                    .get(&at.topic)
                    .is_some_and(|it| it.leaders.get(at.partition as usize).is_none());
            if is_beyond && self.told_missing.insert(format!("{at} ").into()) {
                positions.errors.push_back(view.obstacle(at));
            }
        }
        for (topic, (error, final_at)) in &view.missing {
            if own.contains(topic) && timer.is_due(*final_at) && self.told_missing.insert(topic.clone()) {
                positions.report(error.clone());
            }
        }
        self.told_missing.retain(|topic| !view.topics.contains_key(topic));
        own.extend(self.member.watched().cloned());
        let wanted = (own, subscription.is_some_and(|it| it.pattern.is_some()));
        if wanted != self.wanted {
            hints.wanted = Some(wanted.clone());
            self.wanted = wanted;
        }
        hints.is_stale |= self.member.lacks_metadata(view);
    }

    pub(crate) fn handle_contact(&mut self, now: MonoMs, failure: Option<&Error>) {
        self.contact.handle(now, failure).into_iter().for_each(|error| self.positions().report(error));
    }

    pub(crate) fn handle_member(&mut self, now: MonoMs, number: u64, answer: Result<member::Answer, Error>) {
        self.member.handle_answer(now, number, answer, &self.fetcher.view);
        self.follow_member();
    }

    /// Handles the response to a commit. `generation` is the one that the request carried.
    pub(crate) fn handle_committed(
        &mut self,
        now: MonoMs,
        generation: i32,
        answer: Result<OffsetCommitResponse, Error>,
    ) {
        let result = answer.and_then(|answer| {
            let mut all =
                answer.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
            all.try_for_each(|(topic, it)| {
                Error::check(it.error_code, format_args!("{}-{}", topic.name, it.partition_index), None)
            })
        });
        let Err(error) = result else {
            for (at, offset) in self.commits.finish(Ok(())) {
                self.positions().cursors.entry(at).and_modify(|cursor| cursor.committed = Some(offset));
            }
            return self.count("commit-total", 1);
        };
        let is_outdated = self.member.credentials().is_none_or(|current| current.1 != generation);
        // Retrying the commit of a deleted topic must not hold up a rebalance or a shutdown.
        let is_deleted = matches!(error.wire_code(), Code::UnknownTopicOrPartition | Code::UnknownTopicId);
        let is_urgent = self.revoking.is_some() || self.is_stopped || self.is_closing;
        if is_outdated {
            self.commits.retry(now, error);
        } else if generation >= 0 && self.member.handle_refusal(&error) {
            self.follow_member();
            self.commits.finish(Err(error));
        } else if error.is_retriable() && !(is_deleted && is_urgent) {
            self.commits.retry(now, error);
        } else {
            self.commits.finish(Err(error));
        }
    }

    pub(crate) fn handle_lookup(
        &mut self,
        now: MonoMs,
        number: u64,
        answer: Result<OffsetFetchResponse, Error>,
    ) {
        let found = answer.and_then(|answer| {
            commits::found(&self.group_id()?, &answer.groups.into_iter().next().unwrap_or_default())
        });
        let positions = self.positions();
        for at in positions.answered(number) {
            match found
                .as_ref()
                .ok()
                .and_then(|found| found.get(&at).cloned())
                .unwrap_or_else(|| Err(fetcher::failure(&found, &at)))
            {
                Ok(committed) => {
                    let cursor = positions.cursors.get_mut(&at).expect("a requested partition has a cursor");
                    let mark = committed
                        .as_ref()
                        .map(|it| Mark { offset: it.offset, epoch: it.leader_epoch.unwrap_or(-1) });
                    let mark = cursor.floor.take().into_iter().chain(mark).max_by_key(|mark| mark.offset);
                    cursor.committed = committed;
                    positions.restart(&at, if mark.is_some() { Stage::Reading } else { Stage::Reset }, mark);
                }
                Err(error) => positions.retry(now, &at, error),
            }
        }
    }
}

fn gone_on() -> Error {
    Error::NotAssigned(
        "the group has rebalanced and this consumer has lost its partitions (see max.poll.interval.ms)"
            .to_owned(),
    )
}
