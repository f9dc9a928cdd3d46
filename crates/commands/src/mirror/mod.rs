//! `klamm mirror`, which copies another cluster. The usual connection options name the target.

mod failover;
mod finish;
mod rewind;
mod run;
mod source;
mod status;

use anyhow::Result;
use clap::Subcommand;
use klamm_mirror::RewindScope;

use self::source::Source;
use crate::support::session::{Consent, Session};

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm mirror run --from kafka:9092 -b klamm:9092        copy everything, and keep following
  klamm mirror status --from kafka:9092 -b klamm:9092     show what remains
  klamm mirror finish --from kafka:9092 -b klamm:9092     check the copy, and make it writable
  klamm mirror failover -b standby:9092                   take over from a source that is down
  klamm mirror reverse --from standby:9092 -b main:9092   prepare the old source to follow the standby";

#[derive(Subcommand)]
pub enum MirrorCommand {
    /// Copy topics, their settings and group offsets, and follow their changes until interrupted.
    Run {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: run::RunOptions,
    },
    /// Show each topic's lag. The exit code is 1 if no mirror is running, or a partition is not being copied or lacks records.
    Status(Source),
    /// Wait until the source is idle, check that nothing is missing on the target, and make the copies writable.
    Finish {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        options: finish::FinishOptions,
    },
    /// Make the copies writable without the source, lock the mirror out, and show how far each partition got.
    Failover(failover::Failover),
    /// Turn a former source into a copy of the cluster that took over, which --from names. Records that never reached it are removed.
    Reverse {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        consent: Consent,
    },
    /// Truncate the partitions that differ from the source, so that the mirror can continue, and acknowledge the recorded gaps.
    Repair {
        #[command(flatten)]
        source: Source,
        /// Also turn promoted topics back into copies, and remove what was written to them.
        #[arg(long)]
        promoted: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(crate) async fn run(command: MirrorCommand, session: &mut Session) -> Result<()> {
    match command {
        MirrorCommand::Run { source, options } => {
            Box::pin(run::run(source.connect(session).await?, options, session)).await
        }
        MirrorCommand::Status(source) => status::run(&source, session).await,
        MirrorCommand::Finish { source, options } => {
            let clusters = status::connect_or_show_target(&source, session).await?;
            Box::pin(finish::run(&clusters, &options, session)).await
        }
        MirrorCommand::Failover(args) => Box::pin(failover::run(&args, session)).await,
        MirrorCommand::Reverse { source, consent } => {
            rewind::run(&source.connect(session).await?, RewindScope::Originals, consent, session).await
        }
        MirrorCommand::Repair { source, promoted, consent } => {
            let scope = if promoted { RewindScope::PromotedCopies } else { RewindScope::Copies };
            rewind::run(&source.connect(session).await?, scope, consent, session).await
        }
    }
}
