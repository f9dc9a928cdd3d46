//! `klamm transaction`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use klamm_client::{Admin, TopicPartition};
use klamm_util::ordered::singleton;

use crate::support::report::{row, to_strings};
use crate::support::session::{Consent, Selection, Session, partitions_of};
use crate::support::spec::{self, now_ms};

#[derive(Subcommand)]
pub enum TransactionCommand {
    /// List transactional IDs, one per line.
    List {
        /// Show only transactions in these states.
        #[arg(long = "state", value_name = "STATE", value_delimiter = ',', ignore_case = true, value_parser = STATES)]
        states: Vec<String>,
        /// Show only transactions that have been open for at least this long, such as 1m.
        #[arg(long, value_name = "DURATION", value_parser = spec::duration)]
        older_than: Option<Duration>,
    },
    /// Show the latest transaction of each of these IDs.
    Describe {
        #[arg(value_name = "ID", required = true)]
        ids: Vec<String>,
    },
    /// Find hanging transactions, which block consumers and which no coordinator will complete.
    Hanging {
        /// The topic to search [default: all]
        #[arg(long)]
        topic: Option<String>,
        /// Search only these partitions of the topic.
        #[arg(short, long = "partition", value_name = "N", value_delimiter = ',', requires = "topic")]
        partitions: Vec<i32>,
        /// Show only transactions that have been inactive for at least this long.
        #[arg(long, value_name = "DURATION", value_parser = spec::duration, default_value = "15m")]
        older_than: Duration,
    },
    /// Abort the transaction of a transactional ID and fence its producer, or abort a hanging transaction.
    Abort {
        #[arg(required_unless_present = "topic", conflicts_with = "topic")]
        id: Option<String>,
        /// The topic of the hanging transaction.
        #[arg(long, requires_all = ["partition", "start_offset"])]
        topic: Option<String>,
        /// The partition of the hanging transaction.
        #[arg(short, long, value_name = "N", requires = "topic")]
        partition: Option<i32>,
        /// The start offset of the hanging transaction, as shown by `hanging`.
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

pub(crate) async fn run(command: TransactionCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    match command {
        TransactionCommand::List { states, older_than } => {
            let listed =
                session.report.keep_successes(admin.list_transactions().await?).into_values().flatten();
            let selected = listed.filter(|transaction| {
                states.is_empty() || states.iter().any(|state| state.eq_ignore_ascii_case(&transaction.state))
            });
            describe(
                selected.map(|transaction| transaction.transactional_id).collect(),
                older_than,
                &admin,
                session,
            )
            .await?;
        }
        TransactionCommand::Describe { ids } => describe(ids, None, &admin, session).await?,
        TransactionCommand::Hanging { topic, partitions, older_than } => {
            let partitions =
                partitions_of(&admin, topic.map(|topic| Selection { topic, partitions }).as_slice()).await?;
            let transactions = admin.hanging_transactions(partitions, older_than.as_millis() as i64).await?;
            let rows = transactions.into_iter().map(|hanging| {
                let topic_partition = hanging.partition;
                let producer = hanging.producer;
                row![
                    *topic_partition.topic,
                    topic_partition.partition,
                    producer.transaction_start_offset,
                    producer.producer_id,
                    producer.producer_epoch,
                    now_ms().saturating_sub(producer.last_timestamp_ms) / 1_000
                ]
            });
            session.report.table(
                "hanging",
                "topic partition start_offset producer_id epoch silent_seconds",
                rows,
            );
        }
        TransactionCommand::Abort { id: Some(id), consent, .. } => {
            describe(vec![id.clone()], None, &admin, session).await?;
            if session.report.has_any_success
                && session.confirm(consent, "abort this transaction and fence its producer")?
            {
                admin.fence_producer(&id).await?;
                session.report.done_one("fenced", id);
            }
        }
        TransactionCommand::Abort { topic, partition, start_offset, consent, .. } => {
            let topic_partition =
                TopicPartition::new(topic.unwrap_or_default(), partition.unwrap_or_default());
            abort_hanging(topic_partition, start_offset, consent, &admin, session).await?;
        }
    }
    Ok(())
}

async fn abort_hanging(
    topic_partition: TopicPartition,
    start_offset: Option<i64>,
    consent: Consent,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let open = admin
        .describe_producers(singleton(topic_partition.clone()))
        .await?
        .one()?
        .into_iter()
        .find(|producer| producer.transaction_start_offset == start_offset);
    let producer =
        open.with_context(|| format!("no open transaction in {topic_partition} starts at that offset"))?;

    let is_hanging = admin
        .hanging_transactions(singleton(topic_partition.clone()), i64::MIN)
        .await?
        .iter()
        .any(|hanging| hanging.producer == producer);
    ensure!(
        is_hanging,
        "this transaction is not hanging: its coordinator knows it, and aborting it in only one partition would \
         break its atomicity; abort it by its transactional ID instead"
    );

    session.report.table(
        "plan",
        "topic partition start_offset producer_id",
        [row![*topic_partition.topic, topic_partition.partition, start_offset, producer.producer_id]],
    );
    if session.confirm(consent, "abort this transaction")? {
        admin.abort_transaction(&topic_partition, producer).await?;
        session.report.done_one("aborted in", topic_partition);
    }
    Ok(())
}

async fn describe(
    ids: Vec<String>,
    older_than: Option<Duration>,
    admin: &Admin,
    session: &mut Session,
) -> Result<()> {
    let transactions = session.report.keep_successes(admin.describe_transactions(ids).await?);
    let rows = transactions.into_iter().filter_map(|(id, transaction)| {
        let open_ms = transaction
            .start_time_ms
            .filter(|_| !transaction.partitions.is_empty())
            .map(|start_ms| (now_ms() - start_ms).max(0) as u128);
        (open_ms >= older_than.map(|age| age.as_millis())).then(|| {
            row![
                id,
                transaction.state,
                transaction.producer_id,
                transaction.producer_epoch,
                open_ms.map(|ms| ms / 1_000),
                transaction.timeout_ms,
                to_strings(&transaction.partitions)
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
