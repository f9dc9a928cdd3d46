//! Copies the group offsets, once the records before them have arrived.

use std::collections::VecDeque;
use std::rc::Rc;

use klamm_client::Error;
use klamm_util::ordered::CollectOrdered;
use tokio::time::{Instant, sleep, sleep_until};

use super::{INTERVAL, Mirror, POLL_INTERVAL};
use crate::clusters::{Bounds, now_ms};
use crate::findings::{Finding, Kind};
use crate::group_settings;
use crate::groups::{Copies, GroupCopier, Mode, Snapshot};
use crate::layout::{Pair, Partition};
use crate::progress::{Activity, thin_out};
use crate::shared::Reporter;

/// How many readings of the group offsets wait for their records.
const SNAPSHOTS_MAX: usize = 8;
/// Group offsets that have waited for this long are reported.
const HELD_MS_MAX: i64 = 60_000;

impl Mirror {
    pub(super) async fn follow_groups(&self) {
        let mut copier = GroupCopier::default();
        let mut snapshots = VecDeque::new();
        loop {
            let deadline = Instant::now() + INTERVAL;
            let findings = self.copy_groups(&mut copier, &mut snapshots).await;
            self.shared.report(
                Reporter::Groups,
                findings.unwrap_or_else(|error| {
                    vec![Kind::Groups.about("groups", format!("cannot copy their offsets: {error}"))]
                }),
            );
            sleep_until(deadline).await;
        }
    }

    /// Copies the latest group offsets whose preceding records have all arrived. A group that continues from them after a failover may
    /// repeat some work, but no output is missing for input that it skips.
    async fn copy_groups(
        &self,
        copier: &mut GroupCopier,
        snapshots: &mut VecDeque<Rc<Snapshot>>,
    ) -> Result<Vec<Finding>, Error> {
        let shared = &self.shared;
        let clusters = &shared.clusters;
        let latest = Rc::new(Snapshot::of_source(clusters).await?);
        snapshots.push_back(latest.clone());
        thin_out(snapshots, SNAPSHOTS_MAX, |snapshot| snapshot.read_at_ms);

        // The records may be in a topic that has just been created.
        let holder = |snapshot: &Snapshot| {
            let partition = shared
                .progress
                .borrow()
                .iter()
                .find(|(_, progress)| progress.holds_back(snapshot.read_at_ms))
                .map(|(name, _)| name.to_string());
            partition.or_else(|| {
                (shared.layout().read_at_ms < snapshot.read_at_ms).then(|| "new topics".to_owned())
            })
        };

        shared.refresh.notify_one();
        let deadline = Instant::now() + INTERVAL / 2;
        while holder(&latest).is_some() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }

        if shared.layout().mirroring().next().is_none() {
            snapshots.clear();
            *copier = GroupCopier::default();
            return Ok(Vec::new());
        }

        let copies = self.copies();
        let mut findings = Vec::new();
        let ready_count = snapshots.partition_point(|snapshot| holder(snapshot).is_none());
        let ready = snapshots.drain(..ready_count).next_back();
        if let Some(snapshot) = ready {
            let report = copier.copy(&clusters.admins.target, &snapshot, &copies, Mode::Follow).await?;
            shared.groups_at_ms.set(Some(snapshot.begun_at_ms));
            findings = report.failures;
            findings.extend(report.differing.iter().map(|id| {
                Kind::Warning.about(
                    id,
                    "the group is ahead on the target or has members there, so it keeps its offsets",
                )
            }));
        }

        if let Some(oldest) = snapshots.front() {
            findings.extend(
                copier.copy(&clusters.admins.target, &latest, &copies, Mode::OnlyMissing).await?.failures,
            );
            let cause = holder(oldest).filter(|_| now_ms() - oldest.read_at_ms > HELD_MS_MAX);
            findings.extend(cause.map(|cause| {
                Kind::Warning.about("groups", format!("their offsets are waiting for the records of {cause}"))
            }));
        }

        findings.extend(group_settings::copy(clusters, &latest, &copies).await?);
        findings.extend(group_settings::check_visibility(clusters, &latest).await?);
        Ok(findings)
    }

    fn copies(&self) -> Copies {
        let copy = |partition: Partition| {
            let bounds = self.shared.track(&partition, |progress| {
                (progress.activity == Activity::Copying)
                    .then_some(Bounds { start: progress.target_start, end: progress.target_end })
            });
            Some((partition.source, (partition.target, bounds??)))
        };
        self.shared.layout().mirroring().flat_map(Pair::partitions).filter_map(copy).collect_ordered()
    }
}
