//! `klamm context`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Subcommand;
use klamm_client::{Bootstrap, Properties};

use crate::contexts::Contexts;
use crate::report::{Report, row};
use crate::session::key_value;

#[derive(Subcommand)]
pub enum Verb {
    /// All contexts, without their secrets.
    List,
    /// Make one the default of all commands.
    Use { name: String },
    /// Make or change one: klamm context set prod bootstrap.servers=k1:9092 --from client.properties
    Set {
        name: String,
        /// Client properties, under Kafka's names.
        #[arg(value_name = "KEY=VALUE", value_parser = key_value)]
        properties: Vec<(String, String)>,
        /// Take over a client.properties.
        #[arg(long, value_name = "FILE", alias = "command-config")]
        from: Option<PathBuf>,
    },
    /// Forget one.
    Delete { name: String },
}

pub(crate) fn run(verb: Verb) -> Result<()> {
    let (mut contexts, mut report) = (Contexts::load()?, Report::default());
    match verb {
        Verb::List => {
            let rows = contexts.all.keys().map(|name| {
                let (it, is_current) = (contexts.properties(name)?, contexts.current.as_ref() == Some(name));
                Ok(row![
                    name,
                    is_current.then_some("*"),
                    it.get("bootstrap.servers"),
                    it.get("security.protocol").unwrap_or("PLAINTEXT")
                ])
            });
            report.table(
                "contexts",
                "context current bootstrap_servers protocol",
                rows.collect::<Result<Vec<_>>>()?,
            );
            return Ok(report.show()?);
        }
        Verb::Use { name } => {
            contexts.properties(&name)?;
            report.done_one("using", &name);
            contexts.current = Some(name);
        }
        Verb::Set { name, properties, from } => {
            let from = from.map(Properties::from_file).transpose()?.unwrap_or_default();
            let all = properties
                .iter()
                .fold(contexts.properties(&name).unwrap_or_default().and(&from), |all, (key, value)| {
                    all.set(key, value)
                });
            let unknown = Bootstrap::from(&all).check()?;
            unknown.iter().for_each(|key| {
                crate::exit::say(format_args!("klamm: left out {key}, which this client does not have"))
            });
            let mut table = toml::Table::new();
            for (key, value) in all.iter().filter(|(key, _)| !unknown.iter().any(|it| it == key)) {
                // A context is used from any directory.
                let path = std::path::absolute(value.trim())
                    .ok()
                    .filter(|path| key.ends_with(".location") && path.exists());
                table.insert(
                    key.to_owned(),
                    path.as_ref().and_then(|path| path.to_str()).unwrap_or(value).into(),
                );
            }
            report.done_one("set", &name);
            contexts.all.insert(name, table.into());
        }
        Verb::Delete { name } => {
            contexts.properties(&name)?;
            contexts.all.remove(&name);
            contexts.current.take_if(|current| *current == name);
            report.done_one("deleted", name);
        }
    }
    contexts.save()?;
    Ok(report.show()?)
}
