//! The state of a consumer group: durable state from its records, indexes over it, and soft state.
//!
//! Invariants:
//! - The indexes are derived from the members, the targets and the resolved regular expressions.
//!   [`ConsumerGroup::put_member`], [`ConsumerGroup::remove_member`] and [`ConsumerGroup::put_resolved`] keep
//!   them up to date.
//! - A partition has at most one holder. The last record that names a holder wins.
//! - [`SoftState`] is optional. Losing it only costs a redundant metadata check or timer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::ids::TopicId;
use klamm_protocol::time::MonoMs;

use super::super::assignor::Assignment;
use super::member::Member;

/// The topics that a regular expression matched.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResolvedRegex {
    /// The names of the matching topics.
    pub topics: BTreeSet<Arc<str>>,
    /// The metadata version that the expression was resolved against.
    pub version: i64,
    /// When the expression was resolved (wall clock).
    pub timestamp: i64,
}

/// A consumer group.
#[derive(Debug)]
pub struct ConsumerGroup {
    /// The group epoch, which is bumped whenever the target assignment must be recomputed.
    pub(super) epoch: i32,
    pub(super) metadata_hash: i64,
    /// The group epoch that the target assignment was computed for.
    pub(super) assignment_epoch: i32,
    /// When the target assignment was computed or the last member left (wall clock), or 0 if unknown.
    pub(super) assignment_timestamp: i64,
    /// Whether the log has a partition metadata record from Kafka 4.0, which must be deleted.
    pub(super) has_partition_metadata: bool,
    pub(super) soft: SoftState,
    members: BTreeMap<Arc<str>, Member>,
    targets: BTreeMap<Arc<str>, Assignment>,
    resolved: BTreeMap<Arc<str>, ResolvedRegex>,
    /// Member IDs by instance ID.
    static_members: BTreeMap<Arc<str>, Arc<str>>,
    /// The member that owns each partition or has not revoked it yet.
    holders: BTreeMap<(TopicId, i32), Arc<str>>,
    topic_names: Counts,
    regexes: Counts,
    assignors: Counts,
    classic_protocols: Counts,
    classic_count: usize,
    /// Interned subscriptions. Equal subscriptions share one allocation, so comparing them only compares
    /// pointers.
    subscriptions: BTreeSet<Arc<BTreeSet<Arc<str>>>>,
}

/// The state that a reload discards.
#[derive(Debug, Default)]
pub(super) struct SoftState {
    /// The version of the topic metadata that the metadata hash was last compared with.
    pub checked_topics: Option<u64>,
    /// The authorizer of the member that sent the latest heartbeat. As in Kafka, regular expressions match
    /// only the topics that this member may describe.
    pub topic_authorizer: Option<crate::group::TopicAuthorizer>,
    /// The sessions, by member ID.
    pub sessions: BTreeMap<Arc<str>, Session>,
    /// Classic members that have been required to rejoin.
    pub joining: BTreeSet<Arc<str>>,
}

/// A member's heartbeat deadline.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub deadline: MonoMs,
    /// When the session timer fires. At that point it is moved to `deadline`.
    pub timer_at: MonoMs,
}

impl Session {
    /// Moves the deadline and returns `true`, unless the timer would fire after the new deadline.
    pub fn try_extend(&mut self, deadline: MonoMs) -> bool {
        let is_in_time = self.timer_at <= deadline;
        if is_in_time {
            self.deadline = deadline;
        }
        is_in_time
    }
}

/// A multiset of names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts(BTreeMap<Arc<str>, usize>);

impl Counts {
    fn of<'a>(keys: impl Iterator<Item = &'a Arc<str>>) -> Self {
        let mut counts = Self::default();
        keys.for_each(|key| counts.add(key));
        counts
    }

    pub fn add(&mut self, key: &Arc<str>) {
        *self.0.entry(key.clone()).or_default() += 1;
    }

    pub fn remove(&mut self, key: &str) {
        if let Some(count) = self.0.get_mut(key) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(key);
            }
        }
    }

    pub fn count(&self, key: &str) -> usize {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.keys()
    }
}

