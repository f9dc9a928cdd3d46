//! The transaction API. Each step consumes or borrows the previous one, so calls in an invalid order do not
//! compile.

use crate::bootstrap::Bootstrap;
use crate::consumer::{Consumer, ConsumerHandle};
use crate::core::consumer::state::TransactionOutcome;
use crate::core::producer::receipt::Delivery;
use crate::core::producer::transaction::{TransactionManager, TransactionPromise};
use crate::driver::runtime::BoxFuture;
use crate::encoding::Encode;
use crate::error::{Class, Error};
use crate::partition::Offsets;
use crate::producer::{Producer, ProducerBuilder};
use crate::record::Record;

/// A producer that writes records in transactions.
///
/// Consumers with `isolation.level=read_committed` see either all of a transaction's records or none of them.
/// Call [`begin`](Self::begin) to start a transaction, or [`begin_with`](Self::begin_with) to commit a
/// consumer's offsets in the same transaction.
///
/// # Examples
///
/// ```no_run
/// use klamm_client::{Error, Record, TransactionalProducer};
///
/// # async fn run() -> Result<(), Error> {
/// let mut producer = TransactionalProducer::connect("localhost:9092", "payments-1").await?;
/// let transaction = producer.begin().await?;
/// transaction.enqueue(Record::to("debits").key("alice").value("10")).await?;
/// transaction.enqueue(Record::to("credits").key("bob").value("10")).await?;
/// transaction.commit().await?;
/// # Ok(()) }
/// ```
///
/// A transaction borrows its producer, so only one can be open at a time. This does not compile:
///
/// ```compile_fail,E0499
/// # async fn f(mut producer: klamm_client::TransactionalProducer) {
/// let (first, second) = (producer.begin().await, producer.begin().await);
/// # }
/// ```
#[derive(Debug)]
pub struct TransactionalProducer(pub(crate) Producer);

impl ProducerBuilder {
    /// Connects a [`TransactionalProducer`] with this builder's settings. See
    /// [`TransactionalProducer::connect`].
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`TransactionalProducer::connect`].
    pub async fn connect_transactional(self, transactional_id: &str) -> Result<TransactionalProducer, Error> {
        let this = TransactionalProducer(self.set("transactional.id", transactional_id).start(true).await?);
        this.ready().await?;
        Ok(this)
    }
}

