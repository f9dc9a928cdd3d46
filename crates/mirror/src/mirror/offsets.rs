//! Copies the group offsets, once the records before them have arrived.

use std::collections::VecDeque;
use std::rc::Rc;

use klamm_client::Error;
use klamm_util::ordered::CollectOrdered;
use tokio::time::{Instant, sleep};

use super::settling::{Reading, Settler};
use super::{INTERVAL, Mirror, POLL_INTERVAL};
use crate::clusters::{Bounds, now_ms};
use crate::findings::{Finding, Kind};
use crate::group_settings;
use crate::groups::{Copies, GroupCopier, Mode};
use crate::layout::{Pair, Partition};
use crate::progress::{Activity, thin_out};
use crate::shared::Reporter;

/// How many readings of the group offsets wait for their records.
const READINGS_MAX: usize = 8;
/// Group offsets that have waited for this long are reported.
const HELD_MS_MAX: i64 = 60_000;

impl Mirror {
    pub(super) async fn follow_groups(&self) {
        let mut copier = GroupCopier::default();
        let mut settler = Settler::default();
        let mut readings = VecDeque::new();
        loop {
            let deadline = Instant::now() + INTERVAL;
            let findings = self.copy_groups(&mut copier, &mut settler, &mut readings).await;
            self.shared.report(
                Reporter::Groups,
                findings.unwrap_or_else(|error| {
                    vec![Kind::Groups.about("groups", format!("cannot copy their offsets: {error}"))]
                }),
            );

            // Until the first point is recorded, a failover refuses.
            let had_transactions = self.has_transactions();
            while Instant::now() < deadline && had_transactions == self.has_transactions() {
                sleep(POLL_INTERVAL * 2).await;
            }
        }
    }

    /// Copies the latest group offsets whose preceding records have all arrived. A group that continues from them after a failover may
    /// repeat some work, but no output is missing for input that it skips.
    async fn copy_groups(
        &self,
        copier: &mut GroupCopier,
        settler: &mut Settler,
        readings: &mut VecDeque<Rc<Reading>>,
    ) -> Result<Vec<Finding>, Error> {
        let shared = &self.shared;
        let clusters = &shared.clusters;
        let pending_count = readings.iter().filter(|reading| reading.partitions.is_some()).count();
        let latest = Rc::new(Box::pin(self.read_source(settler, pending_count)).await?);
        readings.push_back(latest.clone());
        thin_out(readings, READINGS_MAX, |reading| reading.groups.read_at_ms);

        // The records may be in a topic that has just been created.
        let holder = |Reading { groups: snapshot, .. }: &Reading| {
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
        let deadline = Instant::now() + if self.has_transactions() { INTERVAL * 7 / 8 } else { INTERVAL / 2 };
        let mut ready = None;
        loop {
            // A point is recorded at once, because a failover loses whatever follows the last one.
            while let Some(reading) = readings.pop_front_if(|reading| holder(reading).is_none()) {
                if Box::pin(self.record(settler, &reading)).await? {
                    ready = Some(reading);
                }
            }
            if readings.is_empty() || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        if shared.layout().mirroring().next().is_none() {
            readings.clear();
            *copier = GroupCopier::default();
            *settler = Settler::default();
            return Ok(Vec::new());
        }

        let copies = self.copies();
        let mut findings = Vec::new();
        if let Some(Reading { groups: snapshot, .. }) = ready.as_deref() {
            let report = copier.copy(&clusters.admins.target, snapshot, &copies, Mode::Follow).await?;
            shared.groups_at_ms.set(Some(snapshot.begun_at_ms));
            findings = report.failures;
            findings.extend(report.differing.iter().map(|id| {
                Kind::Warning.about(
                    id,
                    "the group is ahead on the target or has members there, so it keeps its offsets",
                )
            }));
        }

        if let Some(oldest) = readings.front() {
            findings.extend(
                copier
                    .copy(&clusters.admins.target, &latest.groups, &copies, Mode::OnlyMissing)
                    .await?
                    .failures,
            );
            let cause = holder(oldest).filter(|_| now_ms() - oldest.groups.read_at_ms > HELD_MS_MAX);
            findings.extend(cause.map(|cause| {
                Kind::Warning.about("groups", format!("their offsets are waiting for the records of {cause}"))
            }));
        }

        findings.extend(self.settle(settler).await?);
        findings.extend(group_settings::copy(clusters, &latest.groups, &copies).await?);
        findings.extend(group_settings::check_visibility(clusters, &latest.groups).await?);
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
