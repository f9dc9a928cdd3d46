//! `kafka-transactions`.

use anyhow::{Context, Result, ensure};
use klamm_client::admin::ProducerState;
use klamm_client::{Admin, TopicPartition};
use klamm_protocol::ordered::{CollectOrdered, singleton};

use super::Tool;
use super::options::{Options, Syntax};
use super::print::{cells, joined, or, out, tabbed};
use crate::exit::wrong_use;
use crate::moves;
use crate::session::{Selection, anchored, partitions_of};
use crate::spec::now_ms;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-transactions",
    syntax: Syntax {
        is_argparse: true,
        short: &[("-v", "version")],
        ..Syntax::new("klamm transaction", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    list: all transactional ids
    --duration-filter MS: only those whose transaction began longer ago
    --transactional-id-pattern REGEX: only those that match
    describe: the last transaction of an id
    --transactional-id ID: which one
    describe-producers: the producers that a partition remembers
    --topic NAME: its topic
    --partition N: its number
    --broker-id ID: ask this replica, not the leader
    find-hanging: open transactions that no coordinator will end
    --broker-id ID: in the partitions that this broker has
    --topic NAME: in this topic
    --partition N: in this partition of it
    --max-transaction-timeout MINUTES: only those silent for so long; else 15
    abort: write an abort marker for one that hangs
    --topic NAME: its topic
    --partition N: its partition
    --start-offset N: where it begins
    --producer-id N: or, for brokers before 3.0, its producer
    --producer-epoch N: with that epoch
    --coordinator-epoch N: and that of its coordinator
    forceTerminateTransaction: abort the transaction of an id, and fence its producer
    --transactionalId ID: which one";

const MINUTE_MS: i64 = 60_000;

async fn run(options: &Options) -> Result<()> {
    let admin = options.admin().await?;
    match options.subcommand {
        "list" => list(options, &admin).await,
        "describe" => describe(&admin, options.required("transactional-id")?).await,
        "describe-producers" => describe_producers(options, &admin).await,
        "find-hanging" => find_hanging(options, &admin).await,
        "abort" => abort(options, &admin).await,
        _ => Ok(admin.fence_producer(&options.required::<String>("transactionalId")?).await?),
    }
}

fn partition(options: &Options) -> Result<TopicPartition> {
    Ok(TopicPartition::new(options.required::<String>("topic")?, options.required("partition")?))
}

async fn list(options: &Options, admin: &Admin) -> Result<()> {
    let pattern =
        options.get("transactional-id-pattern").filter(|it| !it.is_empty()).map(anchored).transpose()?;
    let mut rows = Vec::new();
    for (coordinator, all) in admin.list_transactions().await?.all()? {
        rows.extend(all.iter().map(|it| cells![it.transactional_id, coordinator, it.producer_id, it.state]));
    }
    rows.retain(|row| pattern.as_ref().is_none_or(|it| it.is_match(&row[0])));
    if let Some(age_ms @ 0..) = options.parsed::<i64>("duration-filter")? {
        let described = admin.describe_transactions(rows.iter().map(|row| &row[0])).await?.all()?;
        rows.retain(|row| now_ms() - described[&row[0]].start_time_ms.unwrap_or(0) > age_ms);
    }
    out!("{}", tabbed("TransactionalId Coordinator ProducerId TransactionState", &rows));
    Ok(())
}

async fn describe(admin: &Admin, id: String) -> Result<()> {
    let (it, coordinator) =
        (admin.describe_transactions([&id]).await?.one()?, admin.transaction_coordinator(&id).await?);
    let mut row = cells![coordinator.id, id, it.producer_id, it.producer_epoch, it.state, it.timeout_ms];
    row.extend([it.start_time_ms, it.start_time_ms.map(|ms| now_ms() - ms)].map(|ms| or(ms, "None")));
    row.push(joined(it.partitions, ","));
    let headings = "CoordinatorId TransactionalId ProducerId ProducerEpoch TransactionState TransactionTimeoutMs \
                    CurrentTransactionStartTimeMs TransactionDurationMs TopicPartitions";
    out!("{}", tabbed(headings, &[row]));
    Ok(())
}

async fn describe_producers(options: &Options, admin: &Admin) -> Result<()> {
    let all = admin
        .describe_producers_on(options.parsed("broker-id")?, singleton(partition(options)?))
        .await?
        .one()?;
    let rows = all.iter().map(|it| {
        let start = or(it.transaction_start_offset, "None");
        cells![
            it.producer_id,
            it.producer_epoch,
            it.coordinator_epoch,
            it.last_sequence,
            it.last_timestamp_ms,
            start
        ]
    });
    let headings = "ProducerId ProducerEpoch LatestCoordinatorEpoch LastSequence LastTimestamp \
                    CurrentTransactionStartOffset";
    out!("{}", tabbed(headings, &Vec::from_iter(rows)));
    Ok(())
}

async fn find_hanging(options: &Options, admin: &Admin) -> Result<()> {
    ensure!(
        options.has("topic") || options.has("broker-id"),
        wrong_use("find-hanging needs --topic or --broker-id")
    );
    options.only_with("topic", &["partition"])?;
    let (partitions, broker) = (options.list("partition")?, options.parsed("broker-id")?);
    let selection = options.parsed("topic")?.map(|topic| Selection { topic, partitions });
    let mut replicas = moves::current(admin, &partitions_of(admin, selection.as_slice()).await?).await?;
    replicas.retain(|_, ids| broker.is_none_or(|id| ids.contains(&id)));
    let age_ms = MINUTE_MS.saturating_mul(options.parsed("max-transaction-timeout")?.unwrap_or(15));
    let rows =
        admin.hanging_transactions(replicas.into_keys().collect_ordered(), age_ms).await?.into_iter().map(
            |it| {
                let (at, it) = (it.partition, it.producer);
                let mut row =
                    cells![at.topic, at.partition, it.producer_id, it.producer_epoch, it.coordinator_epoch];
                let minutes = now_ms().saturating_sub(it.last_timestamp_ms) / MINUTE_MS;
                row.extend(cells![or(it.transaction_start_offset, "-1"), it.last_timestamp_ms, minutes]);
                row
            },
        );
    let headings =
        "Topic Partition ProducerId ProducerEpoch CoordinatorEpoch StartOffset LastTimestamp Duration(min)";
    out!("{}", tabbed(headings, &Vec::from_iter(rows)));
    Ok(())
}

async fn abort(options: &Options, admin: &Admin) -> Result<()> {
    options.exactly_one(&["start-offset", "producer-id"])?;
    let at = partition(options)?;
    let producer = match options.parsed("start-offset")? {
        Some(offset) => {
            let all = admin.describe_producers(singleton(at.clone())).await?.one()?;
            let open = all.into_iter().find(|it| it.transaction_start_offset == Some(offset));
            open.with_context(|| {
                format!("Could not find any open transactions starting at offset {offset} on partition {at}")
            })?
        }
        None => ProducerState {
            producer_id: options.required("producer-id")?,
            producer_epoch: options.required::<i16>("producer-epoch")?.into(),
            coordinator_epoch: options.required("coordinator-epoch")?,
            ..ProducerState::default()
        },
    };
    Ok(admin.abort_transaction(&at, producer).await?)
}