impl TransactionalProducer {
    /// Connects to a cluster and takes over `transactional_id`.
    ///
    /// Any earlier producer with the same ID is fenced, and its open transaction is ended.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Producer::connect`], or if the transaction coordinator rejects the
    /// request or does not respond within `max.block.ms`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let producer = TransactionalProducer::connect("localhost:9092", "payments-1").await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(to: impl Into<Bootstrap>, transactional_id: &str) -> Result<Self, Error> {
        Producer::builder(to).connect_transactional(transactional_id).await
    }

    /// Begins a transaction. If the previous transaction was dropped, this first waits until it has been
    /// aborted.
    ///
    /// # Errors
    ///
    /// Returns a retriable error if `max.block.ms` elapses, and a fatal error if the producer has been
    /// fenced.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(mut producer: TransactionalProducer) -> Result<(), Box<dyn std::error::Error>> {
    /// let transaction = producer.begin().await?;
    /// transaction.enqueue(Record::to("debits").key("alice").value("10")).await?;
    /// transaction.commit().await.map_err(Error::from)?;
    /// # Ok(()) }
    /// ```
    pub async fn begin(&mut self) -> Result<Transaction<'_>, Error> {
        Transaction { producer: self, consumer: None, offsets: None, stage: Stage::Inactive }.open().await
    }

    /// Begins a transaction that also commits the offsets of `consumer`, so that each consumed record takes
    /// effect exactly once.
    ///
    /// Committing the transaction commits the offsets of all records that the consumer has returned. If the
    /// transaction ends in any other way, the consumer rewinds and returns those records again. To commit
    /// only part of a poll, pass the offsets to [`Transaction::send_offsets`].
    ///
    /// You can keep polling the consumer while the transaction is open, but it returns no records while the
    /// commit is in progress. The consumer stays usable after a fatal producer error: it then resumes from
    /// its group's committed offsets.
    ///
    /// Set `isolation.level=read_committed` on the consumer. Otherwise it also processes records from aborted
    /// transactions.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`begin`](Self::begin). These errors rewind the consumer, and so does
    /// cancelling the future, so discard the records that you hold and poll again.
    ///
    /// It also fails if the consumer has no `group.id`, or does not have `enable.auto.commit=false`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(
    /// #     mut producer: TransactionalProducer, mut consumer: Consumer,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// while let Some(records) = consumer.poll().await? {
    ///     let transaction = producer.begin_with(&consumer).await?;
    ///     for record in &records {
    ///         transaction.enqueue(Record::to("copies").key(record.key()).value(record.value())).await?;
    ///     }
    ///     transaction.commit().await.map_err(Error::from)?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn begin_with<'p>(
        &'p mut self,
        consumer: &Consumer,
    ) -> impl Future<Output = Result<Transaction<'p>, Error>> + use<'p> {
        let consumer = consumer.handle();
        async move {
            consumer.change(|core, _| core.check_transactional())?;
            Transaction { producer: self, consumer: Some(consumer), offsets: None, stage: Stage::Inactive }
                .open()
                .await
        }
    }

    /// Returns the producer's metrics. See [`Producer::metrics`].
    #[must_use]
    pub fn metrics(&self) -> std::collections::BTreeMap<&'static str, u64> {
        self.0.metrics()
    }

    pub(crate) async fn ready(&self) -> Result<(), Error> {
        self.wait(&self.update(|transactions| transactions.ready.clone())).await
    }

    pub(crate) fn wait<'a>(&'a self, promise: &'a TransactionPromise) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let runtime = &self.0.shared().cluster.runtime;
            let limit_ms = self.0.shared().block_ms_max;
            let result = runtime.timeout_at(runtime.mono().plus_ms(limit_ms), promise.wait()).await.cloned();
            result.unwrap_or_else(|| {
                Err(Error::timed_out("max.block.ms", limit_ms, self.0.update(|sender| sender.last_error())))
            })
        })
    }

    pub(crate) fn update<T>(&self, update: impl FnOnce(&mut TransactionManager) -> T) -> T {
        self.0.update(|sender| {
            sender.close_all();
            sender.needs_poll = true;
            update(&mut sender.transactions)
        })
    }
}

impl From<&TransactionalProducer> for Bootstrap {
    fn from(producer: &TransactionalProducer) -> Self {
        (&producer.0).into()
    }
}

/// An open transaction.
///
/// End it with [`commit`](Self::commit) or [`abort`](Self::abort). Both methods consume the transaction, and
/// dropping it aborts it. It cannot be ended twice, so this does not compile:
///
/// ```compile_fail,E0382
/// # async fn f(transaction: klamm_client::Transaction<'_>) {
/// let _ = transaction.commit().await;
/// let _ = transaction.abort().await;
/// # }
/// ```
#[must_use = "dropping a transaction aborts it"]
#[derive(Debug)]
pub struct Transaction<'p> {
    producer: &'p TransactionalProducer,
    consumer: Option<ConsumerHandle>,
    /// The offsets from [`Transaction::send_offsets`].
    offsets: Option<Offsets>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Open,
    Committing(TransactionPromise),
    Committed,
    Inactive,
}

impl<'p> Transaction<'p> {
    /// Adds a record to the transaction, in the same way as [`Producer::enqueue`].
    ///
    /// You need the returned [`Delivery`] only to learn the record's offset, because [`commit`](Self::commit)
    /// fails if any record has failed.
    ///
    /// # Errors
    ///
    /// Any record that fails causes the whole transaction to fail, with an error of class
    /// [`Class::Abortable`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(transaction: Transaction<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// let delivery = transaction.enqueue(Record::to("debits").key("alice").value("10")).await?;
    /// transaction.commit().await.map_err(Error::from)?;
    /// println!("committed at offset {}", delivery.await?.offset);
    /// # Ok(()) }
    /// ```
    pub async fn enqueue<K: Encode, V: Encode>(&self, record: Record<'_, K, V>) -> Result<Delivery, Error> {
        self.producer.0.enqueue(record).await.map_err(|error| {
            self.producer.update(|transactions| {
                transactions.require_abort(error.clone());
                transactions.blocking_error().cloned().unwrap_or(error)
            })
        })
    }

