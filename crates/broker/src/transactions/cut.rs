//! Aborts the open transactions that may have had records in offsets that a partition has given up. Their commits would otherwise
//! succeed without those records.
//!
//! The partition cannot know these transactions, because all their records may be gone. It therefore asks every coordinator, with
//! Klamm's tagged field `LostTopics` of ListTransactions, until each has confirmed.
//!
//! **Invariant:** a broker decides no commit without having aborted for its own partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use klamm_coordinator::transaction::{AbortCut, Partitions, TransactionCoordinator, requests};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::list_transactions::{ListTransactionsRequest, LostTopic};
use klamm_protocol::time::WallMs;
use klamm_protocol::topics::TRANSACTION_TOPIC;
use klamm_storage::log_dir::PendingAborts;

use crate::broker::Broker;
use crate::coordinator::{CoordinatorUnavailable, Shard};

/// Kafka's default of `transaction.max.timeout.ms`.
const TRANSACTION_MS_MAX: i64 = 900_000;

/// Partitions that have given offsets up.
pub(crate) struct Loss {
    pub(crate) partitions: Partitions,
    /// The time since the last of them did. Unlike a time of day, it means the same on every broker.
    pub(crate) age_ms: i64,
}

impl Loss {
    fn of(pending: &PendingAborts, now: WallMs) -> Option<Self> {
        let latest = pending.values().map(|(_, time)| time.0).max()?;
        let mut partitions = Partitions::default();
        for ((_, index), (topic, _)) in pending {
            partitions.insert(topic, *index);
        }
        Some(Self { partitions, age_ms: now.0.saturating_sub(latest).max(0) })
    }
}

/// Aborts the transaction of `transactional_id` if a loss on this broker may have cut it. Call this before a commit.
pub(crate) async fn abort_before_commit(broker: &Broker, transactional_id: &str) -> Result<(), ErrorCode> {
    let Some(loss) = Loss::of(&broker.dirs.node.pending_aborts(), broker.host.wall()) else { return Ok(()) };
    let shard =
        broker.coordinators.transactions.shard_for_key(transactional_id).ok_or(ErrorCode::NotCoordinator)?;
    Box::pin(abort_in(broker, &shard, &loss)).await
}

/// Aborts the cut transactions that this broker coordinates. Returns the partitions of `__transaction_state` that have none left.
pub(crate) async fn abort_here(broker: &Broker, loss: &Loss) -> Vec<i32> {
    let shards = broker.coordinators.transactions.all();
    let aborts = shards
        .iter()
        .map(async |shard| abort_in(broker, shard, loss).await.is_ok().then_some(shard.partition().index.0));
    join_all(aborts).await.into_iter().flatten().collect()
}

/// Asks all coordinators to abort for the `pending` partitions. Returns whether no cut transaction can commit any more.
pub(crate) async fn abort_everywhere(broker: &Broker, pending: &PendingAborts) -> bool {
    let image = broker.image.load_full();
    let Some((loss, topic)) =
        Loss::of(pending, broker.host.wall()).zip(image.topic_by_name(TRANSACTION_TOPIC))
    else {
        return true;
    };

    let lost_topics = loss.partitions.topics().map(|(topic, indexes)| LostTopic {
        name: topic.to_string().into(),
        partitions: indexes.iter().map(|index| index.0).collect(),
    });
    let request = ListTransactionsRequest {
        lost_topics: lost_topics.collect(),
        lost_age_ms: loss.age_ms,
        // A coordinator that ignores the tagged fields would otherwise list all its transactions.
        producer_id_filters: vec![-1],
        ..Default::default()
    };
    let mut by_leader: BTreeMap<NodeId, BTreeSet<i32>> = BTreeMap::new();
    for (index, partition) in &topic.partitions {
        by_leader.entry(partition.leader).or_default().insert(index.0);
    }

    let confirmations = by_leader.iter().map(async |(leader, coordinated)| {
        let aborted = if *leader == broker.config.node_id {
            abort_here(broker, &loss).await
        } else {
            let response = broker.brokers.send(&image, *leader, &request, 0).await;
            response.map(|response| response.aborted_partitions).unwrap_or_default()
        };
        coordinated.iter().all(|index| aborted.contains(index))
    });
    let are_confirmed = join_all(confirmations).await.into_iter().all(|is_confirmed| is_confirmed);

    // Kafka never confirms, but by this time every earlier transaction has timed out.
    let timeout_ms = broker.config_layers.load().integer("transaction.max.timeout.ms");
    are_confirmed || loss.age_ms > timeout_ms.unwrap_or(TRANSACTION_MS_MAX)
}

async fn abort_in(
    broker: &Broker,
    shard: &Arc<Shard<TransactionCoordinator>>,
    loss: &Loss,
) -> Result<(), ErrorCode> {
    let since = broker.host.mono();
    let mut new_producer_id = None;
    loop {
        let partitions = loss.partitions.clone();
        let request = requests::abort_cut(AbortCut { partitions, age_ms: loss.age_ms, new_producer_id });
        if shard.call(request).await.map_err(CoordinatorUnavailable::error_code)? {
            break;
        }
        let fresh = broker.producer_ids.next(&broker.controller).await;
        new_producer_id = Some(fresh.map_err(|_| ErrorCode::CoordinatorNotAvailable)?);
    }

    // A deposed coordinator does not know its successor's transactions.
    let is_leader = broker.confirm_leadership(shard.partition(), since).await;
    if is_leader { Ok(()) } else { Err(ErrorCode::NotCoordinator) }
}
