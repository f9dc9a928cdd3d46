//! Makes topics of the target follow the source again from their last common offsets, for `klamm mirror reverse` and `repair`.
//!
//! A topic is made read-only first, and stays in the state `rewinding` until its groups have been moved back and its logs truncated. An
//! interrupted rewind can therefore be repeated.
//!
//! **Invariant:** no record is removed that was written after the plan was made.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use klamm_client::admin::ConfigChange;
use klamm_client::wire::{all, try_all};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_protocol::mirror_link::{LinkState, MirrorLink, NOTES_SETTING};
use klamm_protocol::offset_times::{EARLIEST_LOCAL, LATEST_TIERED};
use klamm_util::ordered::{CollectOrdered, singleton};

use crate::clusters::{Bounds, CONCURRENT_ITEMS_MAX, Clusters, Sides};
use crate::compare::{Reader, common_end};
use crate::findings::{Finding, Kind};
use crate::groups::{Copies, GroupCopier, Mode, Snapshot};
use crate::keys::{asks_for_check, count_wrong_keys};
use crate::layout::{Layout, Pair, Partition, Relation};
use crate::links::{Changes, in_state, new_link, set_link, wait_for_leaders};
use crate::notes::{Note, join};
use crate::topics::explain;
use crate::truncation::{ONLY_REMOTE, aborted_starts, truncate};
use crate::verify::{Extent, Usage, extents, find_divergence, is_copied, lacks_first_records, usage};

/// How many offsets before the common one are searched for aborted transactions.
const ABORT_WINDOW_OFFSETS: i64 = 200;

/// The topics that a rewind concerns, besides those whose rewind was interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindScope {
    /// Those whose copies on the source have been promoted.
    Originals,
    /// Copies that differ from the source.
    Copies,
    /// Also copies that have been promoted.
    PromotedCopies,
}

/// What a rewind removes from a partition of the target.
#[derive(Clone, Debug)]
pub struct Cut {
    /// The partition.
    pub partition: TopicPartition,
    /// From the common offset to the end of the log.
    pub offsets: Range<i64>,
    /// The number of committed records in that range, or `None` if the whole partition is copied again.
    pub record_count: Option<u64>,
    /// The number of further records from the first open transaction on, whether or not they are committed.
    pub undecided_count: u64,
}

/// A planned rewind.
pub struct Rewind {
    topics: Vec<TopicPlan>,
    /// The topics that cannot be rewound, and what else the operator should know.
    pub findings: Vec<Finding>,
}

/// The result of a rewind.
#[derive(Debug, Default)]
pub struct RewindOutcome {
    /// The topics that follow the source now.
    pub done: Vec<String>,
    /// Whether a topic has received records since the plan was made. It is read-only now, and needs a new plan.
    pub is_outdated: bool,
    /// The topics that have failed.
    pub failures: Vec<Finding>,
}

struct TopicPlan {
    pair: Rc<Pair>,
    /// One for each partition. It is empty if the partition is kept whole.
    cuts: Vec<Cut>,
}

impl Rewind {
    /// Finds the common offsets, without changing anything.
    ///
    /// # Errors
    /// Fails if a cluster cannot be reached.
    pub async fn plan(clusters: &Clusters, scope: RewindScope) -> Result<Self, Error> {
        let layout = Layout::read(clusters).await?;
        let mut rewind = Self { topics: Vec::new(), findings: layout.unreadable.clone() };
        for pair in &layout.pairs {
            let result = match (pair.relation, scope) {
                (Relation::Linked(LinkState::Mirroring), RewindScope::Originals) => Ok(()),
                (Relation::Linked(LinkState::Rewinding | LinkState::Mirroring), _)
                | (Relation::Original(LinkState::Promoted), RewindScope::Originals)
                | (Relation::Linked(_), RewindScope::PromotedCopies)
                | (Relation::Unlinked, RewindScope::Copies | RewindScope::PromotedCopies) => {
                    rewind.plan_topic(&clusters.admins, pair, scope).await
                }
                _ => {
                    rewind.findings.push(refusal(pair, scope));
                    Ok(())
                }
            };
            rewind.findings.extend(result.err().map(|error| Kind::Stopped.about(&pair.target.name, error)));
        }

        if scope == RewindScope::Originals {
            let topics = layout.only_on_target.iter().chain(&layout.orphans);
            rewind.findings.extend(topics.map(|topic| {
                Kind::Warning.about(&topic.name, "the source does not have this topic; it is left as it is")
            }));
        }
        Ok(rewind)
    }