impl Default for ConsumerGroup {
    fn default() -> Self {
        Self {
            // As in Kafka, a new group starts at epoch 1 with an empty assignment.
            epoch: 1,
            metadata_hash: 0,
            assignment_epoch: 1,
            assignment_timestamp: 0,
            has_partition_metadata: false,
            soft: SoftState::default(),
            members: BTreeMap::new(),
            targets: BTreeMap::new(),
            resolved: BTreeMap::new(),
            static_members: BTreeMap::new(),
            holders: BTreeMap::new(),
            topic_names: Counts::default(),
            regexes: Counts::default(),
            assignors: Counts::default(),
            classic_protocols: Counts::default(),
            classic_count: 0,
            subscriptions: BTreeSet::new(),
        }
    }
}

impl ConsumerGroup {
    pub(super) fn members(&self) -> &BTreeMap<Arc<str>, Member> {
        &self.members
    }

    pub(super) fn member(&self, id: &str) -> Option<&Member> {
        self.members.get(id)
    }

    /// Returns the member with this ID, together with the shared ID that keys it.
    pub(super) fn member_entry(&self, id: &str) -> Option<(&Arc<str>, &Member)> {
        self.members.get_key_value(id)
    }

    /// Returns the member with this `group.instance.id`.
    pub(super) fn static_member(&self, instance_id: &str) -> Option<(&Arc<str>, &Member)> {
        self.member_entry(self.static_members.get(instance_id)?)
    }

    /// Returns a member's target assignment. A static member that is about to replace another gets that
    /// member's target.
    pub(super) fn target(&self, member_id: &str, instance_id: Option<&str>) -> Option<&Assignment> {
        match instance_id {
            None => self.targets.get(member_id),
            Some(instance_id) => self.targets.get(self.static_members.get(instance_id)?),
        }
    }

    pub(super) fn targets(&self) -> &BTreeMap<Arc<str>, Assignment> {
        &self.targets
    }

    /// Returns whether any member owns the partition or has not revoked it yet.
    pub(super) fn is_held(&self, topic: TopicId, partition: i32) -> bool {
        self.holders.contains_key(&(topic, partition))
    }

    /// Returns the topics that members subscribe to by name or through a resolved regular expression.
    pub(super) fn topic_names(&self) -> &Counts {
        &self.topic_names
    }

    /// Returns the regular expressions that members subscribe to.
    pub(super) fn regexes(&self) -> &Counts {
        &self.regexes
    }

    pub(super) fn resolved(&self) -> &BTreeMap<Arc<str>, ResolvedRegex> {
        &self.resolved
    }

    pub(super) fn assignors(&self) -> &Counts {
        &self.assignors
    }

    /// Returns how many classic members support each protocol.
    pub(super) fn classic_protocols(&self) -> &Counts {
        &self.classic_protocols
    }

    pub(super) fn classic_count(&self) -> usize {
        self.classic_count
    }

    /// Returns the subscribed topics as they would be if `old` were replaced by `new`.
    pub(super) fn topic_names_with(&self, old: Option<&Member>, new: Option<&Member>) -> Counts {
        let mut names = self.topic_names.clone();
        for name in old.iter().flat_map(|member| member.subscribed.iter()) {
            names.remove(name);
        }
        for name in new.iter().flat_map(|member| member.subscribed.iter()) {
            names.add(name);
        }
        let old_regex = old.and_then(Member::regex);
        if let Some(regex) = old_regex
            && old_regex != new.and_then(Member::regex)
            && self.regexes.count(regex) == 1
        {
            self.remove_resolved_topics(&mut names, regex);
        }
        names
    }

    /// Removes the topics of a resolved regular expression from `names`.
    pub(super) fn remove_resolved_topics(&self, names: &mut Counts, regex: &str) {
        for name in self.resolved.get(regex).iter().flat_map(|resolved| &resolved.topics) {
            names.remove(name);
        }
    }

    /// Inserts or replaces a member.
    pub(super) fn put_member(&mut self, id: &str, mut member: Member) {
        let id = self.unindex(id).unwrap_or_else(|| Arc::from(id));
        member.subscribed = self.intern(member.subscribed);

        for name in member.subscribed.iter() {
            self.topic_names.add(name);
        }
        if let Some(regex) = member.regex() {
            self.regexes.add(regex);
        }
        if let Some(assignor) = &member.assignor {
            self.assignors.add(assignor);
        }

        if let Some(instance_id) = &member.instance_id {
            self.static_members.insert(instance_id.clone(), id.clone());
        }
        if let Some(classic) = &member.classic {
            self.classic_count += 1;
            for (name, _) in &classic.protocols {
                self.classic_protocols.add(name);
            }
        }
        for partition in member.held() {
            self.holders.insert(partition, id.clone());
        }

        self.members.insert(id, member);
    }

