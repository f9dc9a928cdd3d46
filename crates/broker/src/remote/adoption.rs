//! Decides whether a store without the cluster's claim may get one.
//!
//! Kafka and earlier releases write no claim. Their store is recognised by its segments, whose IDs are random.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use klamm_protocol::ids::Offset;
use klamm_util::sort::SharedSort;

use super::context::Remote;
use super::error::RemoteError;

/// How many partitions are compared with the store.
const PARTITIONS_MAX: usize = 16;

/// What a store without a claim is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unmarked {
    /// The cluster has no segment yet, so any store fits.
    New,
    /// It has the cluster's segments.
    Matching,
    /// It has later segments too, so this cluster was restored from a backup.
    Ahead,
    /// It lacks most of the cluster's segments.
    Wrong,
}

impl Remote {
    pub(super) async fn examine_unmarked(&self) -> Result<Unmarked, RemoteError> {
        let mut catalogs = Vec::new();
        let mut completeness = Ok(());
        for source in self.sources() {
            match self.whole_catalog(source).await {
                Ok(catalog) => catalogs.extend(catalog.partitions().cloned()),
                Err(code) => completeness = Err(RemoteError::Metadata(code)),
            }
        }
        catalogs.retain(|catalog| catalog.finished_from(Offset(0)).next().is_some());
        if catalogs.is_empty() {
            return completeness.map(|()| Unmarked::New);
        }

        // A restored copy matches the store once it has taken the original's later segments.
        if catalogs.iter().any(|catalog| {
            catalog
                .segments()
                .any(|segment| segment.is_foreign() && segment.inherited_from(catalog.id()).is_none())
        }) {
            return Ok(Unmarked::Ahead);
        }

        catalogs.shared_sort_by_key(|catalog| {
            Reverse(catalog.finished_from(Offset(0)).next_back().map(|last| last.started_at))
        });
        let mut expected_count = 0;
        let mut found_count = 0;
        for before in catalogs.iter().take(PARTITIONS_MAX) {
            let id = before.id();
            let survey = self.storage.archive.survey(id, before.inherited(), false).await?;
            // Other brokers keep copying, but announce each segment first.
            let after = self.recent_catalog(id, 0).await?;
            let known_end =
                before.segments().chain(after.segments()).map(|segment| segment.offsets.end).max();
            if survey.listed().any(|(_, base)| Some(base) >= known_end) {
                return Ok(Unmarked::Ahead);
            }

            // Kafka's plugin may have written older segments under another prefix.
            let listed = BTreeSet::from_iter(survey.listed().map(|(segment, _)| segment));
            for segment in before
                .finished_from(Offset(0))
                .filter(|segment| self.keys(id, segment).log.starts_with(&self.storage.archive.prefix))
            {
                expected_count += 1;
                found_count += usize::from(listed.contains(&segment.id));
            }
        }
        Ok(if 2 * found_count >= expected_count { Unmarked::Matching } else { Unmarked::Wrong })
    }
}
