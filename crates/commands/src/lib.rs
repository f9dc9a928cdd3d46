//! The client commands of `klamm`, which work with any Kafka cluster. Each top-level command has its own
//! module. The commands use `klamm-client` and do not depend on the broker.
//!
//! Results go to stdout, and everything else goes to stderr. The exit codes are 0 for success, 1 for a
//! rejected or failed operation, 2 for a usage or configuration error, 3 for a failure to connect or
//! authenticate, 4 for partial success, and 130 for an interruption.

mod acl;
mod application;
mod apply;
mod backup;
mod bench;
mod cluster;
mod config;
mod connector;
mod consume;
mod context;
mod group;
mod inventory;
pub mod kafka;
mod mirror;
mod operations;
mod produce;
mod quota;
mod redrive;
mod remote;
mod scheduled;
mod schema;
mod streams;
mod support;
mod token;
mod topic;
mod transaction;
mod user;

use std::process::ExitCode;

use clap::{Args, Subcommand};
pub use klamm_admin::format;
pub use klamm_admin::sizes::expand_size;

pub use crate::apply::explain_apply_error;
pub use crate::backup::BackupCommand;
pub use crate::config::ConfigCommand;
pub use crate::operations::migration::{Level, MigrateCommand, NodeChecks, Target};
pub use crate::remote::RemoteCommand;
pub use crate::support::client_files;
pub use crate::support::contexts::context_properties;
use crate::support::exit;
pub use crate::support::exit::format_error;
pub use crate::support::schemas::registry_url;
pub use crate::support::session::cluster_properties;
use crate::support::session::{Options, Session};
pub use crate::support::spec;
pub use crate::support::terminal::print_stdout;

/// A command that talks to a cluster.
#[derive(Subcommand)]
pub enum Command {
    /// Write lines from stdin or files to a topic.
    #[command(after_help = produce::EXAMPLES)]
    Produce(produce::Produce),
    /// Read records from topics.
    #[command(after_help = consume::EXAMPLES)]
    Consume(consume::Consume),
    /// List, describe, create and delete topics, add partitions, and delete old records.
    Topic(WithOptions<topic::TopicCommand>),
    /// List, describe and delete groups, show their lag, and manage their offsets.
    Group(WithOptions<group::GroupCommand>),
    /// Reset a Kafka Streams or klamm-streams application, so that it processes its input again.
    #[command(after_help = streams::EXAMPLES)]
    Streams(WithOptions<streams::StreamsCommand>),
    /// List, print, register, check and delete the schemas in a schema registry.
    #[command(after_help = schema::EXAMPLES)]
    Schema(schema::SchemaCommand),
    /// Create, inspect, pause, move and delete the connectors of Klamm's or Java's Kafka Connect.
    #[command(after_help = connector::EXAMPLES)]
    Connector(connector::ConnectorCommand),
    /// Copy topics and group offsets from any Kafka cluster to Klamm, with equal offsets.
    #[command(after_help = mirror::EXAMPLES)]
    Mirror(WithOptions<mirror::MirrorCommand>),
    /// Inspect transactions and abort hanging ones.
    Transaction(WithOptions<transaction::TransactionCommand>),
    /// Inspect the cluster, check its health, balance it, and remove nodes.
    Cluster(WithOptions<cluster::ClusterCommand>),
    /// List, add and remove ACLs.
    Acl(WithOptions<acl::AclCommand>),
    /// Manage quotas for users, clients and IP addresses.
    Quota(WithOptions<quota::QuotaCommand>),
    /// Manage SCRAM users.
    User(WithOptions<user::UserCommand>),
    /// Make a cluster's topics, settings, users, quotas and ACLs match a file.
    #[command(after_help = apply::EXAMPLES)]
    Apply(apply::Apply),
    /// Print a cluster's topics, settings, users, quotas and ACLs as a file for `klamm apply`, without secrets.
    Export(apply::ExportArgs),
    /// Create, list, renew and revoke delegation tokens.
    Token(WithOptions<token::TokenCommand>),
    /// Measure throughput and latency.
    Bench(WithOptions<bench::BenchCommand>),
    /// Manage contexts, which are named sets of connection settings.
    #[command(subcommand)]
    Context(context::ContextCommand),
}

/// A subcommand, together with the options that all client commands accept.
#[derive(Args)]
pub struct WithOptions<V: Subcommand> {
    #[command(subcommand)]
    command: V,
    #[command(flatten)]
    options: Options,
}

impl Command {
    /// Runs the command, prints any error, and returns the exit code.
    pub fn run(self) -> ExitCode {
        match self {
            Self::Produce(args) => Session::run(args.options.clone(), args, produce::run),
            Self::Consume(args) => Session::run(args.options.clone(), args, consume::run),
            Self::Topic(args) => Session::run(args.options, args.command, topic::run),
            Self::Group(args) => Session::run(args.options, args.command, group::run),
            Self::Streams(args) => Session::run(args.options, args.command, streams::run),
            Self::Schema(args) => Session::run(args.options.clone(), args, schema::run),
            Self::Connector(args) => Session::run(args.options.clone(), args, connector::run),
            Self::Mirror(args) => Session::run(args.options, args.command, mirror::run),
            Self::Transaction(args) => Session::run(args.options, args.command, transaction::run),
            Self::Cluster(args) => Session::run(args.options, args.command, cluster::run),
            Self::Acl(args) => Session::run(args.options, args.command, acl::run),
            Self::Quota(args) => Session::run(args.options, args.command, quota::run),
            Self::User(args) => Session::run(args.options, args.command, user::run),
            Self::Apply(args) => Session::run(args.options.clone(), args, apply::run),
            Self::Export(args) => Session::run(args.options.clone(), args, apply::export),
            Self::Token(args) => Session::run(args.options, args.command, token::run),
            Self::Bench(args) => Session::run(args.options, args.command, bench::run),
            Self::Context(command) => exit::finish(context::run(command).map(|()| 0)),
        }
    }
}
