//! The options that name the source, and what is copied from it.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use klamm_client::Properties;
use klamm_mirror::{Clusters, Selection};
use klamm_protocol::topics::{InvalidTopicName, check_topic_name};

use crate::support::contexts::context_properties;
use crate::support::exit::usage_error;
use crate::support::name_filters::{Groups, Topics};
use crate::support::session::Session;

#[derive(Args)]
pub struct Source {
    /// The brokers of the cluster to copy.
    #[arg(long, value_name = "HOST:PORT", required_unless_present_any = ["from_config", "from_context"])]
    from: Option<String>,
    /// A client.properties file for that cluster.
    #[arg(long, value_name = "FILE")]
    from_config: Option<PathBuf>,
    /// A saved context for that cluster.
    #[arg(long, value_name = "NAME")]
    from_context: Option<String>,
    #[command(flatten)]
    pub(super) selected: Topics,
    #[command(flatten)]
    groups: Groups,
    /// Put this before each topic's name on the target.
    #[arg(long, value_name = "TEXT", value_parser = prefix)]
    prefix: Option<String>,
    /// Copy topics even if the target's schema registry has given the IDs of their schemas to others.
    #[arg(long)]
    no_schema_check: bool,
}

impl Source {
    pub(super) async fn connect(&self, session: &Session) -> Result<Clusters> {
        let mut source = Properties::new().set("default.api.timeout.ms", 15_000);
        if let Some(name) = &self.from_context {
            source = source.and(&context_properties(name)?);
        }
        if let Some(path) = &self.from_config {
            source = source.and(&Properties::from_file(path)?);
        }
        if let Some(address) = &self.from {
            source = source.set("bootstrap.servers", address);
        }
        if source.get("bootstrap.servers").is_none() {
            return Err(usage_error("the source has no bootstrap.servers; pass --from HOST:PORT"));
        }

        let selection = Selection {
            topics: self.selected.filter()?,
            groups: self.groups.filter()?,
            prefix: self.prefix.clone().unwrap_or_default(),
            checks_schemas: !self.no_schema_check,
        };
        Ok(Clusters::connect((&source).into(), (&session.properties).into(), selection).await?)
    }
}

fn prefix(text: &str) -> Result<String, InvalidTopicName> {
    match check_topic_name(text) {
        // The rest of the name follows the prefix.
        Ok(()) | Err(InvalidTopicName::Empty | InvalidTopicName::OnlyDots) => Ok(text.to_owned()),
        Err(error) => Err(error),
    }
}