    /// Sets the exact offsets to commit, instead of the positions of the consumer that was passed to
    /// [`begin_with`](TransactionalProducer::begin_with).
    ///
    /// Each offset is that of the next record to read. Later calls add to earlier ones.
    ///
    /// The offsets are sent by [`commit`](Self::commit). If the transaction is aborted, the consumer rewinds
    /// to the first record that no transaction has committed. In that case, discard the rest of its last poll
    /// and poll again.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn f(mut consumer: Consumer, mut producer: TransactionalProducer) -> Result<(), Error> {
    /// while let Some(records) = consumer.poll().await? {
    ///     for record in &records {
    ///         let mut transaction = producer.begin_with(&consumer).await?;
    ///         transaction.enqueue(Record::to("copies").key(record.key()).value(record.value())).await?;
    ///         let next = (record.topic_partition().clone(), (record.offset() + 1).into());
    ///         transaction.send_offsets([next].into())?;
    ///         transaction.commit().await?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the transaction was begun without a consumer, or if an offset is negative. If a partition is
    /// not assigned to the consumer, `commit` fails and the transaction is aborted.
    pub fn send_offsets(&mut self, offsets: Offsets) -> Result<(), Error> {
        // The consumer must be known from the start, so that an abort before this call can rewind it.
        if self.consumer.is_none() {
            return Err(Error::Invalid(
                "a transaction that commits offsets must be begun with begin_with".to_owned(),
            ));
        }
        if let Some((partition, committed)) = offsets.iter().find(|(_, committed)| committed.offset < 0) {
            return Err(Error::Invalid(format!("{partition}: the offset {} is negative", committed.offset)));
        }
        self.offsets.get_or_insert_default().extend(offsets);
        Ok(())
    }

    /// Sends the remaining records and commits the transaction.
    ///
    /// # Cancel safety
    ///
    /// Cancelling this future has the same effect as dropping a [`PendingCommit`]: the outcome is unknown, and
    /// the producer cannot be used any more.
    ///
    /// # Errors
    ///
    /// Returns a [`CommitError`] if the transaction was aborted, its outcome is not known yet, or the
    /// producer has failed. Use `.map_err(Error::from)?` to propagate any of these.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(transaction: Transaction<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut result = transaction.commit().await;
    /// while let Err(CommitError::PendingCommit(pending)) = result {
    ///     result = pending.retry().await;
    /// }
    /// match result {
    ///     Ok(()) => println!("committed"),
    ///     Err(CommitError::Aborted(cause)) => println!("nothing was committed: {cause}"),
    ///     Err(error) => return Err(Error::from(error).into()),
    /// }
    /// # Ok(()) }
    /// ```
    #[expect(clippy::result_large_err, reason = "the error hands the transaction back")]
    pub async fn commit(mut self) -> Result<(), CommitError<'p>> {
        let offsets = self
            .consumer
            .as_ref()
            .map(|consumer| consumer.change(|core, _| core.transaction_offsets(self.offsets.as_ref())))
            .transpose();
        self.stage = Stage::Committing(self.producer.update(|transactions| {
            let offsets = offsets.unwrap_or_else(|error| {
                transactions.require_abort(error);
                None
            });
            transactions.end(offsets)
        }));
        self.wait_for_commit().await
    }

    /// Aborts the transaction and waits for the coordinator to confirm it.
    ///
    /// # Errors
    ///
    /// Returns a retriable error if `max.block.ms` elapses. The abort then continues in the background, and
    /// the next `begin` waits for it. Returns a fatal error if the producer has been fenced.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(balance: i64, transaction: Transaction<'_>) -> Result<(), Box<dyn std::error::Error>> {
    /// if balance < 0 {
    ///     transaction.abort().await?;
    /// } else {
    ///     transaction.commit().await.map_err(Error::from)?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn abort(mut self) -> Result<(), Error> {
        self.abandon();
        self.producer.ready().await
    }

    /// Opens the transaction. If this fails or is cancelled, `Drop` rewinds the consumer.
    async fn open(mut self) -> Result<Self, Error> {
        self.producer.ready().await?;
        self.producer.update(TransactionManager::begin)?;
        self.stage = Stage::Open;
        Ok(self)
    }

    fn abandon(&mut self) {
        match self.stage {
            Stage::Open => self.producer.update(|transactions| {
                transactions.require_abort(Error::Invalid("the application aborted it".to_owned()));
                transactions.end(None);
            }),
            // The producer must stop. If the commit continued, it could commit offsets after the consumer has
            // already fetched the committed ones.
            Stage::Committing(_) => self.producer.update(|transactions| {
                transactions.fail(Error::Invalid(
                    "a commit was abandoned before its outcome was known; create a new producer with \
                     the same transactional.id to resolve it"
                        .to_owned(),
                ));
            }),
            Stage::Committed | Stage::Inactive => return,
        }
        self.stage = Stage::Inactive;
    }

    #[expect(clippy::result_large_err, reason = "the error hands the transaction back")]
    async fn wait_for_commit(mut self) -> Result<(), CommitError<'p>> {
        let Stage::Committing(promise) = &self.stage else {
            unreachable!("this is only called after a commit has started")
        };
        let result = match self.producer.wait(promise).await {
            Err(cause @ Error::TimedOut { .. }) => {
                return Err(CommitError::PendingCommit(PendingCommit { transaction: self, cause }));
            }
            result => result,
        };
        self.stage = if result.is_ok() { Stage::Committed } else { Stage::Inactive };
        result.map_err(|error| {
            if error.class() == Class::Abortable {
                CommitError::Aborted(error)
            } else {
                CommitError::Fatal(error)
            }
        })
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        self.abandon();
        let has_failed = self.producer.0.update(|sender| sender.transactions.fatal_error.is_some());
        let outcome = match self.stage {
            Stage::Committed => TransactionOutcome::Committed(self.offsets.as_ref()),
            _ if has_failed => TransactionOutcome::Unknown,
            _ => TransactionOutcome::Aborted,
        };
        if let Some(consumer) = &self.consumer {
            consumer.change(|core, _| core.handle_transaction_ended(outcome));
        }
    }
}