    /// Returns the number of topics that the rewind changes.
    #[must_use]
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the partitions that are truncated.
    pub fn cuts(&self) -> impl Iterator<Item = &Cut> {
        self.topics.iter().flat_map(TopicPlan::truncated)
    }

    async fn plan_topic(
        &mut self,
        admins: &Sides<Admin>,
        pair: &Rc<Pair>,
        scope: RewindScope,
    ) -> Result<(), Error> {
        if let Some(difference) =
            pair.count_difference().filter(|difference| difference.kind == Kind::Stopped)
        {
            return Err(Error::Invalid(format!(
                "{}; add the partitions on the source first",
                difference.message
            )));
        }

        let partitions = pair.partitions();
        let extents: Vec<Extent> =
            extents(admins, &partitions).await.into_iter().collect::<Result<_, _>>()?;
        let cuts =
            partitions.iter().zip(&extents).map(|(partition, extent)| plan_cut(admins, partition, *extent));
        let plan = TopicPlan { pair: pair.clone(), cuts: try_all(CONCURRENT_ITEMS_MAX, cuts).await? };

        let has_problem = pair
            .target
            .notes
            .iter()
            .any(|note| note.is_gap() || matches!(note, Note::Diverged { .. } | Note::WrongKeys { .. }));
        if (pair.is_mirroring() || pair.relation == Relation::Unlinked)
            && plan.truncated().next().is_none()
            && !has_problem
        {
            return Ok(());
        }

        if pair.relation == Relation::Unlinked {
            if scope != RewindScope::PromotedCopies
                && usage(admins, &partitions).await? == Usage::WrittenAfterCopy
            {
                return Err(Error::Invalid(
                    "producers have written to it; --promoted discards their records".to_owned(),
                ));
            }

            let mut is_copy = extents.iter().all(|extent| extent.target.start == extent.target.end);
            for (partition, Sides { target, .. }) in partitions.iter().zip(&extents) {
                is_copy = is_copy
                    || target.start < target.end
                        && is_copied(&admins.target, partition, target.start).await?;
            }
            if !is_copy {
                self.findings.push(refusal(pair, scope));
                return Ok(());
            }
        }

        plan.check_remote_storage(&admins.target, &extents).await?;

        let keeps_history = plan.notes().iter().any(Note::is_own_retention);
        for (partition, Sides { source, target }) in partitions.iter().zip(&extents) {
            let cut = &plan.cuts[partition.index as usize];
            let has_markers =
                cut.record_count.is_some_and(|count| count < cut.offsets.end.abs_diff(cut.offsets.start));
            if keeps_history && has_markers && !pair.is_mirroring() && target.start < source.start {
                let message = format!(
                    "the source starts at offset {}. If a transaction spans both that and offset {}, the records from its \
                     beginning to the source's start are removed too",
                    source.start, cut.offsets.start
                );
                self.findings.push(Kind::Warning.about(&partition.target, message));
            } else if !pair.is_mirroring() && !keeps_history && target.start < source.start.min(target.end) {
                let message = format!(
                    "the source starts at offset {}, so the mirror will delete the records before that",
                    source.start
                );
                self.findings.push(Kind::Warning.about(&partition.target, message));
            }
        }

        self.findings
            .extend(pair.target.losses().into_iter().map(|loss| Finding { kind: Kind::Warning, ..loss }));
        self.topics.push(plan);
        Ok(())
    }

