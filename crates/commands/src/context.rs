//! `klamm context`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use klamm_client::{Bootstrap, Properties};
use serde_json::json;

use crate::support::contexts::Contexts;
use crate::support::report::{Report, row};
use crate::support::session::{Output, setting};

/// These keys name the Java classes of one application. They have nothing to do with connecting to a cluster.
const APPLICATION_KEYS: [&str; 5] =
    ["key.serializer", "value.serializer", "key.deserializer", "value.deserializer", "interceptor.classes"];

#[derive(Subcommand)]
pub enum ContextCommand {
    /// List all contexts, without their secrets.
    List {
        /// The output format.
        #[arg(long, default_value = "table")]
        output: Output,
    },
    /// Make a context the default for all commands.
    Use { name: String },
    /// Create or update a context, for example: klamm context set prod bootstrap.servers=k1:9092 --from
    /// client.properties
    Set {
        name: String,
        /// Client properties, using Kafka's names.
        #[arg(value_name = "KEY=VALUE", value_parser = setting)]
        properties: Vec<(String, String)>,
        /// Import the properties from a client.properties file.
        #[arg(long, value_name = "FILE", alias = "command-config")]
        from: Option<PathBuf>,
    },
    /// Delete a context.
    Delete { name: String },
}

pub(crate) fn run(command: ContextCommand) -> Result<()> {
    let mut contexts = Contexts::load()?;
    let mut report = Report::default();
    match command {
        ContextCommand::List { output } => {
            report.is_json = output == Output::Json;
            let rows = contexts.by_name.keys().map(|name| {
                let properties = contexts.properties(name)?;
                let is_current = contexts.current.as_ref() == Some(name);
                Ok(row![
                    name,
                    if output == Output::Json { json!(is_current) } else { json!(is_current.then_some("*")) },
                    properties.get("bootstrap.servers"),
                    properties.get("security.protocol").unwrap_or("PLAINTEXT")
                ])
            });
            report.table(
                "contexts",
                "context current bootstrap_servers protocol",
                rows.collect::<Result<Vec<_>>>()?,
            );
            return Ok(report.finish().map(drop)?);
        }
        ContextCommand::Use { name } => {
            contexts.properties(&name)?;
            report.done_one("using", &name);
            contexts.current = Some(name);
        }
        ContextCommand::Set { name, properties, from } => {
            let from = from.map(Properties::from_file).transpose()?.unwrap_or_default();
            let mut merged = contexts.properties(&name).unwrap_or_default().and(&from);
            for (key, value) in &properties {
                merged = merged.set(key, value);
            }

            let table = stored_form(&merged)?;
            report.done_one("set", &name);
            contexts.by_name.insert(name, table.into());
        }
        ContextCommand::Delete { name } => {
            contexts.properties(&name)?;
            contexts.by_name.remove(&name);
            contexts.current.take_if(|current| *current == name);
            report.done_one("deleted", name);
        }
    }

    contexts.save()?;
    Ok(report.show()?)
}

/// Checks a context's properties, and returns those that are worth storing.
fn stored_form(properties: &Properties) -> Result<toml::Table> {
    let classes = APPLICATION_KEYS.into_iter().filter(|key| properties.get(key).is_some());
    let without_classes = classes.clone().fold(properties.clone(), |properties, key| properties.set(key, ""));
    let mut unknown = Bootstrap::from(without_classes).check()?;
    unknown.extend(classes.map(str::to_owned));
    for key in &unknown {
        crate::support::exit::print_stderr(format_args!(
            "klamm: ignored {key}, which this client does not support"
        ));
    }

    let mut table = toml::Table::new();
    for (key, value) in properties.iter().filter(|(key, _)| !unknown.iter().any(|ignored| ignored == key)) {
        // Paths are stored as absolute paths, because a context can be used from any directory.
        let path =
            std::path::absolute(value.trim()).ok().filter(|path| key.ends_with(".location") && path.exists());
        table.insert(key.to_owned(), path.as_ref().and_then(|path| path.to_str()).unwrap_or(value).into());
    }
    Ok(table)
}