/// The error returned when a commit has failed or has not completed yet.
///
/// It borrows the producer. Convert it into an [`Error`] to end the borrow.
#[derive(Debug)]
pub enum CommitError<'p> {
    /// The transaction was aborted, and you can begin a new one. The class of the error's
    /// [root cause](Error::root_cause) tells you whether a retry with the same records can succeed.
    Aborted(Error),
    /// `max.block.ms` elapsed before the outcome was known. The transaction may still be committed.
    PendingCommit(PendingCommit<'p>),
    /// The producer has failed, and you must create a new one. If an earlier response was lost, the
    /// transaction may have been committed.
    Fatal(Error),
}

impl std::fmt::Display for CommitError<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Aborted(error) | Self::Fatal(error) => error.fmt(f),
            Self::PendingCommit(pending) => {
                write!(f, "the outcome of the commit is not known yet: {}", pending.cause)
            }
        }
    }
}

impl std::error::Error for CommitError<'_> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Aborted(cause) | Self::Fatal(cause) | Self::PendingCommit(PendingCommit { cause, .. }) => {
                Some(cause)
            }
        }
    }
}

impl From<CommitError<'_>> for Error {
    fn from(error: CommitError<'_>) -> Self {
        match error {
            CommitError::Aborted(error) | CommitError::Fatal(error) => error,
            CommitError::PendingCommit(pending) => Self::Failed(Box::new(pending.cause)),
        }
    }
}

/// A commit whose outcome is not known yet.
///
/// Call [`retry`](Self::retry) to keep waiting. Dropping this value makes the producer unusable.
pub struct PendingCommit<'p> {
    transaction: Transaction<'p>,
    cause: Error,
}

impl<'p> PendingCommit<'p> {
    /// Waits for the outcome for up to another `max.block.ms`.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Transaction::commit`].
    #[expect(clippy::result_large_err, reason = "the error hands the transaction back")]
    pub async fn retry(self) -> Result<(), CommitError<'p>> {
        self.transaction.wait_for_commit().await
    }
}

impl std::fmt::Debug for PendingCommit<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&self.cause, f)
    }
}
