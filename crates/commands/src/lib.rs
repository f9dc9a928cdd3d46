//! The commands of `klamm` that are clients, for any Kafka. One file a noun; all stand on `klamm-client` alone.
//!
//! Answers go to stdout, all else to stderr. Exit codes: 0 done, 1 refused or failed, 2 wrong use or configuration,
//! 3 nobody reached or not let in, 4 done in part, 130 interrupted.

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
pub use crate::exit::told;
use crate::session::{Options, Session};

/// A command that talks to a cluster.
#[derive(Subcommand)]
pub enum Command {
    /// Write lines from stdin or files to a topic.
    #[command(after_help = produce::EXAMPLES)]
    Produce(produce::Produce),
    /// Print the records of topics: follow them, or read up to their end.
    #[command(after_help = consume::EXAMPLES)]
    Consume(consume::Consume),
    /// List, describe, create, grow, trim and delete topics.
    Topic(Noun<topic::Verb>),
    /// See who lags; export, reset and delete the offsets of groups.
    Group(Noun<group::Verb>),
    /// List, print, register, check and delete the schemas of a registry.
    #[command(after_help = schema::EXAMPLES)]
    Schema(schema::SchemaCommand),
    /// List transactions; find and abort those that hang.
    Transaction(Noun<transaction::Verb>),
    /// Brokers, features, quorum, log directories; elect leaders and move partitions.
    Cluster(Noun<cluster::Verb>),
    /// List, grant and take away rights.
    Acl(Noun<acl::Verb>),
    /// Limit what users, clients and addresses may take.
    Quota(Noun<quota::Verb>),
    /// Users who log in by SCRAM.
    User(Noun<user::Verb>),
    /// Measure throughput and latency.
    Bench(Noun<bench::Verb>),
    /// Keep the addresses and logins of several clusters.
    #[command(subcommand)]
    Context(context::Verb),
}

/// A verb, with the options that all of them take.
#[derive(Args)]
pub struct Noun<V: Subcommand> {
    #[command(subcommand)]
    verb: V,
    #[command(flatten)]
    options: Options,
}

impl Command {
    /// Does it, and tells what went wrong.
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
