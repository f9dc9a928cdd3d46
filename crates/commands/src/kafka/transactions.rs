//! `kafka-transactions`.

use anyhow::{Context, Result, ensure};
use klamm_client::admin::ProducerState;
use klamm_client::{Admin, TopicPartition};
use klamm_util::ordered::{CollectOrdered, singleton};

use super::Tool;
use super::options::{Options, Syntax};
use super::print::{cells, display_or, joined, out, tabbed};
use crate::support::exit::usage_error;
use crate::support::moves;
use crate::support::session::{Selection, anchored, partitions_of};
use crate::support::spec::now_ms;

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
    list: list all transactional IDs
    --duration-filter MS: list only transactions that started more than this long ago
    --transactional-id-pattern REGEX: list only matching IDs
    describe: describe the latest transaction of a transactional ID
    --transactional-id ID: the transactional ID
    describe-producers: describe the active producers of a partition
    --topic NAME: the topic
    --partition N: the partition
    --broker-id ID: query this replica instead of the leader
    find-hanging: find open transactions that no coordinator will complete
    --broker-id ID: search the partitions on this broker
    --topic NAME: search this topic
    --partition N: search only this partition of the topic
    --max-transaction-timeout MINUTES: report only transactions that have been inactive this long (default: 15)
    abort: write an abort marker for a hanging transaction
    --topic NAME: the topic
    --partition N: the partition
    --start-offset N: the first offset of the transaction
    --producer-id N: the producer ID, instead of --start-offset for brokers older than 3.0
    --producer-epoch N: the producer epoch, with --producer-id
    --coordinator-epoch N: the coordinator epoch, with --producer-id
    forceTerminateTransaction: abort the transaction of a transactional ID and fence its producer
    --transactionalId ID: the transactional ID";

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
    let pattern = options
        .get("transactional-id-pattern")
        .filter(|pattern| !pattern.is_empty())
        .map(anchored)
        .transpose()?;
    let mut rows = Vec::new();
    for (coordinator, transactions) in admin.list_transactions().await?.all()? {
        rows.extend(transactions.iter().map(|listing| {
            cells![listing.transactional_id, coordinator, listing.producer_id, listing.state]
        }));
    }
    rows.retain(|row| pattern.as_ref().is_none_or(|pattern| pattern.is_match(&row[0])));
    if let Some(age_ms @ 0..) = options.parsed::<i64>("duration-filter")? {
        let described = admin.describe_transactions(rows.iter().map(|row| &row[0])).await?.all()?;
        rows.retain(|row| now_ms() - described[&row[0]].start_time_ms.unwrap_or(0) > age_ms);
    }
    out!("{}", tabbed("TransactionalId Coordinator ProducerId TransactionState", &rows));
    Ok(())
}

async fn describe(admin: &Admin, id: String) -> Result<()> {
    let transaction = admin.describe_transactions([&id]).await?.one()?;
    let coordinator = admin.transaction_coordinator(&id).await?;
    let mut row = cells![
        coordinator.id,
        id,
        transaction.producer_id,
        transaction.producer_epoch,
        transaction.state,
        transaction.timeout_ms
    ];
    row.extend(
        [transaction.start_time_ms, transaction.start_time_ms.map(|ms| now_ms() - ms)]
            .map(|ms| display_or(ms, "None")),
    );
    row.push(joined(transaction.partitions, ","));
    let headings = "CoordinatorId TransactionalId ProducerId ProducerEpoch TransactionState TransactionTimeoutMs \
                    CurrentTransactionStartTimeMs TransactionDurationMs TopicPartitions";
    out!("{}", tabbed(headings, &[row]));
    Ok(())
}

async fn describe_producers(options: &Options, admin: &Admin) -> Result<()> {
    let producers = admin
        .describe_producers_on(options.parsed("broker-id")?, singleton(partition(options)?))
        .await?
        .one()?;
    let rows = producers.iter().map(|producer| {
        let start = display_or(producer.transaction_start_offset, "None");
        cells![
            producer.producer_id,
            producer.producer_epoch,
            producer.coordinator_epoch,
            producer.last_sequence,
            producer.last_timestamp_ms,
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
        usage_error("find-hanging requires --topic or --broker-id")
    );
    options.only_with("topic", &["partition"])?;

    let partitions = options.list("partition")?;
    let broker = options.parsed("broker-id")?;
    let selection = options.parsed("topic")?.map(|topic| Selection { topic, partitions });
    let mut replicas = moves::current(admin, &partitions_of(admin, selection.as_slice()).await?).await?;
    replicas.retain(|_, ids| broker.is_none_or(|id| ids.contains(&id)));

    let age_ms = MINUTE_MS.saturating_mul(options.parsed("max-transaction-timeout")?.unwrap_or(15));
    let transactions = admin.hanging_transactions(replicas.into_keys().collect_ordered(), age_ms).await?;
    let rows = transactions.into_iter().map(|hanging| {
        let topic_partition = hanging.partition;
        let producer = hanging.producer;
        let mut row = cells![
            topic_partition.topic,
            topic_partition.partition,
            producer.producer_id,
            producer.producer_epoch,
            producer.coordinator_epoch
        ];
        let minutes = now_ms().saturating_sub(producer.last_timestamp_ms) / MINUTE_MS;
        row.extend(cells![
            display_or(producer.transaction_start_offset, "-1"),
            producer.last_timestamp_ms,
            minutes
        ]);
        row
    });

    let headings =
        "Topic Partition ProducerId ProducerEpoch CoordinatorEpoch StartOffset LastTimestamp Duration(min)";
    out!("{}", tabbed(headings, &Vec::from_iter(rows)));
    Ok(())
}

async fn abort(options: &Options, admin: &Admin) -> Result<()> {
    options.exactly_one(&["start-offset", "producer-id"])?;
    let topic_partition = partition(options)?;
    let producer = match options.parsed("start-offset")? {
        Some(offset) => {
            let producers = admin.describe_producers(singleton(topic_partition.clone())).await?.one()?;
            let open =
                producers.into_iter().find(|producer| producer.transaction_start_offset == Some(offset));
            open.with_context(|| {
                format!("Could not find any open transactions starting at offset {offset} on partition {topic_partition}")
            })?
        }
        None => ProducerState {
            producer_id: options.required("producer-id")?,
            producer_epoch: options.required::<i16>("producer-epoch")?.into(),
            coordinator_epoch: options.required("coordinator-epoch")?,
            ..ProducerState::default()
        },
    };
    Ok(admin.abort_transaction(&topic_partition, producer).await?)
}
