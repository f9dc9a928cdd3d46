//! Keeps a partition from using offsets again after its last records are gone from every replica that can lead.
//!
//! A replica that starts with fewer records than it had flushed remembers that in a file, until it has caught up with a leader. If
//! it leads before then, it reports the loss and continues after every offset that it may have used. Consumers, groups and other
//! systems remember positions beyond the shortened log, and would otherwise skip the new records below them.
//!
//! **Invariant:** the file is durable before the checkpoints are lowered, which are the only other evidence.

use std::path::{Path, PathBuf};

use klamm_cluster::image::MetadataImage;
use klamm_log::{Log, LogError, Marker};
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::WallMs;

use super::replacement::Key;
use super::{Dir, LogDirs, PartitionSpec, io_error};
use crate::log_dir::DirState;
use crate::partition::Role;
use crate::partition::registry::TopicIndex;

/// The file's name continues with the topic ID in hexadecimal, a hyphen and the partition.
pub(super) const FILE_PREFIX: &str = ".klamm-lost-tail-";
/// If the end of a lost log is unknown, it continues at the time since 1970 multiplied by this. That exceeds any earlier choice,
/// unless the partition has taken 100,000 records a second ever since. It stays below 2^48, which recovery expects, until 2059.
const OFFSETS_PER_MS: i64 = 100;
/// More records than a partition can take between two checkpoints.
const UNCHECKPOINTED_RECORDS_MAX: i64 = 1_000_000_000;

/// What a replica knew about its log before the loss.
#[derive(Clone)]
pub(super) struct LostTail {
    path: PathBuf,
    /// The partition's epoch when the loss was found.
    epoch: LeaderEpoch,
    committed_end: Offset,
    flushed_end: Offset,
    /// No offset from here on has been used.
    unused_start: Offset,
}

impl PartitionSpec {
    /// Returns whether a missing directory shows a loss even without a checkpoint.
    fn has_had_only_copy(&self, dirs: &LogDirs, dir: &Dir) -> bool {
        let is_known = [DirectoryId::UNASSIGNED, DirectoryId::MIGRATING].contains(&self.directory)
            || dirs.online().contains(&self.directory);
        let has_lost_checkpoints = dir.was_clean && dir.may_have_compacted();
        self.role.is_sole_replica() && (!is_known || has_lost_checkpoints)
    }
}

impl LogDirs {
    /// Returns whether this replica has lost its last records, and has neither caught up nor led since.
    pub fn has_lost_tail(&self, key: Key) -> bool {
        self.faulty_logs().lost_tails.contains_key(&key)
    }

    /// Returns whether any replica has.
    pub fn has_lost_tails(&self) -> bool {
        !self.faulty_logs().lost_tails.is_empty()
    }

    /// Remembers it if a log that is being opened has lost records. `end` is `None` if it has no directory.
    pub(super) fn find_lost_tail(
        &self,
        dir: &Dir,
        spec: &PartitionSpec,
        end: Option<Offset>,
        now: WallMs,
    ) -> Result<(), LogError> {
        let key = (spec.topic_id, spec.index);
        let (flushed_end, _) = dir.checkpointed_offsets(&spec.topic, spec.index);
        let is_lost = match end {
            Some(end) => end < flushed_end,
            None => spec.is_starting && (flushed_end > Offset(0) || spec.has_had_only_copy(self, dir)),
        };
        // Remote storage or a mirror's source decides where such a log continues.
        if !is_lost || spec.config.is_tiered || spec.config.is_read_only() || self.has_lost_tail(key) {
            return Ok(());
        }

        let (flushed_end, unused_start) = match flushed_end {
            Offset(0) => {
                (Offset(now.0.saturating_mul(OFFSETS_PER_MS)), Offset(now.0.saturating_mul(OFFSETS_PER_MS)))
            }
            end if dir.was_clean => (end, end),
            end => (end, end.plus(UNCHECKPOINTED_RECORDS_MAX)),
        };
        let name = format!("{FILE_PREFIX}{:x}-{}", key.0.0.0, key.1);
        let epoch = spec.role.assignment.leader_epoch;
        let committed_end = dir.checkpointed_high_watermark(&spec.topic, spec.index);
        let text = format!("{epoch} {committed_end} {flushed_end} {unused_start}\n");
        let marker = Marker::new(&*self.disk, &dir.state.path, &name);
        dir.state.reserve.with_space(LogError::is_full, || marker.write(&text))?;

        let tail =
            LostTail { path: dir.state.path.join(name), epoch, committed_end, flushed_end, unused_start };
        self.faulty_logs().lost_tails.insert(key, tail);
        Ok(())
    }

