//! Moves the log to another directory while it is being written.
//!
//! Choosing between two directories of one partition is the broker's job, and its own tests cover power cuts
//! at that point. Here the copy becomes authoritative as soon as it is finished, so it must be durable and
//! complete by then.

use std::path::PathBuf;

use klamm_log::LogCopy;
use klamm_log::directory::{DirectoryKind, PartitionDirectory};
use klamm_log::disk::Draw;
use klamm_protocol::ids::{PartitionIndex, Uuid};

use super::starts::{Start, TOPIC_ID};
use super::{Outcome, World, text};

impl World {
    pub(super) fn move_log(&mut self, seed: u64) -> Outcome {
        let mut draw = Draw::new(seed);
        self.moves += 1;
        let kind = DirectoryKind::Future;
        let name = PartitionDirectory::marked_name("t", PartitionIndex(0), kind, Uuid(self.moves));
        let from = self.log_path();
        let to = self.directory().path().join(name);
        let disk = self.directory().disk().clone();
        let mut copy = LogCopy::begin(disk, &from, &to, TOPIC_ID).map_err(text)?;
        for _ in 0..draw.below(6) {
            copy.step(&self.log().view(), 1 + draw.below(3_000)).map_err(text)?;
            self.disturb(&mut draw)?;
        }
        let view = self.log().view();
        let end = self.history.live.end;
        self.log.take().expect("the log is open at the start of a step").close().map_err(text)?;
        self.history.flushed(end);
        copy.finish(&view).map_err(text)?;
        self.write_checkpoints(end)?;
        self.moved_to = Some(to);
        self.remove_other_directories()?;
        self.restart(Start::Kill)
    }

    /// The path of the log's directory.
    pub(super) fn log_path(&self) -> PathBuf {
        let here = || self.directory().partition_path("t", PartitionIndex(0));
        self.moved_to.clone().unwrap_or_else(here)
    }

    /// Removes unfinished copies and the source directories of earlier moves.
    pub(super) fn remove_other_directories(&self) -> Outcome {
        let directory = self.directory();
        let current = self.log_path();
        for found in directory.partitions().map_err(text)? {
            if directory.path().join(&found.name) != current {
                directory.remove_partition(&found.name).map_err(text)?;
            }
        }
        Ok(())
    }
}
