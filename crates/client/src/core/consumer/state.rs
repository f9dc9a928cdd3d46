//! The state machine of one consumer, which orders its events, commits and fetches.
//!
//! **Invariants:**
//!
//! - The records of a partition are returned only between its `Assigned` event and its `Revoking` or `Lost`
//!   event.
//! - A partition is released only after its commit has finished.
//! - An automatic commit covers only records that were returned before the last poll began.

#[cfg(feature = "streams")]
mod streams;
mod transactional;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use klamm_protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchResponse};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

pub(crate) use self::transactional::TransactionOutcome;
use super::chunk::OffsetAndEpoch;
use super::commits::{self, CommitPromise, Commits};
use super::fetcher::{self, Fetcher};
use super::member::{self, Member, Subscription};
use super::positions::{Positions, Stage};
use super::reachability::Reachability;
use super::settings::ConsumerSettings;
use crate::core::metadata::{View, check_topic_name};
use crate::core::timing::{Backoff, Timer};
use crate::error::Error;
use crate::partition::{Offsets, Partitions, TopicPartition};
use crate::records::Records;

/// How often a committed offset may be pending before that is logged. With the default backoff, this is half a minute.
const UNSTABLE_LOOKUPS_MAX: u32 = 32;

/// The interval at which unchanged offsets are committed again. Offsets that no active group membership
/// protects would otherwise expire.
const RECOMMIT_INTERVAL_MS: u64 = 3_600_000;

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
    /// Closes the member's connection to its coordinator, which fails the requests on it.
    Disconnect,
}

