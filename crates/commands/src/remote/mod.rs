//! `klamm remote`: the commands that work with the store of tiered topics.

mod catalog;
mod check;
mod owners;
mod plan;
mod recovery;
mod restore;
mod sources;
mod store;
mod take_over;

use std::process::ExitCode;

use clap::{Args, Subcommand};

pub(crate) use self::catalog::local_starts;
pub(crate) use self::recovery::{Recovery, RecoveryOptions};
pub(crate) use self::restore::show_losses;
pub use self::store::StoreOpener;
use crate::support::session::{Options, Session};

/// The arguments of `klamm remote`.
#[derive(Args)]
pub struct RemoteCommand {
    #[command(subcommand)]
    command: Verb,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Verb {
    /// Test the store with a small object, and find missing, damaged and orphaned objects.
    #[command(after_help = check::EXAMPLES)]
    Check(check::Check),
    /// Create topics from their objects in the store, at their original offsets.
    #[command(after_help = restore::EXAMPLES)]
    Restore(restore::Restore),
    /// Make this cluster the owner of its store, in place of the cluster that it was copied from.
    #[command(after_help = take_over::EXAMPLES)]
    TakeOver(take_over::TakeOver),
}

impl RemoteCommand {
    /// Runs the command, prints any error, and returns the exit code.
    pub fn run(self, open: StoreOpener) -> ExitCode {
        Session::run(self.options, self.command, async |verb, session| match verb {
            Verb::Check(args) => check::run(args, open, session).await,
            Verb::Restore(args) => restore::run(args, open, session).await,
            Verb::TakeOver(args) => take_over::run(args, open, session).await,
        })
    }
}
