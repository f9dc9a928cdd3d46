//! Reads offsets at a moment at which no transaction commits. Each transaction is then committed in all its partitions and
//! groups, or in none.
//!
//! Klamm's brokers [hold their commits](klamm_protocol::commit_hold) for that. Kafka's cannot, so their transactions are
//! compared before and after the reading, which succeeds only if none has begun or ended in between.

use std::collections::BTreeMap;

use klamm_client::runtime::Runtime;
use klamm_client::{Admin, Error};
use klamm_protocol::commit_hold::{HOLD_MS_MAX, HoldState, HoldStep};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::topics::TRANSACTION_TOPIC;
use klamm_util::ordered::CollectOrdered;

use crate::clusters::has_code;
use crate::options::PROBE_NAME;

/// How long the markers of earlier commits may take. The rest of a hold is for the reading.
const DRAINING_MS_MAX: u64 = HOLD_MS_MAX / 2;
const DRAINING_POLL_MS: u64 = 2;
const LISTING_MS_MAX: u64 = 10_000;

/// The reason why a reading may have only a part of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// Another attempt may succeed.
    #[error("the source was too busy, slow or distant for its offsets to be read between two commits")]
    Busy,
    /// The user lacks a permission.
    #[error(
        "the user may not see the source's transactions, which needs Describe on a Klamm cluster, or on all of Kafka's transactional IDs"
    )]
    Hidden,
    /// The source's batches have no producers, so its transactions cannot be told apart.
    #[error("the source is itself a mirror's copy")]
    Copy,
}

/// The state, the producer, its epoch and the start time of each transactional ID.
type Transactions = BTreeMap<String, (String, i64, i16, Option<i64>)>;

/// Runs `read` in any case, and tells whether a transaction may have committed meanwhile.
pub async fn while_quiet<T>(
    admin: &Admin,
    runtime: &dyn Runtime,
    read: impl Future<Output = T>,
) -> (T, Option<Doubt>) {
    let id = runtime.random() as i64;
    let state = runtime.timeout_at(runtime.mono().plus_ms(DRAINING_MS_MAX), hold(admin, runtime, id)).await;
    let release = async || {
        let ending =
            runtime.timeout_at(runtime.mono().plus_ms(HOLD_MS_MAX), admin.hold_commits(id, HoldStep::End));
        ending.await == Some(Ok(HoldState::Quiet))
    };
    if state == Some(Ok(HoldState::Quiet)) {
        let value = read.await;
        return (value, (!release().await).then_some(Doubt::Busy));
    }

    release().await;
    if state != Some(Ok(HoldState::Unsupported)) {
        return (read.await, Some(Doubt::Busy));
    }

    let list = async || match runtime
        .timeout_at(runtime.mono().plus_ms(LISTING_MS_MAX), Box::pin(transactions(admin)))
        .await
    {
        Some(Ok(Some(transactions))) => Ok(transactions),
        Some(Err(error)) if has_code(&error, ErrorCode::TransactionalIdAuthorizationFailed) => {
            Err(Doubt::Hidden)
        }
        _ => Err(Doubt::Busy),
    };
    let before = list().await;
    let value = read.await;
    let doubt = match before {
        Ok(before) => (list().await != Ok(before)).then_some(Doubt::Busy),
        Err(doubt) => Some(doubt),
    };
    (value, doubt)
}

async fn hold(admin: &Admin, runtime: &dyn Runtime, id: i64) -> Result<HoldState, Error> {
    let state = admin.hold_commits(id, HoldStep::Begin).await?;
    if state < HoldState::Draining {
        return Ok(state);
    }

    // A coordinator can move, so a broker's state counts only once all the others hold their commits too.
    loop {
        match admin.hold_commits(id, HoldStep::Check).await? {
            HoldState::Draining => runtime.sleep_until(runtime.mono().plus_ms(DRAINING_POLL_MS)).await,
            state => return Ok(state),
        }
    }
}

/// Returns `None` if a commit is being written, or may be.
async fn transactions(admin: &Admin) -> Result<Option<Transactions>, Error> {
    match admin.describe_topics([TRANSACTION_TOPIC]).await?.one() {
        Err(error) if has_code(&error, ErrorCode::UnknownTopicOrPartition) => {
            return Ok(Some(Transactions::new()));
        }
        Ok(topic) if topic.partitions.iter().any(|partition| partition.leader.is_none()) => return Ok(None),
        _ => {}
    }

    // The list silently leaves out what the user may not describe.
    match admin.describe_transactions([PROBE_NAME]).await?.one() {
        Err(error) if !has_code(&error, ErrorCode::TransactionalIdNotFound) => return Err(error),
        _ => {}
    }

    let listed = admin.list_transactions().await?.all()?.into_values().flatten();
    let described =
        admin.describe_transactions(listed.map(|listing| listing.transactional_id)).await?.all()?;
    let is_settled = described.values().all(|transaction| transaction.state != "PrepareCommit");
    let states = described.into_iter().map(|(id, transaction)| {
        (
            id,
            (
                transaction.state,
                transaction.producer_id,
                transaction.producer_epoch,
                transaction.start_time_ms,
            ),
        )
    });
    Ok(is_settled.then(|| states.collect_ordered()))
}