pub(crate) struct Core {
    pub(crate) settings: Arc<ConsumerSettings>,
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
    awaits_seek: bool,
    pub(crate) auto_commit_ms: Option<u64>,
    next_commit_at: MonoMs,
    next_recommit_at: MonoMs,
    wanted_topics: (BTreeSet<Arc<str>>, bool),
    reported_missing: BTreeSet<Arc<str>>,
    reachability: Reachability,
    failed: Option<Error>,
    pub(crate) is_stopped: bool,
    pub(crate) is_closing: bool,
    /// Whether the background task has work to do. The I/O layer reads and clears this flag.
    pub(crate) needs_poll: bool,
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

impl Core {
    pub(crate) fn new(settings: ConsumerSettings, backoff: Backoff, random: u128) -> Self {
        let settings = Arc::new(settings);
        Self {
            fetcher: Fetcher::new(Positions::new(settings.clone(), backoff.clone())),
            member: Member::new(settings.clone(), backoff.clone(), Uuid::from_random(random).to_string()),
            commits: Commits::new(settings.api_timeout_ms, backoff),
            auto_commit_ms: settings.auto_commit_ms,
            reachability: Reachability::new(settings.api_timeout_ms),
            settings,
            revoking: None,
            lost: Partitions::new(),
            is_tainted: false,
            is_rewound: false,
            polled_at: None,
            awaits_seek: false,
            next_commit_at: MonoMs(0),
            next_recommit_at: MonoMs(0),
            wanted_topics: Default::default(),
            reported_missing: BTreeSet::new(),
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

    pub(crate) fn count(&mut self, name: &'static str, amount: usize) {
        *self.counts.entry(name).or_default() += amount as u64;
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
        partitions.iter().try_for_each(|topic_partition| check_topic_name(&topic_partition.topic))?;
        self.commit_handled(now);
        let removed = self
            .positions()
            .cursors
            .keys()
            .filter(|topic_partition| !partitions.contains(topic_partition))
            .cloned()
            .collect_ordered();
        self.remove(&removed);
        self.add(&partitions);
        Ok(())
    }

    fn add(&mut self, partitions: &Partitions) {
        for topic_partition in partitions {
            self.positions().add(topic_partition.clone());
        }
        self.fetcher.update_leaders();
        self.awaits_seek = true;
    }

    fn remove(&mut self, partitions: &Partitions) {
        for topic_partition in partitions {
            self.is_tainted |= self
                .positions()
                .remove(topic_partition)
                .is_some_and(|cursor| cursor.uncommitted_from.is_some());
            self.member.owned.remove(topic_partition);
        }
    }

    pub(crate) fn set_paused(
        &mut self,
        topic_partition: &TopicPartition,
        is_paused: bool,
    ) -> Result<(), Error> {
        let is_revoking =
            self.revoking.as_ref().is_some_and(|(revoked, _)| revoked.contains(topic_partition));
        self.positions().cursor(topic_partition)?.is_paused = is_paused || is_revoking;
        Ok(())
    }

    /// Begins a poll by the application, and returns the event or error, if any, that must precede further
    /// records.
    pub(crate) fn poll_event(&mut self, now: MonoMs) -> Result<Option<Event>, Error> {
        // After the process was suspended, this may run before the background task has noticed the timeouts.
        self.expire(&mut Timer::at(now));

        self.polled_at = None;
        self.is_rewound = false;
        self.positions().returned.begin_poll();
        self.positions().mark_handled();
        self.positions().has_new_log_end = false;
        self.needs_poll |= std::mem::take(&mut self.awaits_seek);

        if !self.lost.is_empty() {
            return Ok(Some(Event::Lost(std::mem::take(&mut self.lost))));
        }
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }

        self.needs_poll |= self.member.activate();
        if let Some(event) = self.reconcile(now) {
            return Ok(Some(event));
        }

        let positions = self.positions();
        match positions.errors.pop_front() {
            Some(error) => Err(error),
            None => Ok(positions.ended.pop_front().map(Event::Ended)),
        }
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

        let revoked = &self.member.owned - &self.member.target.as_ref()?.partitions;
        self.needs_poll = true;
        if !revoked.is_empty() {
            for topic_partition in &revoked {
                _ = self.set_paused(topic_partition, true);
            }
            tracing::info!(group = self.group_name(), partitions = ?revoked, "revoking partitions");
            self.revoking = Some((revoked.clone(), false));
            return Some(Event::Revoking(revoked));
        }

        let target = self.member.target.take().filter(|target| target.is_assignment)?;
        let added = &target.partitions - &self.member.owned;
        self.member.owned = target.partitions;
        self.add(&added);
        self.count("rebalance-total", 1);
        tracing::info!(
            group = self.group_name(),
            generation = self.member.generation,
            added = ?added,
            total = self.member.owned.len(),
            "partitions assigned"
        );
        Some(Event::Assigned(added))
    }

    fn expire(&mut self, timer: &mut Timer) {
        let limit_ms = self.settings.poll_interval_ms_max;
        if self.member.is_in_group()
            && self.polled_at.take_if(|polled_at| timer.is_due(polled_at.plus_ms(limit_ms))).is_some()
        {
            tracing::warn!(
                "the consumer did not poll for {limit_ms} ms (max.poll.interval.ms), so it is leaving \
                 its group; it will rejoin on the next poll"
            );
            self.member.leave();
            self.needs_poll = true;
        }
        self.member.expire(timer);
        self.apply_membership_changes();
    }

    fn apply_membership_changes(&mut self) {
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
            self.commits.fail_all(&self.failed.clone().unwrap_or_else(partitions_lost_error));
            // The application has already released these partitions, so do not report them as lost.
            if let Some((revoked, true)) = self.revoking.take() {
                lost = &lost - &revoked;
            }
            self.lost.append(&mut lost);
            self.needs_poll = true;
        }
    }

    /// Queues a commit of `offsets`, or of all records that were returned if it is `None`.
    pub(crate) fn commit(
        &mut self,
        now: MonoMs,
        offsets: Option<Offsets>,
    ) -> Result<Option<CommitPromise>, Error> {
        self.group_id()?;
        self.check_member()?;

        for (topic_partition, committed) in offsets.iter().flatten() {
            if let Ok(cursor) = self.positions().cursor(topic_partition) {
                cursor.manually_committed = Some(committed.offset);
            }
        }

        let offsets = offsets.unwrap_or_else(|| {
            self.positions().returned.clear();
            self.fetcher.positions.handled_offsets(|topic_partition, cursor| {
                cursor.next.filter(|_| !self.is_released(topic_partition))
            })
        });

        match offsets.keys().find(|topic_partition| {
            self.member.subscription.is_some() && !self.member.owned.contains(topic_partition)
                || self.is_released(topic_partition)
        }) {
            Some(topic_partition) => {
                Err(Error::NotAssigned(format!("{topic_partition} is not assigned to this consumer")))
            }
            None => Ok(self.queue_commit(now, offsets)),
        }
    }