    /// Loads a file that an earlier process has left. `name` is what follows the prefix.
    pub(super) fn load_lost_tail(&self, path: &Path, name: &str) {
        let text =
            Marker::new(&*self.disk, path.parent().unwrap_or(path), &format!("{FILE_PREFIX}{name}")).text();
        let parse = |text: &str| {
            let (topic, index) = name.split_once('-')?;
            let key =
                (TopicId(Uuid(u128::from_str_radix(topic, 16).ok()?)), PartitionIndex(index.parse().ok()?));
            let mut fields = text.split_whitespace();
            let epoch = LeaderEpoch(fields.next()?.parse().ok()?);
            let mut offset = || Some(Offset(fields.next()?.parse().ok()?));
            let (committed_end, flushed_end, unused_start) = (offset()?, offset()?, offset()?);
            Some((key, LostTail { path: path.to_owned(), epoch, committed_end, flushed_end, unused_start }))
        };
        self.faulty_logs().lost_tails.extend(parse(&text));
    }

    /// Continues a log after the offsets that it has lost, if there are any. Call this before its replica leads. This blocks.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn skip_lost_tail(
        &self,
        dir: &DirState,
        (topic, key): (&str, Key),
        log: &mut Log,
        role: &Role,
        now: WallMs,
    ) -> Result<(), LogError> {
        let Some(tail) = self.faulty_logs().lost_tails.get(&key).cloned() else { return Ok(()) };
        let (end, next) = (log.view().limits().end.offset, tail.unused_start);

        // An interrupted attempt may have written its first markers.
        if end < tail.flushed_end || end < next && self.has_reported_loss(dir, key) {
            let what = format!("has lost its records from offset {end} on, and continues at offset {next}");
            self.report_loss(dir, (topic, key), &what)?;
            if let Some(first) = log.first_open_transaction() {
                self.report_loss(
                    dir,
                    (topic, key),
                    &format!("has aborted the transactions that were open from offset {first} on"),
                )?;
            }
            // The new epoch shows a replica that still has the records that they have been given up.
            if role.is_leader() {
                log.assign_leader_epoch(role.assignment.leader_epoch)?;
            }
            log.skip_lost_tail(next, now)?;
            if role.is_sole_replica() {
                log.view().raise_high_watermark_to_end();
            }
        }
        self.forget_lost_tail(key, &tail)
    }

    /// Forgets the losses of the replicas that have caught up with a leader, and reports those that it has not made good. This
    /// blocks.
    pub fn check_lost_tails(&self, node: NodeId, image: &MetadataImage, topics: &TopicIndex) {
        let tails = self.faulty_logs().lost_tails.clone();
        for (key, tail) in tails {
            let mut reported = Ok(());
            if let Some(state) = image.partition(key.0, key.1).filter(|state| state.replicas.contains(&node))
            {
                let is_following = state.has_leader() && state.leader != node && state.isr.contains(&node);
                let partition = topics.by_id(key.0).and_then(|topic| topic.replica(key.1).ok());
                let Some(partition) = partition.filter(|_| is_following) else { continue };

                // A leader that has every committed record begins its epoch after them.
                let epochs = partition.view.leader_epochs();
                let elected = epochs.entries().iter().find(|entry| entry.leader_epoch > tail.epoch);
                let kept_end = elected.map_or(partition.view.limits().end.offset, |entry| entry.start_offset);
                if kept_end < tail.committed_end {
                    let what = format!(
                        "has lost the records at offsets {kept_end} to {}",
                        tail.committed_end.plus(-1)
                    );
                    reported = self.report_loss(&partition.dir(), (&partition.topic, key), &what);
                }
            }
            if let Err(error) = reported.and_then(|()| self.forget_lost_tail(key, &tail)) {
                self.record_error(&error);
            }
        }
    }

    fn forget_lost_tail(&self, key: Key, LostTail { path, .. }: &LostTail) -> Result<(), LogError> {
        match self.disk.remove_file(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| path.parent().map_or(Ok(()), |dir| self.disk.sync_dir(dir))),
        }
        .map_err(io_error("remove", path))?;
        self.faulty_logs().lost_tails.remove(&key);
        Ok(())
    }
}