    pub(super) fn remove_member(&mut self, id: &str) {
        self.unindex(id);
        self.members.remove(id);
        // A load that overlaps a compaction can miss the target's own tombstone (KAFKA-21102).
        self.targets.remove(id);
        self.soft.sessions.remove(id);
        self.soft.joining.remove(id);
    }

    pub(super) fn put_target(&mut self, member_id: &str, target: Option<Assignment>) {
        match target {
            Some(target) => {
                let id = self.members.get_key_value(member_id);
                let id = id.map_or_else(|| Arc::from(member_id), |(id, _)| id.clone());
                self.targets.insert(id, target);
            }
            None => {
                self.targets.remove(member_id);
            }
        }
    }

    pub(super) fn put_resolved(&mut self, regex: &str, resolved: Option<ResolvedRegex>) {
        if let Some(old) = self.resolved.remove(regex) {
            for name in &old.topics {
                self.topic_names.remove(name);
            }
        }
        if let Some(resolved) = resolved {
            for name in &resolved.topics {
                self.topic_names.add(name);
            }
            self.resolved.insert(Arc::from(regex), resolved);
        }
    }

    pub(in crate::group) fn assert_invariants(&self) {
        let members = || self.members.values();
        let named = members().flat_map(|member| member.subscribed.iter());
        let matched = self.resolved.values().flat_map(|resolved| &resolved.topics);
        assert_eq!(self.topic_names, Counts::of(named.chain(matched)));
        assert_eq!(self.regexes, Counts::of(members().filter_map(Member::regex)));
        assert_eq!(self.assignors, Counts::of(members().filter_map(|member| member.assignor.as_ref())));

        let classic_members = || members().filter_map(|member| member.classic.as_ref());
        let protocols = classic_members().flat_map(|classic| &classic.protocols).map(|(name, _)| name);
        assert_eq!(self.classic_protocols, Counts::of(protocols));
        assert_eq!(self.classic_count, classic_members().count());

        for (instance_id, member_id) in &self.static_members {
            assert_eq!(self.members[member_id].instance_id.as_ref(), Some(instance_id));
        }
        for ((topic, partition), holder) in &self.holders {
            let Member { assigned, pending_revocation, .. } = &self.members[holder];
            let mut held = [assigned, pending_revocation].into_iter().filter_map(|topics| topics.get(topic));
            assert!(
                held.any(|partitions| partitions.contains_key(partition)),
                "{holder} does not hold {topic}:{partition}"
            );
        }
    }

    /// Removes a member's entries from the indexes and returns its shared ID.
    fn unindex(&mut self, id: &str) -> Option<Arc<str>> {
        let (id, member) = self.members.get_key_value(id)?;
        let id = id.clone();

        for name in member.subscribed.iter() {
            self.topic_names.remove(name);
        }
        if let Some(regex) = member.regex() {
            self.regexes.remove(regex);
        }
        if let Some(assignor) = &member.assignor {
            self.assignors.remove(assignor);
        }

        if let Some(instance_id) = &member.instance_id
            && self.static_members.get(instance_id) == Some(&id)
        {
            self.static_members.remove(instance_id);
        }
        if let Some(classic) = &member.classic {
            self.classic_count -= 1;
            for (name, _) in &classic.protocols {
                self.classic_protocols.remove(name);
            }
        }
        for partition in member.held() {
            if self.holders.get(&partition) == Some(&id) {
                self.holders.remove(&partition);
            }
        }
        Some(id)
    }

    fn intern(&mut self, subscribed: Arc<BTreeSet<Arc<str>>>) -> Arc<BTreeSet<Arc<str>>> {
        if let Some(existing) = self.subscriptions.get(&subscribed) {
            return existing.clone();
        }
        // Drop subscriptions that no member uses any more, so that they do not accumulate.
        self.subscriptions.retain(|existing| Arc::strong_count(existing) > 1);
        self.subscriptions.insert(subscribed.clone());
        subscribed
    }
}