    /// Carries out the plan. One topic's failure does not affect the others.
    ///
    /// # Errors
    /// Fails before any change if a group that would be moved has members on the target, or cannot be read.
    pub async fn apply(&self, clusters: &Clusters) -> Result<RewindOutcome, Error> {
        let groups = Sides {
            source: Snapshot::of_source(clusters).await?,
            target: Snapshot::read(&clusters.admins.target, "target", &|_| true).await?,
        };
        if let Some(failure) = groups.target.failures.first() {
            return Err(Error::Invalid(failure.to_string()));
        }
        let busy = groups.target.groups.iter().filter(|(_, group)| {
            group.has_members && self.cuts().any(|cut| group.offsets.contains_key(&cut.partition))
        });
        let busy: Vec<&str> = busy.map(|(id, _)| id.as_str()).collect();
        if !busy.is_empty() {
            return Err(Error::Invalid(format!(
                "these groups have members on the target; stop them, or wait until they time out: {}",
                busy.join(", ")
            )));
        }

        let is_rewound = |name: &TopicPartition| {
            self.topics.iter().any(|plan| !plan.pair.is_mirroring() && *plan.pair.target.name == *name.topic)
        };
        for id in groups
            .target
            .absent_from(&groups.source, is_rewound)
            .into_iter()
            .filter(|_| self.cuts().next().is_some())
        {
            tracing::warn!(
                "the source does not have the group {id:?}, so it keeps its offsets, even if its output is removed"
            );
        }
        self.abort_transactions(&clusters.admins.target).await?;

        let mut outcome = RewindOutcome::default();
        for plan in &self.topics {
            let name = &plan.pair.target.name;
            match plan.apply(clusters, &groups).await {
                Ok(true) => outcome.done.push(name.clone()),
                Ok(false) => outcome.is_outdated = true,
                Err(error) => outcome.failures.push(Kind::Stopped.about(name, error)),
            }
        }
        Ok(outcome)
    }

    /// Fences the producers whose open transactions are truncated. They could otherwise commit their offsets without their records.
    async fn abort_transactions(&self, target: &Admin) -> Result<(), Error> {
        if self.cuts().all(|cut| cut.undecided_count == 0) {
            return Ok(());
        }

        let listed = target.list_transactions().await?.all()?.into_values().flatten();
        let open = listed
            .filter(|transaction| transaction.state == "Ongoing")
            .map(|transaction| transaction.transactional_id);
        for (id, transaction) in target.describe_transactions(open).await?.all()? {
            if self.cuts().any(|cut| transaction.partitions.contains(&cut.partition)) {
                target.fence_producer(&id).await?;
            }
        }
        Ok(())
    }
}

impl TopicPlan {
    fn truncated(&self) -> impl Iterator<Item = &Cut> {
        self.cuts.iter().filter(|cut| !cut.offsets.is_empty())
    }

    /// Fails unless each cut is on the disk, and any copy of it in remote storage will be superseded by a new batch. The broker would
    /// otherwise recover the removed records from there.
    async fn check_remote_storage(&self, target: &Admin, extents: &[Extent]) -> Result<(), Error> {
        if self.pair.target.setting("remote.storage.enable") != Some("true") {
            return Ok(());
        }
        let offsets = async |time| {
            target
                .offsets_for_times(
                    self.truncated().map(|cut| (cut.partition.clone(), time)).collect_ordered(),
                )
                .await?
                .all()
        };
        let local_starts = offsets(EARLIEST_LOCAL).await?;
        let last_copied = offsets(LATEST_TIERED).await?;

        for Cut { partition, offsets, .. } in self.truncated() {
            let Sides { source, target } = extents[partition.partition as usize];
            let local_start = local_starts[partition].as_ref().map_or(target.start, |found| found.offset);
            let is_copied =
                last_copied[partition].as_ref().is_some_and(|found| found.offset >= offsets.start);
            let gets_new_batch =
                source.end > offsets.start || source.start <= target.start && offsets.start > local_start;
            if offsets.start.max(target.start) < local_start || is_copied && !gets_new_batch {
                return Err(Error::Invalid(ONLY_REMOTE.to_owned()));
            }
        }
        Ok(())
    }

    /// Returns false if the plan is out of date.
    async fn apply(&self, clusters: &Clusters, groups: &Sides<Snapshot>) -> Result<bool, Error> {
        let admins = &clusters.admins;
        let Pair { source, target: copy, .. } = &*self.pair;
        let offsets: Vec<i64> = self.cuts.iter().map(|cut| cut.offsets.start).collect();
        let link = in_state(
            &new_link(source, &clusters.ids.source, copy.epoch()),
            LinkState::Rewinding,
            offsets.clone(),
        );
        let notes = singleton((NOTES_SETTING.to_owned(), ConfigChange::Set(join(&self.notes()))));
        set_link(&admins.target, &copy.name, &link, notes).await.map_err(explain)?;
        if !self.is_current(&admins.target, &link).await? {
            return Ok(false);
        }

        self.move_groups(&admins.target, groups).await?;
        let truncations =
            self.pair.partitions().into_iter().zip(&self.cuts).filter(|(_, cut)| !cut.offsets.is_empty());
        let truncations = truncations.into_iter().map(async |(partition, cut)| {
            truncate(admins, &partition, &link, cut.offsets.start)
                .await
                .map_err(|error| Error::Invalid(format!("cannot truncate {}: {error}", cut.partition)))
        });
        all(CONCURRENT_ITEMS_MAX, truncations).await.into_iter().collect::<Result<(), _>>()?;

        set_link(&admins.target, &copy.name, &in_state(&link, LinkState::Mirroring, offsets), Changes::new())
            .await?;
        Ok(true)
    }

