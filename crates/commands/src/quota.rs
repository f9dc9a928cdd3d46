//! `klamm quota`.

use anyhow::Result;
use clap::{Args, Subcommand};
use klamm_admin::sizes::expand_size;
use klamm_client::admin::QuotaEntity;
use klamm_util::ordered::{CollectOrdered, singleton};

use crate::support::exit::usage_error;
use crate::support::report::row;
use crate::support::session::{Session, key_value};
use crate::support::spec::InvalidValue;

#[derive(Subcommand)]
pub enum QuotaCommand {
    /// List the configured quotas.
    List(EntityArgs),
    /// Set quotas, for example: klamm quota set --client importer producer_byte_rate=1MiB
    Set {
        #[command(flatten)]
        who: EntityArgs,
        /// The quotas to set: producer_byte_rate, consumer_byte_rate, request_percentage,
        /// controller_mutation_rate or connection_creation_rate.
        #[arg(value_name = "KEY=NUMBER", value_parser = key_number, required = true)]
        values: Vec<(String, Option<f64>)>,
        /// Have the broker validate the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove quotas.
    Unset {
        #[command(flatten)]
        who: EntityArgs,
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
        /// Have the broker validate the change without applying it.
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Args)]
pub struct EntityArgs {
    /// A user name, or `default`.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// A client ID, or `default`.
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
    /// An IP address, or `default`.
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["user", "client"])]
    ip: Option<String>,
}

impl EntityArgs {
    fn entity(self) -> QuotaEntity {
        let parts = [("user", self.user), ("client-id", self.client), ("ip", self.ip)].into_iter();
        QuotaEntity(
            parts
                .filter_map(|(kind, name)| {
                    Some((kind.to_owned(), Some(name?).filter(|name| name != "default")))
                })
                .collect_ordered(),
        )
    }
}

fn key_number(text: &str) -> Result<(String, Option<f64>), InvalidValue> {
    let (key, value) = key_value(text)?;
    let number = expand_size(&key, &value).trim().parse().map_err(|_| InvalidValue::Quota)?;
    Ok((key, Some(number)))
}

pub(crate) async fn run(command: QuotaCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    let (entity, changes, is_dry_run) = match command {
        QuotaCommand::List(args) => {
            let quotas_by_entity = admin.describe_quotas(&args.entity()).await?;
            session.report.table(
                "quotas",
                "entity key value",
                quotas_by_entity.iter().flat_map(|(entity, quotas)| {
                    quotas.iter().map(|(key, value)| row![entity.to_string(), key, value])
                }),
            );
            return Ok(());
        }
        QuotaCommand::Set { who, values, dry_run } => {
            (who.entity(), values.into_iter().collect_ordered(), dry_run)
        }
        QuotaCommand::Unset { who, keys, dry_run } => {
            (who.entity(), keys.into_iter().map(|key| (key, None)).collect_ordered(), dry_run)
        }
    };

    if entity.0.is_empty() {
        return Err(usage_error("specify an entity with --user, --client or --ip"));
    }

    let changes = singleton((entity, changes));
    if is_dry_run {
        session.report.done("would change", admin.dry_run().alter_quotas(changes).await?);
    } else {
        session.report.done("changed", admin.alter_quotas(changes).await?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_byte_rates_take_sizes() {
        let number = |text| key_number(text).ok().and_then(|(_, number)| number);
        assert_eq!(number("producer_byte_rate=1MiB"), Some(1_048_576.0));
        assert_eq!(number("consumer_byte_rate=1e6"), Some(1_000_000.0));
        assert_eq!(number("request_percentage=1.5"), Some(1.5));
        assert_eq!(number("request_percentage=1k"), None);
    }
}
