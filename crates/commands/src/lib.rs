//! The client commands of `klamm`, which work with any Kafka cluster. Each top-level command has its own
//! module, and all of them are built on `klamm-client` alone.
//!
//! Results go to stdout, and everything else goes to stderr. The exit codes are 0 for success, 1 for a
//! rejected or failed operation, 2 for a usage or configuration error, 3 for a failure to connect or
//! authenticate, 4 for partial success, and 130 for an interruption.

mod acl;
mod bench;
mod cluster;
mod config;
mod consume;
mod context;
mod contexts;
mod exit;
pub mod format;
mod group;
pub mod kafka;
mod load;
mod monitor;
mod moves;
mod offsets_file;
mod produce;
mod progress;
mod quota;
mod report;
mod schema;
mod schemas;
mod session;
pub mod spec;
mod topic;
mod transaction;
mod user;

use std::process::ExitCode;

use clap::{Args, Subcommand};

pub use crate::config::ConfigCommand;
pub use crate::contexts::context_properties;
pub use crate::exit::format_error;
use crate::session::{Options, Session};

/// A command that talks to a cluster.
#[derive(Subcommand)]
pub enum Command {
    /// Write lines from stdin or files to a topic.
    #[command(after_help = produce::EXAMPLES)]
    Produce(produce::Produce),
    /// Print the records of topics, either continuously or up to the current end.
    #[command(after_help = consume::EXAMPLES)]
    Consume(consume::Consume),
    /// List, describe, create and delete topics, add partitions, and delete old records.
    Topic(WithOptions<topic::TopicCommand>),
    /// Show consumer lag, and export, reset or delete the offsets of groups.
    Group(WithOptions<group::GroupCommand>),
    /// List, print, register, check and delete the schemas in a schema registry.
    #[command(after_help = schema::EXAMPLES)]
    Schema(schema::SchemaCommand),
    /// List transactions, and find and abort hanging ones.
    Transaction(WithOptions<transaction::TransactionCommand>),
    /// Inspect brokers, features, the quorum and log directories, elect leaders, and reassign partitions.
    Cluster(WithOptions<cluster::ClusterCommand>),
    /// List, add and remove ACLs.
    Acl(WithOptions<acl::AclCommand>),
    /// Manage quotas for users, clients and IP addresses.
    Quota(WithOptions<quota::QuotaCommand>),
    /// Manage SCRAM users.
    User(WithOptions<user::UserCommand>),
    /// Measure throughput and latency.
    Bench(WithOptions<bench::BenchCommand>),
    /// Save the addresses and credentials of several clusters.
    #[command(subcommand)]
    Context(context::ContextCommand),
}

/// A subcommand, together with the options that all client commands accept.
#[derive(Args)]
pub struct WithOptions<V: Subcommand> {
    #[command(subcommand)]
    verb: V,
    #[command(flatten)]
    options: Options,
}

impl Command {
    /// Runs the command, prints any error, and returns the exit code.
    #[must_use]
    pub fn run(self) -> ExitCode {
        match self {
            Self::Produce(it) => Session::run(it.options.clone(), it, produce::run),
            Self::Consume(it) => Session::run(it.options.clone(), it, consume::run),
            Self::Topic(it) => Session::run(it.options, it.verb, topic::run),
            Self::Group(it) => Session::run(it.options, it.verb, group::run),
            Self::Schema(it) => Session::run(it.options.clone(), it, schema::run),
            Self::Transaction(it) => Session::run(it.options, it.verb, transaction::run),
            Self::Cluster(it) => Session::run(it.options, it.verb, cluster::run),
            Self::Acl(it) => Session::run(it.options, it.verb, acl::run),
            Self::Quota(it) => Session::run(it.options, it.verb, quota::run),
            Self::User(it) => Session::run(it.options, it.verb, user::run),
            Self::Bench(it) => Session::run(it.options, it.verb, bench::run),
            Self::Context(verb) => exit::finish(context::run(verb).map(|()| 0)),
        }
    }
}
