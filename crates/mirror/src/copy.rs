//! Copies the partitions of one source broker. It fetches the next batches while it appends the previous ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use klamm_client::admin::AdminResults;
use klamm_client::wire::RawFetch;
use klamm_client::{Admin, Error, ErrorCode, TopicPartition};
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::MIRRORED_BATCHES_MAX;

use crate::clusters::Clusters;
use crate::rewrite::rewrite;

const FETCH_WAIT_MS: i32 = 250;

/// Where a verified partition continues.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    /// The target's end.
    pub end: i64,
    pub source_start: i64,
    pub source_id: Uuid,
}

pub(crate) type Cursors = BTreeMap<TopicPartition, Cursor>;

/// A broker handles one request of a connection at a time, so each lane has its own connections.
pub(crate) struct Lane {
    source: Admin,
    target: Admin,
    rotation: usize,
}

impl Lane {
    pub(crate) async fn connect(clusters: &Clusters) -> Result<Self, Error> {
        let [source, target] = clusters.bootstraps.clone();
        Ok(Self { source: Admin::connect(source).await?, target: Admin::connect(target).await?, rotation: 0 })
    }

    /// Copies until `is_done`, and returns the number of bytes. A partition that fails is removed from `cursors`, and
    /// must be verified again.
    pub(crate) async fn copy(
        &mut self,
        clusters: &Clusters,
        cursors: &mut Cursors,
        is_done: &dyn Fn() -> bool,
    ) -> u64 {
        let mut copied_bytes = 0;
        let mut batches = BTreeMap::new();
        while !(cursors.is_empty() || is_done() && batches.is_empty()) {
            let offsets: BTreeMap<_, _> = cursors
                .iter()
                .filter(|_| !is_done())
                .map(|(key, it)| (key.clone(), (it.source_id, it.fetch_offset())))
                .collect();
            self.rotation += 1;
            let (appended, fetched) = tokio::join!(
                self.target.append_mirrored(batches.clone()),
                self.source.fetch_raw(offsets.clone(), FETCH_WAIT_MS, self.rotation)
            );
            for (partition, ()) in
                keep_successes(clusters, cursors, batches.keys(), appended, "write to the target")
            {
                copied_bytes += batches[&partition].len() as u64;
            }
            let fetched = keep_successes(clusters, cursors, offsets.keys(), fetched, "read from the source");
            batches = self.rewrite_all(clusters, cursors, fetched);
        }
        copied_bytes
    }

    /// Advances the cursors past the batches that it returns.
    fn rewrite_all(
        &self,
        clusters: &Clusters,
        cursors: &mut Cursors,
        mut fetched: Vec<(TopicPartition, RawFetch)>,
    ) -> BTreeMap<TopicPartition, Bytes> {
        // The first partitions can use up the limit on batches.
        let first = self.rotation % fetched.len().max(1);
        fetched.rotate_left(first);
        let mut batches = BTreeMap::new();
        let mut batches_left = MIRRORED_BATCHES_MAX;
        for (partition, fetch) in fetched {
            let Some(cursor) = cursors.get_mut(&partition) else { continue };
            match rewrite(&fetch, cursor.source_id, cursor.fetch_offset(), cursor.end, batches_left) {
                Ok(rewritten) if rewritten.batch_count == 0 => {}
                Ok(rewritten) => {
                    batches_left -= rewritten.batch_count;
                    cursor.end = rewritten.end;
                    batches.insert(partition, rewritten.bytes);
                }
                Err(problem) => {
                    clusters.warn_once(format!("{partition} has stopped: {problem}"));
                    cursors.remove(&partition);
                }
            }
        }
        batches
    }
}

impl Cursor {
    pub(crate) fn fetch_offset(self) -> i64 {
        self.end.max(self.source_start)
    }
}

/// Removes the cursors of the partitions that have failed, and returns the results of the others.
fn keep_successes<'a, T>(
    clusters: &Clusters,
    cursors: &mut Cursors,
    requested: impl Iterator<Item = &'a TopicPartition>,
    results: Result<AdminResults<TopicPartition, T>, Error>,
    action: &str,
) -> Vec<(TopicPartition, T)> {
    let results = match results {
        Ok(results) => results.0,
        Err(error) => requested.map(|partition| (partition.clone(), Err(error.clone()))).collect(),
    };
    let mut successes = Vec::new();
    for (partition, result) in results {
        match result {
            Ok(value) => successes.push((partition, value)),
            Err(error) => {
                // An unexpected offset can be harmless, as after a lost response. The verification decides.
                if error.code() != Some(ErrorCode::OFFSET_OUT_OF_RANGE) {
                    clusters.warn_once(format!("cannot {action}: {error}"));
                }
                cursors.remove(&partition);
            }
        }
    }
    successes
}
