//! Removes the rows that a repeated snapshot no longer has. Each range of a topic goes through these stages:
//!
//! 1. `Waiting`: no partition passes the range's start until all have reached it. A key whose type has changed can be in
//!    another partition, and its older records must not overwrite the snapshot.
//! 2. `Noting`: each batch stores its keys, and extends its partition's coverage.
//! 3. `Settled`: all partitions have passed the end, and the other rows have been deleted. A table without a key is
//!    emptied at the start instead, once the range has an end. If either is not safe, the stage has a warning.
//!
//! **Invariant:** rows are deleted only while the topic's offsets are locked, and only if the coverage of each partition
//! ends at its offset. Whatever moves an offset without storing keys therefore prevents the deletion. The database has
//! the whole state, and any task can take the next step.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_client::{Position, TopicPartition};
use klamm_protocol::time::MonoMs;
use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::catalog::{BEGIN, NO_TIMEOUT, Table};
use super::notes::{SNAPSHOT, WARNING};
use super::offsets;
use super::options::{Options, StaleRows};
use super::ownership::{Ownership, Sharing, table_of};
use super::snapshot_keys::{self, SnapshotKeys};
use crate::error::{TaskError, TaskResult};
use crate::postgres::{Connection, PgError, PgResult, quote};
use crate::store::SnapshotRange;
use crate::task::Environment;

/// How long records wait for the end of a snapshot before the task reports it.
const QUIET_WAIT_MS: u64 = 30_000;

/// What one task knows about the ranges of its topics.
pub type Snapshots = BTreeMap<Arc<str>, Snapshot>;

pub struct Snapshot {
    pub range: SnapshotRange,
    pub stage: Stage,
    pub seen_at: MonoMs,
    /// Whether the last step has given up on a lock.
    pub is_blocked: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub enum Stage {
    Waiting,
    /// Has the offsets at which the rows can be deleted, once they are known.
    Noting(Option<Vec<i64>>),
    /// Has the warning if stale rows can remain.
    Settled(Option<String>),
}

/// A partition's note.
#[derive(Clone, Serialize, Deserialize)]
pub struct Coverage {
    id: i64,
    /// All keys from the range's start to this offset have been stored.
    pub offset: i64,
    /// The number of rows that this has added to `klamm_snapshot_keys`.
    pub batches: u64,
    is_settled: bool,
    problem: Option<String>,
}

/// The notes of one range, by partition.
pub struct Coverages(BTreeMap<i32, Coverage>);

/// Takes one topic's range to its next stage.
pub struct Sweeper<'a> {
    pub connection: &'a mut Connection,
    pub options: &'a Options,
    pub environment: &'a Environment,
    pub topic: &'a Arc<str>,
}

type TopicOffsets = BTreeMap<i32, i64>;

/// The result of an attempt to remove a table's stale rows.
enum Sweep {
    /// The table has no stale rows.
    Clean,
    /// The snapshot's keys must be noted first.
    NeedsKeys,
    Refused(Refusal),
}

/// The reason why stale rows cannot be removed safely. The message follows the word "because".
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("{0}")]
    Shared(Sharing),
    #[error("some records of the snapshot were skipped, or were written without noting their keys")]
    NotCovered,
    #[error("the table's name depends on each record")]
    VariableTable,
    #[error("the sink's transforms can drop or reroute records")]
    Transforms,
    #[error("its topic has been created again since the last snapshot")]
    TopicRecreated,
    #[error("its key or klamm_snapshot_keys has changed during the snapshot")]
    KeysChanged,
    #[error(
        "the user cannot store a snapshot's keys. Run: {} GRANT SELECT, INSERT, DELETE ON klamm_snapshot_keys TO {}",
        snapshot_keys::CREATE,
        quote(user)
    )]
    NoPrivileges { user: String },
    #[error("of this error: {:.400}", .0.to_string())]
    Database(PgError),
}

/// Keeps the database's errors apart, because most of them only prevent the deletion.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Database(#[from] PgError),
    #[error(transparent)]
    Task(#[from] TaskError),
}

impl Snapshot {
    pub fn new(range: SnapshotRange, now: MonoMs) -> Self {
        Self { range, stage: Stage::Waiting, seen_at: now, is_blocked: false }
    }

