//! `klamm cluster verify`, which reads every replica and compares their committed contents.

mod comparison;
mod reader;
mod tables;

use std::num::NonZeroU64;

use anyhow::{Context, Result, bail};
use clap::Args;
use futures_util::{StreamExt, stream};
use klamm_client::Admin;
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_util::sort::SharedSort;

use self::comparison::Comparison;
use self::reader::Meter;
use super::throttle;
use crate::support::exit::{Interrupted, interruption};
use crate::support::report::row;
use crate::support::session::{Selection, Session, partitions_of};

const PARTITIONS_AT_ONCE: usize = 4;
const CLEANUP_POLICY: &str = "cleanup.policy";
const REMOTE_STORAGE: &str = "remote.storage.enable";

#[derive(Args)]
pub struct Verify {
    /// The topics or partitions to verify [default: all]
    #[arg(long = "topic", value_name = "TOPIC[:0,1]")]
    topics: Vec<Selection>,
    /// Read at most this many bytes per second from all brokers together, such as 50MiB.
    #[arg(long, value_name = "RATE", value_parser = throttle::parse_rate)]
    throttle: Option<NonZeroU64>,
}

/// Why the replicas of a partition are not known to be equal.
#[derive(Debug, thiserror::Error)]
enum Finding {
    #[error("{0}")]
    Different(String),
    #[error(
        "broker {broker} cannot read offset {offset}; Klamm repairs that from an intact replica, so verify again"
    )]
    Corrupt { broker: i32, offset: i64 },
    #[error("broker {0} is not in sync; the other replicas are equal")]
    NotInSync(i32),
    #[error("it has no leader")]
    NoLeader,
    #[error("it is compacted and has records in the format of Kafka 0.10")]
    OldFormat,
    /// Retention, an election or a move may have got in the way, so another attempt can succeed.
    #[error("broker {broker} does not serve offset {offset}: {cause}")]
    Unavailable { broker: i32, offset: i64, cause: &'static str },
    #[error(transparent)]
    Client(#[from] klamm_client::Error),
}

impl Finding {
    fn label(&self) -> &'static str {
        match self {
            Self::Different(_) => "different",
            Self::Corrupt { .. } => "corrupt",
            _ => "not verified",
        }
    }
}

impl Verify {
    pub(crate) async fn run(self, admin: &Admin, session: &mut Session) -> Result<()> {
        let selected = partitions_of(admin, &self.topics).await?;
        let resource = |topic: &str| ConfigResource::new(ConfigKind::Topic, topic);
        let mut resources: Vec<_> = selected.iter().map(|name| resource(&name.topic)).collect();
        resources.dedup();
        let configs =
            admin.describe_config_keys(resources, &[CLEANUP_POLICY, REMOTE_STORAGE]).await?.all()?;

        let meter = Meter::new(self.throttle, session.progress("partitions verified"));
        meter.progress.set_total(selected.len() as u64);
        let comparisons = selected.iter().map(|name| {
            let has = |key: &str, word: &str| {
                let value =
                    configs.get(&resource(&name.topic)).and_then(|entries| entries.get(key)?.value.as_ref());
                value.is_some_and(|value| value.to_lowercase().contains(word))
            };
            let comparison = Comparison {
                admin,
                meter: &meter,
                name,
                is_compacted: has(CLEANUP_POLICY, "compact"),
                is_tiered: has(REMOTE_STORAGE, "true"),
            };
            async move { (name, comparison.run().await) }
        });

        let mut outcomes = Vec::new();
        let comparing = stream::iter(comparisons).buffer_unordered(PARTITIONS_AT_ONCE).for_each(|outcome| {
            outcomes.push(outcome);
            meter.progress.set(outcomes.len() as u64);
            std::future::ready(())
        });
        tokio::select! {
            () = comparing => {}
            () = interruption() => {}
        }
        outcomes.shared_sort_by_key(|(name, _)| *name);

        let findings = outcomes.iter().filter_map(|(name, outcome)| match outcome {
            Ok(remark) => Some(row![*name.topic, name.partition, "warning", remark.as_ref()?]),
            Err(finding) => Some(row![*name.topic, name.partition, finding.label(), finding.to_string()]),
        });
        let equal_count = outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).count();
        session.report.table("findings", "topic partition result finding", findings);
        session.report.table(
            "summary",
            "partitions equal read_bytes",
            [row![selected.len(), equal_count, meter.read_bytes()]],
        );

        if outcomes.len() < selected.len() {
            return Err(Interrupted).context("not all partitions were verified");
        }
        if equal_count < selected.len() {
            bail!(
                "{} of {} partitions failed the verification",
                selected.len() - equal_count,
                selected.len()
            );
        }
        Ok(())
    }
}