    /// Waits until the topic is read-only, and returns whether no producer has written to it since the plan was made.
    async fn is_current(&self, target: &Admin, link: &MirrorLink) -> Result<bool, Error> {
        let epochs: BTreeMap<_, _> =
            self.cuts.iter().map(|cut| (cut.partition.clone(), link.epoch)).collect_ordered();
        if let Some(name) = wait_for_leaders(target, epochs.clone(), LinkState::Rewinding).await.first() {
            return Err(Error::Invalid(format!("{name} has no leader with enough in-sync replicas")));
        }

        let ends = target.log_ends(epochs.into_keys().collect()).await?.all()?;
        Ok(self.pair.is_mirroring() || self.cuts.iter().all(|cut| ends[&cut.partition] == cut.offsets.end))
    }

    /// Moves the groups back, so that none of them skips the records that replace the truncated ones.
    async fn move_groups(&self, target: &Admin, groups: &Sides<Snapshot>) -> Result<(), Error> {
        for (id, group) in &groups.target.groups {
            // A share group may also have acknowledged records after its start offset.
            let moved = self.truncated().filter_map(|cut| {
                let offset = group.offsets.get(&cut.partition)?.offset;
                (offset > cut.offsets.start || group.is_share)
                    .then(|| (cut.partition.clone(), offset.min(cut.offsets.start).into()))
            });
            group.write(target, id, moved.into_iter().collect_ordered()).await?;
        }
        if self.pair.is_mirroring() {
            return Ok(());
        }

        // The results of what a group has read here since the two sides parted are being removed.
        let copies = self.pair.partitions().into_iter().zip(&self.cuts);
        let copies: Copies = copies
            .map(|(partition, cut)| {
                (partition.source, (partition.target, Bounds { start: 0, end: cut.offsets.start }))
            })
            .collect_ordered();
        let report = GroupCopier::default().copy(target, &groups.source, &copies, Mode::All).await?;
        let busy = report
            .differing
            .first()
            .map(|id| format!("the group {id} has members on the target; stop them first"));
        busy.or(report.failures.first().map(Finding::to_string))
            .map_or(Ok(()), |problem| Err(Error::Invalid(problem)))
    }

    /// Returns the topic's notes after the rewind.
    fn notes(&self) -> Vec<Note> {
        let Pair { source, target, relation } = &*self.pair;
        let is_copied_again = self.cuts.iter().any(|cut| cut.record_count.is_none());
        let mut notes = target.notes.clone();
        notes.retain(|note| {
            matches!(note, Note::Own(_) | Note::Skipped { .. } | Note::Transactions | Note::Schemas(_))
        });
        notes.extend((!is_copied_again).then_some(Note::Begun));
        // Compaction may have removed values because of records that are now truncated.
        let is_suspect = self.truncated().next().is_some()
            || self.pair.is_mirroring()
            || target.notes.contains(&Note::UncheckedTopic);
        notes.extend((source.has_policy("compact") && is_suspect).then_some(Note::UncheckedTopic));

        // What the operator has chosen for a standby must not change the original.
        if matches!(relation, Relation::Original(_))
            && !notes.iter().any(|note| matches!(note, Note::Skipped { .. }))
        {
            notes.extend(source.notes.iter().filter_map(|note| match note {
                Note::Own(_) => Some(note.clone()),
                Note::Skipped { .. } => Some(Note::Own("retention.ms".to_owned())),
                _ => None,
            }));
        }
        notes.into_iter().collect()
    }
}

