//! `klamm transaction`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use klamm_client::{Admin, TopicPartition};
use klamm_protocol::ordered::singleton;

use crate::report::{row, texts};
use crate::session::{Consent, Selection, Session, partitions_of};
use crate::spec::{self, now_ms};

#[derive(Subcommand)]
pub enum Verb {
    /// A line for each transactional id.
    List {
        /// Only in these states.
        #[arg(long = "state", value_name = "STATE", value_delimiter = ',', ignore_case = true, value_parser = STATES)]
        states: Vec<String>,
        /// Only those that have been open for so long, such as 1m.
        #[arg(long, value_name = "DURATION", value_parser = spec::duration)]
        older_than: Option<Duration>,
    },
    /// The last transactions of these ids.
    Describe {
        #[arg(value_name = "ID", required = true)]
        ids: Vec<String>,
    },
    /// Transactions that hold readers up, and that no coordinator will end.
    Hanging {
        /// [default: all]
        #[arg(long)]
        topic: Option<String>,
        /// Only these partitions of it.
        #[arg(short, long = "partition", value_name = "N", value_delimiter = ',', requires = "topic")]
        partitions: Vec<i32>,
        /// Only those that have been silent for so long.
        #[arg(long, value_name = "DURATION", value_parser = spec::duration, default_value = "15m")]
        older_than: Duration,
    },
    /// Abort the transaction of an id, which fences its producer; or one that hangs.
    Abort {
        #[arg(required_unless_present = "topic", conflicts_with = "topic")]
        id: Option<String>,
        /// Where it hangs.
        #[arg(long, requires_all = ["partition", "start_offset"])]
        topic: Option<String>,
        /// Where it hangs.
        #[arg(short, long, value_name = "N", requires = "topic")]
        partition: Option<i32>,
        /// As `hanging` shows it.
        #[arg(long, value_name = "OFFSET", requires = "topic")]
        start_offset: Option<i64>,
        #[command(flatten)]
        consent: Consent,
    },
}

const STATES: [&str; 7] = [
    "Ongoing",
    "Empty",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
];

pub(crate) async fn run(verb: Verb, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    match verb {
        Verb::List { states, older_than } => {
            let all = session.report.sift(admin.list_transactions().await?).into_values().flatten();
            let wanted = all.filter(|it| {
                states.is_empty() || states.iter().any(|state| state.eq_ignore_ascii_case(&it.state))
            });
            describe(wanted.map(|it| it.transactional_id).collect(), older_than, &admin, session).await?;
        }
        Verb::Describe { ids } => describe(ids, None, &admin, session).await?,
        Verb::Hanging { topic, partitions, older_than } => {
            let partitions =
                partitions_of(&admin, topic.map(|topic| Selection { topic, partitions }).as_slice()).await?;
            let rows =
                admin.hanging_transactions(partitions, older_than.as_millis() as i64).await?.into_iter().map(
                    |it| {
                        let (at, it) = (it.partition, it.producer);
                        row![
                            *at.topic,
                            at.partition,
                            it.transaction_start_offset,
                            it.producer_id,
                            it.producer_epoch,
                            now_ms().saturating_sub(it.last_timestamp_ms) / 1_000
                        ]
                    },
                );
            session.report.table(
                "hanging",
                "topic partition start_offset producer_id epoch silent_seconds",
                rows,
            );
        }
        Verb::Abort { id: Some(id), consent, .. } => {
            describe(vec![id.clone()], None, &admin, session).await?;
            if session.report.has_done_any && session.may(consent, "abort it and fence its producer")? {
                admin.fence_producer(&id).await?;
                session.report.done_one("fenced", id);
            }
        }
        Verb::Abort { topic, partition, start_offset, consent, .. } => {
            let at = TopicPartition::new(topic.unwrap_or_default(), partition.unwrap_or_default());
            let open = admin
                .describe_producers(singleton(at.clone()))
                .await?
                .one()?
                .into_iter()
                .find(|it| it.transaction_start_offset == start_offset);
            let producer =
                open.with_context(|| format!("no open transaction of {at} begins at that offset"))?;
            let does_hang = admin
                .hanging_transactions(singleton(at.clone()), i64::MIN)
                .await?
                .iter()
                .any(|it| it.producer == producer);
            ensure!(
                does_hang,
                "its coordinator knows that transaction, and a marker in one partition would tear it: abort it by its id"
            );
            session.report.table(
                "plan",
                "topic partition start_offset producer_id",
                [row![*at.topic, at.partition, start_offset, producer.producer_id]],
            );
            if session.may(consent, "abort it")? {
                admin.abort_transaction(&at, producer).await?;
                session.report.done_one("aborted in", at);
            }
        }
    }
    Ok(())
}

async fn describe(
    ids: Vec<String>,
    older_than: Option<Duration>,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let rows =
        session.report.sift(admin.describe_transactions(ids).await?).into_iter().filter_map(|(id, it)| {
            let open_ms = it
                .start_time_ms
                .filter(|_| !it.partitions.is_empty())
                .map(|start_ms| (now_ms() - start_ms).max(0) as u128);
            (open_ms >= older_than.map(|age| age.as_millis())).then(|| {
                row![
                    id,
                    it.state,
                    it.producer_id,
                    it.producer_epoch,
                    open_ms.map(|ms| ms / 1_000),
                    it.timeout_ms,
                    texts(&it.partitions)
                ]
            })
        });
    session.report.table(
        "transactions",
        "id state producer_id epoch open_seconds timeout_ms partitions",
        rows,
    );
    Ok(())
}
