//! `klamm mirror reverse` and `klamm mirror repair`, which show what they would truncate and ask first.

use anyhow::Result;
use klamm_mirror::{Clusters, Kind, Rewind, RewindScope};

use super::status::{ensure_none, show_findings};
use crate::support::report::row;
use crate::support::session::{Consent, Session};

/// The first attempt makes the topics read-only, so a later plan is only out of date while records are still being replicated.
const ATTEMPTS_MAX: usize = 3;

pub(super) async fn run(
    clusters: &Clusters,
    scope: RewindScope,
    consent: Consent,
    session: &mut Session,
) -> Result<()> {
    let mut cuts = std::collections::BTreeMap::new();
    let mut findings = Vec::new();
    for attempt in 1..=ATTEMPTS_MAX {
        let rewind = Box::pin(Rewind::plan(clusters, scope)).await?;
        cuts.extend(rewind.cuts().map(|cut| (cut.partition.clone(), cut.clone())));
        let rows = cuts.values().map(|cut| {
            row![
                cut.partition.to_string(),
                cut.offsets.start,
                cut.offsets.end - 1,
                cut.record_count,
                cut.undecided_count
            ]
        });
        session.report.table("removed", "partition first_offset last_offset records undecided", rows);
        findings.clone_from(&rewind.findings);
        show_findings(&findings, session);

        if rewind.topic_count() == 0 {
            session.hint("There is no topic to change.");
            break;
        }
        let action = format!(
            "make {} topics of the target read-only copies, and truncate {} partitions",
            rewind.topic_count(),
            rewind.cuts().count()
        );
        if !session.confirm(consent, &action)? {
            break;
        }

        let mut outcome = Box::pin(rewind.apply(clusters)).await?;
        outcome.done.iter().for_each(|topic| session.report.done_one("ready to mirror", topic));
        if outcome.is_outdated && attempt < ATTEMPTS_MAX {
            tracing::warn!(
                "the target has received more records, and is read-only now; the plan is made again"
            );
            continue;
        }

        outcome.failures.extend(
            outcome.is_outdated.then(|| {
                Kind::Stopped.about("the target", "it has records that are not replicated; try again")
            }),
        );
        if !outcome.failures.is_empty() {
            findings.extend(outcome.failures);
            show_findings(&findings, session);
        }
        break;
    }
    ensure_none(&findings, "these cannot follow the source")
}