async fn plan_cut(admins: &Sides<Admin>, partition: &Partition, extent: Extent) -> Result<Cut, Error> {
    let Sides { source, target } = extent;
    let pair = &partition.pair;
    let name = &partition.target;
    let mut cut = Cut {
        partition: name.clone(),
        offsets: target.end..target.end,
        record_count: Some(0),
        undecided_count: 0,
    };

    let parted_at = match pair.relation {
        Relation::Original(_) => pair.source.parted_at(partition.index),
        Relation::Linked(LinkState::Rewinding | LinkState::Promoted) => {
            pair.target.parted_at(partition.index)
        }
        _ if find_divergence(admins, partition, extent).await?.is_some() => None,
        _ if needs_new_copy(admins, partition, extent).await? => {
            return Ok(Cut { offsets: 0..target.end, record_count: None, ..cut });
        }
        _ => return Ok(cut),
    };

    let stable_end = admins.target.stable_offsets(vec![name.clone()]).await?.one()?.min(target.end);
    let source_end = admins.source.stable_offsets(vec![partition.source.clone()]).await?.one()?;
    let first = source.start.max(target.start);
    let mut common =
        common_end(admins, partition, first..parted_at.unwrap_or(i64::MAX).min(stable_end).min(source_end))
            .await?;
    common = first_wrongly_aborted(admins, partition, first..common).await?.unwrap_or(common);
    // Without a single record in common, the source's earlier records may be new too.
    if common <= first && parted_at != Some(common) {
        common = common.min(source.start);
    }

    let mut undecided = Reader::new(&admins.target, name, stable_end.max(target.start)..target.end);
    undecided.reads_uncommitted = true;
    cut.offsets.start = common;
    cut.record_count =
        Some(Reader::new(&admins.target, name, common.max(target.start)..stable_end).count().await?);
    cut.undecided_count = undecided.count().await?;
    Ok(cut)
}

/// A cluster that comes back without its last markers aborts transactions that the other one has as committed. The last records of the two
/// can still be equal. Returns the first offset of such a transaction, if one ends shortly before the end of `offsets`.
async fn first_wrongly_aborted(
    admins: &Sides<Admin>,
    partition: &Partition,
    offsets: Range<i64>,
) -> Result<Option<i64>, Error> {
    let window = offsets.start.max(offsets.end - ABORT_WINDOW_OFFSETS)..offsets.end;
    for first in aborted_starts(&admins.target, &partition.target, window)
        .await?
        .into_iter()
        .filter(|first| offsets.contains(first))
    {
        if Reader::new(&admins.source, &partition.source, first..first + 1).count().await? > 0 {
            return Ok(Some(first));
        }
    }
    Ok(None)
}

async fn needs_new_copy(admins: &Sides<Admin>, partition: &Partition, extent: Extent) -> Result<bool, Error> {
    let pair = &partition.pair;
    let is_doubt = |note: &Note| {
        asks_for_check(note, partition)
            || matches!(note, Note::WrongKeys { partition: index, .. } if *index == partition.index)
    };
    let is_suspect = pair.target.notes.iter().any(is_doubt)
        || pair.relation == Relation::Unlinked && pair.source.has_policy("compact");
    let has_expired = pair.relation == Relation::Unlinked
        && extent.target.start == extent.target.end
        && extent.source.start < extent.target.start;
    Ok(has_expired
        || lacks_first_records(admins, partition, extent).await?
        || is_suspect && count_wrong_keys(admins, partition).await? > 0)
}

/// Explains why a topic is outside `scope`.
fn refusal(pair: &Pair, scope: RewindScope) -> Finding {
    let name = &pair.target.name;
    match (pair.relation, scope) {
        (Relation::Linked(_), RewindScope::Originals) => Kind::Stopped.about(name, "the target has taken over from the source; --from must name the cluster that is in use"),
        (Relation::Linked(_), _) => Kind::Warning.about(name, "it has been promoted; --promoted discards what was written to it since"),
        (Relation::Original(state), RewindScope::Originals) if state != LinkState::Promoted => {
            Kind::Stopped.about(name, "it is still a mirror on the source; promote it with `klamm mirror finish` or `failover` first")
        }
        _ => pair.obstacle().unwrap_or_else(|| Kind::Stopped.about(name, "neither topic is a copy of the other; leave it out with --exclude-topics, or delete one of them")),
    }
}
