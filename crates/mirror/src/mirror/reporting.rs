//! Records the mirror's progress and problems on the target.

use std::collections::BTreeMap;

use klamm_protocol::error_code::ErrorCode;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;
use tokio::time::{Instant, sleep};

use super::{INTERVAL, Mirror, REFRESH_PAUSE};
use crate::clusters::{has_code, now_ms};
use crate::findings::{Finding, Kind};
use crate::heartbeat::{self, Heartbeat, Heartbeats, shorten};
use crate::layout::{Pair, Partition};
use crate::links::{adding, alter};
use crate::notes::Note;
use crate::shared::Reporter;

impl Mirror {
    pub(super) async fn send_heartbeats(&self) {
        let target = &self.shared.clusters.admins.target;
        loop {
            let layout = self.shared.layout();
            let has_begun = |partition: &Partition| {
                self.shared
                    .track(partition, |progress| progress.target_end > 0 || progress.complete_at_ms.is_some())
                    == Some(true)
            };
            for pair in layout.mirroring().filter(|pair| {
                !pair.target.notes.contains(&Note::Begun) && pair.partitions().iter().all(has_begun)
            }) {
                // After a failure, the note is still missing in the next round.
                let _ = alter(target, &pair.target, adding(&[Note::Begun])).await;
            }

            let heartbeats = self.heartbeats();
            let error = heartbeat::write(target, heartbeats)
                .await
                .err()
                .filter(|error| !has_code(error, ErrorCode::PolicyViolation));
            let warning = error.map(|error| {
                Kind::Warning.about(
                    "the mirror",
                    format!("cannot record its position in the target's group {}: {error}", heartbeat::GROUP),
                )
            });
            self.shared.report(Reporter::Heartbeat, Vec::from_iter(warning));

            // New partitions are reported at once, so that `status` does not miss the mirror.
            let activities = || {
                Vec::from_iter(
                    self.shared
                        .progress
                        .borrow()
                        .values()
                        .map(|progress| (progress.epoch, progress.activity)),
                )
            };
            let reported = activities();
            let deadline = Instant::now() + INTERVAL;
            while Instant::now() < deadline && activities() == reported {
                sleep(REFRESH_PAUSE).await;
            }
        }
    }

    pub(super) fn heartbeats(&self) -> Heartbeats {
        let shared = &self.shared;
        let findings = shared.findings.borrow();
        let waiting_topics: BTreeMap<&str, &Finding> = findings
            .get(&Reporter::Topics)
            .into_iter()
            .flatten()
            .filter(|finding| finding.kind == Kind::Waiting)
            .map(|finding| (&*finding.subject, finding))
            .collect_ordered();

        let mut others: Vec<&Finding> = [Reporter::Groups, Reporter::Acls]
            .iter()
            .filter_map(|reporter| findings.get(reporter))
            .flatten()
            .collect();
        let is_failing = others.iter().any(|finding| finding.kind != Kind::Warning);
        // `status` finds these by itself, but a failover cannot.
        others.extend(
            findings
                .get(&Reporter::Topics)
                .into_iter()
                .flatten()
                .filter(|finding| finding.kind <= Kind::Waiting),
        );

        others.shared_sort();
        let other_problem = others.first().map(|first| {
            let rest: Vec<&str> = others[1..].iter().map(|finding| &*finding.subject).collect();
            let more = if rest.is_empty() {
                String::new()
            } else {
                format!("; its log also names {}", rest.join(", "))
            };
            (shorten(&first.to_string()) + &shorten(&more), !is_failing)
        });

        let heartbeat = |partition: Partition| {
            let own = findings
                .get(&Reporter::Partition(partition.source.clone()))
                .and_then(|findings| findings.first());
            let problem = own.or(waiting_topics.get(&*partition.source.topic).copied());

            let heartbeat = shared.track(&partition, |progress| Heartbeat {
                epoch: progress.epoch,
                at_ms: now_ms(),
                source_end: progress.source_end,
                target_end: progress.target_end,
                complete_at_ms: progress.complete_at_ms,
                groups_at_ms: shared
                    .groups_at_ms
                    .get()
                    .or_else(|| self.inherited.get(&partition.target)?.groups_at_ms),
                has_transactions: progress.has_transactions,
                other_problem: other_problem.clone().filter(|_| partition.index == 0),
                problem: problem.map(|problem| shorten(&problem.message)),
            });
            Some((partition.target, heartbeat?))
        };
        shared.layout().mirroring().flat_map(Pair::partitions).filter_map(heartbeat).collect_ordered()
    }
}
