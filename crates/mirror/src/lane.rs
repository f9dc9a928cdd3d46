//! A lane has the partitions that one broker of the source and one of the target lead. It talks only to those two, so a broker that is
//! down or slow holds up no other partitions.
//!
//! This module verifies the partitions that are new or have failed, and deletes what the source has deleted. `copy` runs beside it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use klamm_client::admin::Broker;
use klamm_client::wire::MirroredDeletion;
use klamm_client::{Admin, Bootstrap, Error, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_util::ordered::CollectOrdered;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::clusters::{CONCURRENT_ITEMS_MAX, Sides, bounds, has_code, now_ms};
use crate::copy::{Copier, Cursor, Cursors, each_result};
use crate::findings::Kind;
use crate::layout::Partition;
use crate::links::{adding, alter, removing};
use crate::notes::Note;
use crate::rewrite::Position;
use crate::shared::{Reporter, Shared};
use crate::verify::{Extent, extents, find_divergence, header_at};

const TICK: Duration = Duration::from_millis(100);
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// How often the lane checks that the target still has what it has acknowledged.
const TARGET_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The most gaps that a topic's notes list, which keeps them within the size of a setting.
const GAP_NOTES_MAX: usize = 200;

pub(crate) struct Lane {
    leaders: Sides<Broker>,
    partitions: RefCell<BTreeMap<TopicPartition, Partition>>,
    cursors: Cursors,
    closed: Notify,
}

impl Lane {
    pub(crate) fn new(leaders: Sides<Broker>) -> Self {
        Self { leaders, partitions: RefCell::default(), cursors: Cursors::default(), closed: Notify::new() }
    }

    /// Returns whether the lane has the current addresses of its brokers.
    pub(crate) fn connects(&self, leaders: &Sides<Broker>) -> bool {
        let is_same = |one: &Broker, other: &Broker| one.host == other.host && one.port == other.port;
        is_same(&self.leaders.source, &leaders.source) && is_same(&self.leaders.target, &leaders.target)
    }

    /// Replaces the lane's partitions.
    pub(crate) fn assign(&self, partitions: Vec<Partition>) {
        self.partitions.replace(
            partitions.into_iter().map(|partition| (partition.source.clone(), partition)).collect_ordered(),
        );
        self.cursors.retries.borrow_mut().retain(|name, _| self.partitions.borrow().contains_key(name));
        for cursor in self.cursors.active.borrow_mut().values_mut() {
            match self.current(&cursor.partition) {
                Some(partition) => cursor.partition = partition,
                None => cursor.is_stale = true,
            }
        }
    }

    pub(crate) fn close(&self) {
        self.closed.notify_one();
    }

    /// Runs until the lane is closed.
    pub(crate) async fn run(&self, shared: &Shared) {
        let working = async {
            let copier = Copier { shared, cursors: &self.cursors, admins: self.connect(shared).await };
            tokio::join!(copier.run(), self.maintain(shared));
        };
        tokio::select! { biased;
            () = self.closed.notified() => {}
            () = working => {}
        }
    }

    /// Returns the latest description of `partition`, unless it has left the lane or has a new link.
    fn current(&self, partition: &Partition) -> Option<Partition> {
        self.partitions
            .borrow()
            .get(&partition.source)
            .filter(|current| current.pair.target.epoch() == partition.pair.target.epoch())
            .cloned()
    }

    async fn connect(&self, shared: &Shared) -> Sides<Admin> {
        let connect = async |bootstrap: &Bootstrap, leader: &Broker| {
            let Broker { host, port, .. } = leader;
            let address =
                if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
            Admin::connect(bootstrap.clone().set("bootstrap.servers", address))
                .await
                .map(|admin| admin.at_leader(leader))
        };

        let bootstraps = &shared.clusters.bootstraps;
        loop {
            match tokio::try_join!(
                connect(&bootstraps.source, &self.leaders.source),
                connect(&bootstraps.target, &self.leaders.target)
            ) {
                Ok((source, target)) => return Sides { source, target },
                Err(error) => {
                    for partition in self.partitions.borrow().values() {
                        shared.set_problem(partition, Some(Kind::Waiting.about(&partition.source, &error)));
                    }
                }
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    async fn maintain(&self, shared: &Shared) {
        let Sides { source, target } = &shared.clusters.admins;
        let admins = Sides {
            source: source.at_leader(&self.leaders.source),
            target: target.at_leader(&self.leaders.target),
        };
        let mut checked_at = Instant::now();
        loop {
            self.verify_due(shared, &admins).await;
            self.follow_starts(shared, &admins.target).await;
            if checked_at.elapsed() >= TARGET_CHECK_INTERVAL {
                self.check_target(shared, &admins.target).await;
                checked_at = Instant::now();
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn verify_due(&self, shared: &Shared, admins: &Sides<Admin>) {
        let now = Instant::now();
        let is_due = |partition: &&Partition| {
            !self.cursors.active.borrow().contains_key(&partition.source)
                && self.cursors.retries.borrow().get(&partition.source).is_none_or(|retry| retry.at <= now)
        };
        let due: Vec<Partition> = self.partitions.borrow().values().filter(is_due).cloned().collect();
        if due.is_empty() {
            return;
        }

        let verify = async |(partition, extent): (&Partition, Result<Extent, Error>)| {
            if let Err(error) = async { self.verify(shared, admins, partition, extent?).await }.await {
                self.cursors.record_failure(shared, partition, Kind::Waiting.about(&partition.source, error));
            }
        };
        stream::iter(due.iter().zip(extents(admins, &due).await))
            .for_each_concurrent(CONCURRENT_ITEMS_MAX, verify)
            .await;
    }

    /// Gives a partition a cursor if its target is a copy of its source.
    async fn verify(
        &self,
        shared: &Shared,
        admins: &Sides<Admin>,
        partition: &Partition,
        extent: Extent,
    ) -> Result<(), Error> {
        let Sides { source, target } = extent;
        let copy = &partition.pair.target;
        let change = |changes| alter(&shared.clusters.admins.target, copy, changes);

        // This is read before the comparison, so that any later election causes another one.
        let mut leader_epoch =
            shared.track(partition, |progress| progress.leader_epoch.take()).flatten().unwrap_or(-1);
        if source.start < source.end
            && let Ok(last) = header_at(&admins.source, &partition.source, source.end - 1).await
        {
            leader_epoch = leader_epoch.max(last.leader_epoch.0);
        }

        // The source may grow past the target's end again, when no record is left to show the difference.
        let diverged = Note::Diverged { partition: partition.index };
        if let Some(divergence) = find_divergence(admins, partition, extent).await? {
            if !copy.notes.contains(&diverged) {
                change(adding(&[diverged])).await?;
            }
            self.cursors.record_failure(shared, partition, divergence.finding(partition));
            return Ok(());
        }
        if copy.notes.contains(&diverged) {
            change(removing(&[diverged])).await?;
        }

        if let Some(gap) = gap_note(partition, extent) {
            change(adding(&[gap])).await?;
            shared.refresh.notify_one();
        }

        let Some(partition) = self.current(partition) else { return Ok(()) };
        let first_offset = (target.start == target.end && target.end < source.start).then_some(source.start);
        let has_grown = shared.track(&partition, |progress| {
            let has_grown = target.end > progress.target_end;
            progress.source_end = Some(source.end);
            progress.target_start = first_offset.unwrap_or(target.start);
            progress.record_target_end(target.end);
            progress.empty_at_ms = progress.empty_at_ms.max((target.start == target.end).then(now_ms));
            has_grown
        });
        // A second mirror has written these records first, or their acknowledgement was late.
        if has_grown == Some(true) {
            self.cursors.retries.borrow_mut().remove(&partition.source);
        }

        let cursor = Cursor {
            position: Position { end: target.end, next: target.end.max(source.start) },
            leader_epoch,
            verified_at_ms: now_ms(),
            source_start: source.start,
            due_start: first_offset.map(|offset| (offset, None)),
            noted_at_ms: None,
            has_noted_transactions: false,
            is_stale: false,
            partition,
        };
        self.cursors.active.borrow_mut().insert(cursor.partition.source.clone(), cursor);
        self.cursors.added.notify_one();
        Ok(())
    }

    /// Deletes the records that the source has deleted. An application may delete its input as soon as it has committed its offset, so the
    /// copy keeps those records until that offset has arrived too.
    async fn follow_starts(&self, shared: &Shared, target: &Admin) {
        let mut due = BTreeMap::new();
        for cursor in self.cursors.active.borrow_mut().values_mut().filter(|cursor| !cursor.is_stale) {
            let Some(kept) =
                shared.track(&cursor.partition, |progress| progress.target_start..progress.target_end)
            else {
                continue;
            };

            match cursor.due_start {
                Some((start, seen_at_ms)) if start <= kept.end && seen_at_ms <= shared.groups_at_ms.get() => {
                    cursor.due_start = None;
                    due.insert(cursor.partition.target.clone(), (cursor.partition.clone(), start));
                }
                None if cursor.source_start > kept.start
                    && !cursor.partition.pair.target.has_own_retention() =>
                {
                    cursor.due_start = Some((cursor.source_start, Some(now_ms())));
                }
                _ => {}
            }
        }
        if due.is_empty() {
            return;
        }

        let request = due.iter().map(|(name, (partition, start))| {
            (name.clone(), (partition.pair.target.epoch(), MirroredDeletion::Before(*start)))
        });
        for (name, result) in
            each_result(due.keys().cloned(), target.delete_mirrored(request.collect_ordered()).await)
        {
            let (partition, start) = &due[&name];
            // After a timeout, only a follower is late.
            let error = result.err().filter(|error| !has_code(error, ErrorCode::RequestTimedOut));
            if error.is_none() {
                shared.track(partition, |progress| progress.target_start = *start);
            }

            let warning = error.map(|error| {
                Kind::Warning
                    .about(&partition.source, format!("cannot delete records on the target: {error}"))
            });
            shared.report(Reporter::Deletion(partition.source.clone()), Vec::from_iter(warning));
        }
    }

    /// Finds the idle partitions whose target has lost records, or has become unavailable.
    async fn check_target(&self, shared: &Shared, target: &Admin) {
        let acknowledged = |cursor: &Cursor| {
            shared.track(&cursor.partition, |progress| (cursor.partition.clone(), progress.target_end))
        };
        let ends: Vec<_> = self.cursors.active.borrow().values().filter_map(acknowledged).collect();
        let actual =
            bounds(target, ends.iter().map(|(partition, _)| partition.target.clone()).collect()).await;

        for (partition, end) in ends {
            match &actual[&partition.target] {
                Ok(actual) if actual.end >= end => {
                    _ = shared.track(&partition, |progress| progress.target_start = actual.start)
                }
                _ => {
                    _ = self
                        .cursors
                        .active
                        .borrow_mut()
                        .entry(partition.source)
                        .and_modify(|cursor| cursor.is_stale = true)
                }
            }
        }
    }
}

/// Returns the note to add if the source has deleted records that the target lacks.
fn gap_note(partition: &Partition, Sides { source, target }: Extent) -> Option<Note> {
    let notes = &partition.pair.target.notes;
    let start = target.end.max(partition.skipped_end());
    if start >= source.start || target.end == 0 && !notes.contains(&Note::Begun) {
        return None;
    }

    let is_full = notes.iter().filter(|note| note.is_gap()).count() >= GAP_NOTES_MAX;
    let note = if is_full {
        Note::MoreGaps
    } else {
        Note::Gap { partition: partition.index, start, end: source.start }
    };
    (!notes.contains(&note)).then_some(note)
}
