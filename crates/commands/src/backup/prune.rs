//! `klamm backup prune`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use klamm_backup::{Keep, Pruning};
use klamm_util::size::format_bytes;

use super::store::{StoreArgs, watch};
use crate::remote::StoreOpener;
use crate::support::report::{counted, row};
use crate::support::session::{Consent, Session};
use crate::support::spec::{self, InvalidValue};

#[derive(Args)]
pub(super) struct Prune {
    #[command(flatten)]
    store: StoreArgs,
    /// Keep the backups of this many hours, days or weeks, such as 30d. The newest backup is always kept.
    #[arg(long, value_name = "AGE", value_parser = age, required_unless_present = "keep_last")]
    keep: Option<Duration>,
    /// Keep this many of the newest backups, whatever their age.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_last: Option<u32>,
    /// Do nothing until a backup has outlived --keep by this time, such as 1d. Pruning reads every manifest that it keeps.
    #[arg(long, value_name = "AGE", value_parser = age, requires = "keep")]
    slack: Option<Duration>,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(args: Prune, open: StoreOpener, session: &mut Session) -> Result<()> {
    let job = args.store.open(open)?;
    let keep = Keep { age: args.keep, count: args.keep_last.unwrap_or(1) as usize };
    if let Some((age, slack)) = args.keep.zip(args.slack) {
        let overdue = Keep { age: Some(age.saturating_add(slack)), ..keep }.expired(&job).await?;
        if overdue.is_empty() {
            session.report.done_one("removed", "nothing, because no backup has outlived the --slack");
            return Ok(());
        }
    }

    let expired = keep.expired(&job).await?;
    session.report.table("plan", "expired", expired.iter().map(|id| row![id]));

    if !args.consent.yes {
        let plan = describe(&Pruning::plan(&job.repository, &expired).await?);
        if !session.confirm(args.consent, &format!("remove {plan}"))? {
            session.report.done_one("would remove", plan);
            return Ok(());
        }
    }

    let pruning = watch(&job, session, "objects", Box::pin(klamm_backup::prune(&job, &expired))).await?;
    session.report.done_one("removed", describe(&pruning));
    Ok(())
}

fn describe(Pruning { backups, kept_count, objects, size_bytes, .. }: &Pruning) -> String {
    let all = counted(backups.len() + kept_count, "backup");
    format!(
        "{} of {all} and {} ({})",
        backups.len(),
        counted(objects.len(), "object"),
        format_bytes(*size_bytes)
    )
}

/// Elsewhere, `30` means seconds and `6m` minutes. Here they would be meant as backups, days or months.
fn age(text: &str) -> Result<Duration, InvalidValue> {
    let has_long_unit = text
        .trim()
        .trim_start_matches(|digit: char| digit.is_ascii_digit() || digit == ' ')
        .starts_with(['h', 'd', 'w']);
    spec::duration(text).ok().filter(|age| has_long_unit && !age.is_zero()).ok_or(InvalidValue::BackupAge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_that_could_be_misunderstood_is_refused() {
        assert_eq!(
            ["36h", "30d", "2 weeks"].map(|text| age(text).unwrap().as_secs() / 3_600),
            [36, 720, 336]
        );
        for text in ["30", "6m", "6M", "30 seconds", "0d", "1y", ""] {
            assert_eq!(age(text), Err(InvalidValue::BackupAge), "{text}");
        }
    }
}