    pub fn warning(&self, topic: &str, now: MonoMs) -> Option<String> {
        match &self.stage {
            Stage::Settled(warning) => warning.clone(),
            _ if self.is_blocked => Some(format!("removing the stale rows of {topic} is waiting for a lock")),
            Stage::Waiting if self.needs_end() && now >= self.seen_at.plus_ms(QUIET_WAIT_MS) => {
                Some(format!(
                    "{topic} has no key, so its records are waiting for the end of its snapshot. If the source has \
                 abandoned that, use klamm connector snapshot SOURCE TABLE"
                ))
            }
            _ => None,
        }
    }

    /// A table must not be emptied for a snapshot that can still be cancelled.
    fn needs_end(&self) -> bool {
        !self.range.has_key && self.range.end.is_none()
    }

    pub fn start(&self, partition: i32) -> i64 {
        start_of(&self.range, partition)
    }
}

impl Coverages {
    pub async fn read(connection: &mut Connection, group: &str, topic: &str, id: i64) -> PgResult<Self> {
        let notes = SNAPSHOT.read(connection, group, &[topic]).await?;
        let parsed = notes.iter().filter_map(|(partition, text)| {
            Some((partition.partition, serde_json::from_str::<Coverage>(text).ok()?))
        });
        Ok(Self(parsed.filter(|(_, coverage)| coverage.id == id).collect_ordered()))
    }

    /// Returns a partition's coverage if keys are being noted, and if it ends at `offset`.
    pub fn ending_at(&self, partition: i32, offset: i64) -> Option<Coverage> {
        let any = self.0.values().next().filter(|any| !any.is_settled)?;
        let of_new_partition = || Coverage { offset: 0, batches: 0, ..any.clone() };
        Some(self.0.get(&partition).cloned().unwrap_or_else(of_new_partition))
            .filter(|own| own.offset == offset)
    }

    pub fn reach(&self, offsets: &TopicOffsets) -> bool {
        offsets.iter().all(|(partition, offset)| self.ending_at(*partition, *offset).is_some())
    }

    pub fn batches(&self) -> u64 {
        self.0.values().map(|coverage| coverage.batches).sum()
    }

    fn settled(&self) -> Option<&Coverage> {
        self.0.values().find(|coverage| coverage.is_settled)
    }
}

