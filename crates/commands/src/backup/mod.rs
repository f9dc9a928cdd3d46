//! `klamm backup`.

mod archive;
mod create;
mod inspect;
mod prune;
mod restore;
mod store;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use klamm_backup::BackupError;

use crate::remote::StoreOpener;
use crate::support::exit::Interrupted;
use crate::support::session::{Options, Session};

const EXAMPLES: &str = "\
Examples:
  klamm backup create s3://backups/production      copy what is new since the last backup
  klamm backup verify s3://backups/production
  klamm backup prune s3://backups/production --keep 30d
  klamm backup restore s3://backups/production --acls --take-over
  klamm backup restore /mnt/backups --rename orders=orders-old --until 2026-01-31T12:00:00Z

If create, prune or restore is interrupted, run it again to continue.";

/// The arguments of `klamm backup`.
#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct BackupCommand {
    #[command(subcommand)]
    command: Verb,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Verb {
    /// Back up a running cluster's records, group offsets, schemas and settings. Only what is new is copied.
    Create(create::Create),
    /// List the backups, or the partitions in one of them.
    List(inspect::List),
    /// Read a backup completely, and check every checksum.
    Verify(inspect::Verify),
    /// Print the topics, settings, users, quotas and ACLs in a backup, as a file for `klamm apply`.
    Export(inspect::Export),
    /// Remove old backups, and the objects that only they need.
    Prune(prune::Prune),
    /// Restore topics to a Klamm cluster, with their original offsets and their groups' positions.
    Restore(restore::RestoreArgs),
}

impl BackupCommand {
    /// Runs the command, prints any error, and returns the exit code.
    pub fn run(self, open: StoreOpener) -> ExitCode {
        Session::run(self.options, self.command, async |verb, session| {
            let outcome = match verb {
                Verb::Create(args) => create::run(args, open, session).await,
                Verb::List(args) => inspect::list(args, open, session).await,
                Verb::Verify(args) => inspect::verify(args, open, session).await,
                Verb::Export(args) => inspect::export(args, open, session).await,
                Verb::Prune(args) => prune::run(args, open, session).await,
                Verb::Restore(args) => restore::run(args, open, session).await,
            };

            // These errors have their own exit codes.
            outcome.map_err(|error| match error.downcast_ref() {
                Some(BackupError::Cluster(cause)) => cause.clone().into(),
                Some(BackupError::Interrupted) => Interrupted.into(),
                _ => error,
            })
        })
    }
}