    /// Returns whether the application has released a revoked partition, which is only waiting for its last
    /// commit.
    fn is_released(&self, topic_partition: &TopicPartition) -> bool {
        matches!(&self.revoking, Some((revoked, true)) if revoked.contains(topic_partition))
    }

    pub(crate) fn subscribed_names(&self) -> Vec<String> {
        self.member
            .subscription
            .iter()
            .flat_map(|subscription| &subscription.topics)
            .map(|name| name.to_string())
            .collect()
    }

    /// Fails if the most recently returned records can no longer be committed.
    pub(crate) fn check_member(&self) -> Result<(), Error> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None if self.lost.is_empty() => Ok(()),
            None => Err(partitions_lost_error()),
        }
    }

    /// Queues a commit of the handled offsets, if automatic commits are enabled.
    pub(crate) fn commit_handled(&mut self, now: MonoMs) -> Option<CommitPromise> {
        self.next_commit_at = now.plus_ms(self.auto_commit_ms?.max(1));
        let commits_all = now >= self.next_recommit_at;
        if commits_all {
            self.next_recommit_at = now.plus_ms(RECOMMIT_INTERVAL_MS);
        }
        // The group's committed offsets are unknown while a commit is unfinished.
        let commits_all = commits_all || self.commits.unfinished().next().is_some();
        let positions = &self.fetcher.positions;
        let mut offsets = positions.handled_offsets(|_, cursor| cursor.handled);
        let committed_offset = |topic_partition: &TopicPartition| {
            positions.cursors[topic_partition].committed.as_ref().map(|committed| committed.offset)
        };
        offsets.retain(|topic_partition, handled| {
            commits_all || committed_offset(topic_partition) != Some(handled.offset)
        });
        self.queue_commit(now, offsets)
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
        if let Some(error) = view.failure.as_ref().filter(|error| !error.is_retriable()) {
            self.positions().report(error.clone());
        }
        self.fetcher.view = view;
        // Track every subscribed topic: one with no partitions assigned may have some after it is recreated.
        for topic in self.member.subscription.iter().flat_map(|subscription| &subscription.topics) {
            self.fetcher.note_topic_id(topic);
        }
        self.fetcher.update_leaders();
    }

    pub(crate) fn poll(&mut self, timer: &mut Timer, wall: WallMs) -> Vec<Action> {
        self.expire(timer);
        let must_disconnect = std::mem::take(&mut self.member.must_disconnect);
        let mut actions = Vec::from_iter(must_disconnect.then_some(Action::Disconnect));
        actions.extend(self.poll_commits(timer));

        // A revoked partition is given up only after its last commit has finished.
        if let Some((revoked, _)) = self.revoking.take_if(|(revoked, is_released)| {
            *is_released
                && !self.commits.unfinished().any(|topic_partition| revoked.contains(topic_partition))
        }) {
            self.remove(&revoked);
        }

        if self.is_closing && self.commits.unfinished().next().is_none() {
            self.member.leave();
        }
        actions.extend(
            self.member
                .poll(timer, &self.fetcher.view)
                .map(|(request_id, request)| Action::Member(request_id, request)),
        );

        self.poll_metadata(timer);
        if !self.is_closing && !self.awaits_seek {
            actions.extend(self.poll_lookup(timer));
            actions.extend(
                self.fetcher
                    .poll(timer, wall)
                    .into_iter()
                    .map(|(node, request_id, request)| Action::Broker(node, request_id, request)),
            );
        }
        actions
    }

    /// Stops waiting for a seek, so that positions are looked up before the next poll.
    pub(crate) fn resolve_positions(&mut self) {
        self.needs_poll |= std::mem::take(&mut self.awaits_seek);
    }

    /// Returns whether a waiting poll should be woken.
    pub(crate) fn has_updates(&self) -> bool {
        let has_event = self.member.target.is_some() || !self.lost.is_empty() || self.failed.is_some();
        has_event
            || self.fetcher.positions.has_updates()
            || self.member.can_activate()
            || self.member.needs_user_data()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closing && !self.member.is_in_group() && self.commits.unfinished().next().is_none()
    }

    /// Ends the consumer immediately. Returns the requests that it still owes its coordinator: a last commit,
    /// and the request to leave the group.
    pub(crate) fn shut_down(
        &mut self,
        now: MonoMs,
    ) -> (Option<OffsetCommitRequest>, Option<member::Request>) {
        let commit = self.commit_request(&self.commits.merged()).filter(|request| !request.topics.is_empty());
        self.commits.fail_all(&Error::Closed);
        self.failed = Some(Error::Closed);
        (commit, self.member.leave_request(now, &self.fetcher.view))
    }

    fn poll_commits(&mut self, timer: &mut Timer) -> Option<Action> {
        let is_idle =
            !self.is_closing && self.commits.unfinished().next().is_none() && self.revoking.is_none();
        if self.auto_commit_ms.is_some() && is_idle && timer.is_due(self.next_commit_at) {
            self.commit_handled(timer.now);
            timer.wake_at(self.next_commit_at);
        }
        let offsets = self.commits.poll(timer, self.member.commit_identity().is_some())?.clone();
        tracing::debug!(group = self.group_name(), offsets = ?Vec::from_iter(offsets.iter().map(|(topic_partition, commit)| (topic_partition, commit.offset))), "committing");
        self.commit_request(&offsets).map(Action::Commit)
    }

    fn queue_commit(&mut self, now: MonoMs, offsets: Offsets) -> Option<CommitPromise> {
        let cursors = &self.positions().cursors;
        let topic_ids = offsets
            .keys()
            .map(|name| cursors.get(name).map_or(Uuid::ZERO, |cursor| cursor.topic_id))
            .collect();
        self.commits.push(now, offsets, topic_ids)
    }

    /// Returns whether an unfinished commit is for a topic that has been deleted and created again.
    fn is_commit_superseded(&mut self) -> bool {
        self.commits.topic_ids.clone().into_iter().any(|(name, id)| {
            id != Uuid::ZERO
                && self.positions().cursors.get(&name).is_some_and(|cursor| cursor.topic_id != id)
        })
    }

    fn commit_request(&self, offsets: &Offsets) -> Option<OffsetCommitRequest> {
        let request = self.commits.request(self.settings.group_id.clone()?, offsets);
        let (member_id, generation_id_or_member_epoch) = self.member.commit_identity()?;
        let group_instance_id = self.settings.instance_id.clone().filter(|_| !member_id.is_empty());
        Some(OffsetCommitRequest { member_id, generation_id_or_member_epoch, group_instance_id, ..request })
    }

    fn poll_lookup(&mut self, timer: &mut Timer) -> Option<Action> {
        let waiting = self.positions().cursors.iter().filter(|(_, cursor)| {
            cursor.stage == Stage::Committed
                && cursor.in_flight.is_none()
                && timer.is_due(cursor.backoff.until)
        });
        let waiting: Partitions =
            waiting.map(|(topic_partition, _)| topic_partition.clone()).collect_ordered();
        if waiting.is_empty() {
            return None;
        }
        let groups = vec![commits::offset_fetch_group(self.settings.group_id.clone()?, Some(&waiting))];
        Some(Action::Lookup(
            self.positions().begin_request(&waiting),
            OffsetFetchRequest { groups, require_stable: true, ..Default::default() },
        ))
    }

    fn poll_metadata(&mut self, timer: &mut Timer) {
        let Fetcher { view, hints, positions, .. } = &mut self.fetcher;
        let subscription = self.member.subscription.as_ref();
        let mut topics = subscription.map(|subscription| subscription.topics.clone()).unwrap_or_default();
        for (topic_partition, cursor) in positions.cursors.iter().filter(|_| subscription.is_none()) {
            if topics.last() != Some(&topic_partition.topic) {
                topics.insert(topic_partition.topic.clone());
            }
            let is_unknown_partition = cursor.leader.is_none()
                && view
                    .topics
                    .get(&topic_partition.topic)
                    .is_some_and(|topic| topic.leaders.get(topic_partition.partition as usize).is_none());
            // The trailing space keeps this key distinct from any topic name in the same set.
            if is_unknown_partition && self.reported_missing.insert(format!("{topic_partition} ").into()) {
                positions.errors.push_back(view.missing_leader_error(topic_partition));
            }
        }

        for (topic, (error, final_at)) in &view.missing {
            if topics.contains(topic)
                && timer.is_due(*final_at)
                && self.reported_missing.insert(topic.clone())
            {
                positions.report(error.clone());
            }
        }
        self.reported_missing.retain(|topic| !view.topics.contains_key(topic));

        topics.extend(self.member.watched_topics().cloned());
        let wanted = (topics, subscription.is_some_and(|subscription| subscription.pattern.is_some()));
        if wanted != self.wanted_topics {
            hints.wanted = Some(wanted.clone());
            self.wanted_topics = wanted;
        }
        hints.is_stale |= self.member.lacks_metadata(view);
    }

    pub(crate) fn record_request_outcome(&mut self, now: MonoMs, failure: Option<&Error>) {
        if let Some(error) = self.reachability.handle(now, failure) {
            self.positions().report(error);
        }
    }

    pub(crate) fn handle_member(
        &mut self,
        now: MonoMs,
        request_id: u64,
        response: Result<member::MemberResponse, Error>,
    ) {
        self.member.handle_response(now, request_id, response, &self.fetcher.view);
        self.apply_membership_changes();
    }

    /// Handles the response to a commit. `generation` is the one that the request carried.
    pub(crate) fn handle_committed(
        &mut self,
        now: MonoMs,
        generation: i32,
        response: Result<OffsetCommitResponse, Error>,
    ) {
        let result = response.and_then(|response| self.commits.check(&response));
        let Err(error) = result else {
            for (topic_partition, offset) in self.commits.finish(Ok(())) {
                self.positions()
                    .cursors
                    .entry(topic_partition)
                    .and_modify(|cursor| cursor.committed = Some(offset));
            }
            self.count("commit-total", 1);
            return;
        };

        let is_outdated = self.member.commit_identity().is_none_or(|(_, current)| current != generation);
        // Retrying the commit of a deleted topic must not hold up a rebalance, a shutdown or the topic's successor.
        let is_deleted = matches!(error.wire_code(), Code::UnknownTopicOrPartition | Code::UnknownTopicId);
        let is_urgent =
            self.revoking.is_some() || self.is_stopped || self.is_closing || self.is_commit_superseded();
        if is_outdated {
            self.commits.retry(now, error);
        } else if generation >= 0 && self.member.handle_membership_error(&error) {
            self.apply_membership_changes();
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
        request_id: u64,
        response: Result<OffsetFetchResponse, Error>,
    ) {
        let offsets = response.and_then(|response| {
            commits::decode_fetched_offsets(
                &self.group_id()?,
                &response.groups.into_iter().next().unwrap_or_default(),
            )
        });

        let positions = self.positions();
        for topic_partition in positions.finish_request(request_id) {
            match offsets
                .as_ref()
                .ok()
                .and_then(|offsets| offsets.get(&topic_partition).cloned())
                .unwrap_or_else(|| Err(fetcher::missing_partition_error(&offsets, &topic_partition)))
            {
                Ok(committed) => {
                    let cursor = positions
                        .cursors
                        .get_mut(&topic_partition)
                        .expect("a requested partition has a cursor");
                    let position = committed.as_ref().map(|committed| OffsetAndEpoch {
                        offset: committed.offset,
                        epoch: committed.leader_epoch.unwrap_or(-1),
                    });
                    let position = cursor
                        .committed_lower_bound
                        .take()
                        .into_iter()
                        .chain(position)
                        .max_by_key(|position| position.offset);

                    cursor.committed = committed;
                    positions.restart(
                        &topic_partition,
                        if position.is_some() { Stage::Reading } else { Stage::Reset },
                        position,
                    );
                }
                Err(error) => {
                    let failures =
                        positions.cursors.get(&topic_partition).map(|cursor| cursor.backoff.failures());
                    if error.wire_code() == Code::UnstableOffsetCommit
                        && failures == Some(UNSTABLE_LOOKUPS_MAX)
                    {
                        tracing::warn!(
                            partition = %topic_partition,
                            "an open transaction still holds the group's offset; if this outlasts \
                             transaction.timeout.ms, look for a hanging transaction in __consumer_offsets"
                        );
                    }
                    positions.retry(now, &topic_partition, error);
                }
            }
        }
    }
}

fn partitions_lost_error() -> Error {
    Error::NotAssigned(
        "the group has rebalanced and this consumer has lost its partitions (see max.poll.interval.ms)"
            .to_owned(),
    )
}