impl Sweeper<'_> {
    /// Leaves the stage as it is if a lock is not available.
    pub async fn advance(&mut self, snapshot: &mut Snapshot) -> TaskResult<()> {
        if !self.is_due(snapshot).await? {
            return Ok(());
        }
        let Some(description) = self.environment.cluster.describe(self.topic).await? else { return Ok(()) };
        let partition_count =
            (description.id == snapshot.range.topic_id).then_some(description.partitions.len());

        self.connection.execute(&format!("{BEGIN} {NO_TIMEOUT}")).await?;
        let outcome = self.step(snapshot, partition_count).await;
        snapshot.is_blocked = outcome.is_err();
        match outcome {
            Ok(stage) => {
                self.connection.execute("commit").await?;
                snapshot.stage = stage;
            }
            Err(StepError::Database(error)) if error.is_lock_timeout() => {
                _ = self.connection.execute("rollback").await?
            }
            Err(StepError::Database(error)) => return Err(error.into()),
            Err(StepError::Task(error)) => return Err(error),
        }
        Ok(())
    }

    /// Deletes the keys of a range that has been removed.
    pub async fn forget(&mut self) -> TaskResult<()> {
        self.connection.execute("begin").await?;
        let offsets = offsets::of_topic(self.connection, &self.options.group, self.topic, true).await?;
        if self.environment.configs.read().await?.snapshot_range(self.topic).is_none() {
            self.restart_notes(&offsets, None).await?;
        }
        Ok(self.connection.execute("commit").await.map(drop)?)
    }

    async fn is_due(&mut self, snapshot: &mut Snapshot) -> TaskResult<bool> {
        let (Stage::Noting(goal), Some(end)) = (&mut snapshot.stage, &snapshot.range.end) else {
            return Ok(snapshot.stage == Stage::Waiting);
        };
        let offsets = offsets::of_topic(self.connection, &self.options.group, self.topic, false).await?;
        if goal.is_none() && have_reached(&offsets, end) {
            // Compaction may have replaced a record of the snapshot with one that follows its end.
            let partitions = self.partitions(end.len());
            let ends = self.environment.cluster.admin.offsets(partitions, Position::End).await?.all()?;
            *goal = Some(ends.into_values().collect());
        }
        Ok(goal.as_ref().is_some_and(|goal| have_reached(&offsets, goal)))
    }

    /// `partition_count` is `None` if the range's topic has been replaced.
    async fn step(
        &mut self,
        snapshot: &Snapshot,
        partition_count: Option<usize>,
    ) -> Result<Stage, StepError> {
        let Snapshot { range, stage, .. } = snapshot;
        let is_same_topic = partition_count.is_some();
        let group = &self.options.group;
        let offsets = offsets::of_topic(self.connection, group, self.topic, true).await?;
        // Another task may already be working on a later range.
        if self
            .environment
            .configs
            .read()
            .await?
            .snapshot_range(self.topic)
            .is_none_or(|latest| latest.id != range.id)
        {
            return Ok(stage.clone());
        }

        let coverages = Coverages::read(self.connection, group, self.topic, range.id).await?;
        if is_same_topic && !have_reached(&offsets, &range.start) {
            // The offsets have been reset, so the stale rows are written again.
            if !coverages.0.is_empty() {
                self.restart_notes(&offsets, None).await?;
            }
            return Ok(Stage::Waiting);
        }
        if self.options.stale_rows == StaleRows::Ignore {
            return Ok(Stage::Settled(None));
        }
        if is_same_topic && snapshot.needs_end() && self.options.stale_rows != StaleRows::Report {
            return Ok(Stage::Waiting);
        }

        let is_at_start = offsets.iter().all(|(partition, offset)| *offset == start_of(range, *partition));
        if let Some(settled) = coverages.settled().filter(|_| range.has_key || !is_at_start) {
            return Ok(Stage::Settled(settled.problem.as_deref().map(warning)));
        }
        let has_begun = range.has_key && !coverages.0.is_empty();
        if has_begun && *stage == Stage::Waiting && is_same_topic {
            return Ok(Stage::Noting(None));
        }

        let name = table_of(self.connection, self.options, self.topic).await?;
        self.connection.execute("savepoint sweeping; set constraints all immediate").await?;
        let outcome = match &name {
            Some(name) => {
                self.sweep(name, range, &offsets, has_begun.then_some(&coverages), partition_count).await
            }
            None => Ok(Sweep::Refused(Refusal::VariableTable)),
        };
        let outcome = match outcome {
            Err(StepError::Database(error)) if matches!(error.clone().into(), TaskError::Fatal(_)) => {
                self.connection.execute("rollback to sweeping").await?;
                Sweep::Refused(Refusal::Database(error))
            }
            outcome => outcome?,
        };

        let is_settled = !matches!(outcome, Sweep::NeedsKeys);
        let table = name.as_deref().unwrap_or(self.topic).replace('"', "");
        let problem = match outcome {
            Sweep::Refused(reason) => Some(format!("{table} may have stale rows, because {reason}")),
            Sweep::Clean | Sweep::NeedsKeys => None,
        };
        let note = Coverage { id: range.id, offset: 0, batches: 0, is_settled, problem };
        self.restart_notes(&offsets, Some(&note)).await?;
        if !has_begun && note.problem.is_none() {
            let cleared: Vec<_> =
                offsets.keys().map(|index| (self.partition(*index), String::new())).collect();
            WARNING.set(self.connection, group, &cleared).await?;
        }
        Ok(if is_settled {
            Stage::Settled(note.problem.as_deref().map(warning))
        } else {
            Stage::Noting(None)
        })
    }

    /// Does the work at a range's start, or at its end if there are `coverages`.
    async fn sweep(
        &mut self,
        name: &str,
        range: &SnapshotRange,
        offsets: &TopicOffsets,
        coverages: Option<&Coverages>,
        partition_count: Option<usize>,
    ) -> Result<Sweep, StepError> {
        if self.options.effects.copy_topic(self.topic).is_none() {
            return Ok(Sweep::Refused(Refusal::Transforms));
        }
        let table = Table::load(self.connection, name).await?;
        if !table.exists() {
            return Ok(Sweep::Clean);
        }

        let Self { options, environment, topic, .. } = *self;
        let mut ownership =
            Ownership { connection: self.connection, options, environment, topic, table: &table };
        ownership.claim(None).await?.map_err(|conflict| TaskError::Fatal(conflict.to_string()))?;
        let sharing = ownership.sharing(false).await?;

        let is_covered = match (coverages, partition_count) {
            (Some(coverages), _) => coverages.reach(offsets),
            (None, Some(count)) => self.is_unread(range, offsets, count).await?,
            (None, None) => false,
        };
        let obstacle = match sharing {
            Some(sharing) => Some(Refusal::Shared(sharing)),
            None if partition_count.is_none() => Some(Refusal::TopicRecreated),
            None if !is_covered => Some(Refusal::NotCovered),
            None if range.has_key => self.missing_privileges().await?,
            None => None,
        };
        if let Some(obstacle) = obstacle {
            let is_empty = self.connection.execute(&format!("select from {name} limit 1")).await?.is_empty();
            return Ok(if is_empty { Sweep::Clean } else { Sweep::Refused(obstacle) });
        }

        let Some(coverages) = coverages else {
            if range.has_key {
                return Ok(Sweep::NeedsKeys);
            }
            self.connection.execute(&format!("delete from {name}")).await?;
            return Ok(Sweep::Clean);
        };
        let keys = SnapshotKeys { group: &self.options.group, topic: self.topic };
        let Some(deleted) = keys.sweep(self.connection, &table, coverages.batches()).await? else {
            return Ok(Sweep::Refused(Refusal::KeysChanged));
        };
        tracing::info!(
            "connector {} removes {deleted} stale rows from {}",
            self.environment.name,
            table.full_name
        );
        Ok(Sweep::Clean)
    }

    async fn missing_privileges(&mut self) -> PgResult<Option<Refusal>> {
        snapshot_keys::create(self.connection).await?;
        let is_usable = snapshot_keys::is_usable(self.connection).await?;
        Ok((!is_usable).then(|| Refusal::NoPrivileges { user: self.options.endpoint.user.clone() }))
    }

    /// Returns whether the offsets have passed no record of the range. They can have passed a transaction's marker.
    async fn is_unread(
        &self,
        range: &SnapshotRange,
        offsets: &TopicOffsets,
        partition_count: usize,
    ) -> TaskResult<bool> {
        let admin = &self.environment.cluster.admin;
        // An earlier topic with the same name may have had more partitions.
        for (&index, &offset) in offsets.range(..partition_count as i32) {
            let partition = self.partition(index);
            let mut from = start_of(range, index);
            if from < offset && from < admin.offsets([partition.clone()], Position::Beginning).await?.one()? {
                return Ok(false);
            }
            while from < offset {
                let (records, next) = admin.read_committed_batches(&partition, from).await?;
                if next <= from || records.iter().any(|record| (from..offset).contains(&record.offset())) {
                    return Ok(false);
                }
                from = next;
            }
        }
        Ok(true)
    }

    /// Deletes the stored keys, and gives each partition the same note with its own offset.
    async fn restart_notes(&mut self, offsets: &TopicOffsets, note: Option<&Coverage>) -> PgResult<()> {
        let text = |offset| {
            note.map(|note| json!(Coverage { offset, ..note.clone() }).to_string()).unwrap_or_default()
        };
        let notes: Vec<_> =
            offsets.iter().map(|(index, offset)| (self.partition(*index), text(*offset))).collect();
        SNAPSHOT.set(self.connection, &self.options.group, &notes).await?;
        SnapshotKeys { group: &self.options.group, topic: self.topic }.clear(self.connection).await
    }

    fn partition(&self, partition: i32) -> TopicPartition {
        TopicPartition { topic: self.topic.clone(), partition }
    }

    fn partitions(&self, count: usize) -> Vec<TopicPartition> {
        (0..count as i32).map(|index| self.partition(index)).collect()
    }
}

/// Adds the repair to a problem that a snapshot solves.
pub fn warning(problem: &str) -> String {
    format!(
        "{problem}. Fix the cause and repeat the snapshot with klamm connector snapshot SOURCE TABLE, or set \
         klamm.remove.stale.rows=false to accept such rows"
    )
}

fn start_of(range: &SnapshotRange, partition: i32) -> i64 {
    range.start.get(partition as usize).copied().unwrap_or(0)
}

fn have_reached(offsets: &TopicOffsets, goal: &[i64]) -> bool {
    (0..).zip(goal).all(|(partition, goal)| offsets.get(&partition).unwrap_or(&0) >= goal)
}
