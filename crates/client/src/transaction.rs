//! Transactions. Each step takes the one before by value or by borrow, so what must not be done next does not compile.

use crate::bootstrap::Bootstrap;
use crate::consumer::{Consumer, ConsumerHandle};
use crate::core::consumer::state::Ending;
use crate::core::producer::receipt::Delivery;
use crate::core::producer::transaction::{Transactions, Verdict};
use crate::driver::runtime::BoxFuture;
use crate::encoding::Encode;
use crate::error::{Class, Error};
use crate::partition::Offsets;
use crate::producer::{Producer, ProducerBuilder};
use crate::record::Record;

/// Writes records that readers with `isolation.level=read_committed` see all or not at all; one transaction at a time.
///
/// ```compile_fail,E0499
/// # async fn f(mut producer: klamm_client::TransactionalProducer) {
/// let (first, second) = (producer.begin().await, producer.begin().await);
/// # }
/// ```
#[derive(Debug)]
pub struct TransactionalProducer(Producer);

impl ProducerBuilder {
    /// As [`TransactionalProducer::connect`].
    ///
    /// # Errors
    /// As there.
    pub async fn connect_transactional(self, transactional_id: &str) -> Result<TransactionalProducer, Error> {
        let this = TransactionalProducer(self.set("transactional.id", transactional_id).start(true).await?);
        this.ready().await?;
        Ok(this)
    }
}

impl TransactionalProducer {
    /// Takes the id over: whoever had it is fenced, and an open transaction of theirs is ended.
    ///
    /// # Errors
    /// Those of [`Producer::connect`]; the coordinator refuses, or has not answered within `max.block.ms`.
    pub async fn connect(to: impl Into<Bootstrap>, transactional_id: &str) -> Result<Self, Error> {
        Producer::builder(to).connect_transactional(transactional_id).await
    }

    /// Begins one. Waits for the abort of one that was dropped.
    ///
    /// # Errors
    /// Retriable after `max.block.ms`; fatal when the producer is fenced.
    pub async fn begin(&mut self) -> Result<Transaction<'_>, Error> {
        Transaction { producer: self, consumer: None, offsets: None, stage: Stage::Over }.open().await
    }

    /// Begins one that also holds how far `consumer` has read: a commit commits the offsets of all records that it has
    /// handed out, and after any other end it gives them again. So each record takes effect exactly once. To commit only part of a
    /// poll, name the offsets with [`Transaction::send_offsets`].
    ///
    /// The consumer may be polled for more while the transaction is open; while it is being committed it hands out nothing. It
    /// outlasts the producer: after a fatal error it asks its group where to go on. Give it `isolation.level=read_committed`,
    /// or it copies what others have aborted.
    ///
    /// # Errors
    /// Those of [`begin`](Self::begin), which take the consumer back, as cancelling does: drop its records, and poll. The consumer has no
    /// `group.id`, or has not `enable.auto.commit=false`.
    pub fn begin_with<'p>(
        &'p mut self,
        consumer: &Consumer,
    ) -> impl Future<Output = Result<Transaction<'p>, Error>> + use<'p> {
        let consumer = consumer.handle();
        async move {
            consumer.change(|core, _| core.check_transactional())?;
            Transaction { producer: self, consumer: Some(consumer), offsets: None, stage: Stage::Over }
                .open()
                .await
        }
    }

    /// As [`Producer::metrics`].
    #[must_use]
    pub fn metrics(&self) -> std::collections::BTreeMap<&'static str, u64> {
        self.0.metrics()
    }

    async fn ready(&self) -> Result<(), Error> {
        self.wait(&self.change(|transactions| transactions.ready.clone())).await
    }

    fn wait<'a>(&'a self, verdict: &'a Verdict) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let (runtime, limit_ms) = (&self.0.shared().cluster.runtime, self.0.shared().block_ms_max);
            let given = runtime.until(runtime.mono().plus_ms(limit_ms), verdict.wait()).await.cloned();
            given.unwrap_or_else(|| {
                Err(Error::timed_out("max.block.ms", limit_ms, self.0.change(|sender| sender.last_error())))
            })
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut Transactions) -> T) -> T {
        self.0.change(|sender| {
            sender.close_all();
            sender.needs_poll = true;
            change(&mut sender.transactions)
        })
    }
}

impl From<&TransactionalProducer> for Bootstrap {
    fn from(producer: &TransactionalProducer) -> Self {
        (&producer.0).into()
    }
}

/// An open transaction. Dropping it aborts it.
///
/// ```compile_fail,E0382
/// # async fn f(transaction: klamm_client::Transaction<'_>) {
/// let _ = transaction.commit().await;
/// let _ = transaction.abort().await;
/// # }
/// ```
#[must_use = "a transaction that is dropped is aborted"]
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
    Committing(Verdict),
    Committed,
    Over,
}

impl<'p> Transaction<'p> {
    /// As [`Producer::enqueue`]. The delivery only tells the offset: [`commit`](Self::commit) has the verdict on every record.
    ///
    /// # Errors
    /// Any record that fails loses the transaction: [`Class::Abortable`].
    pub async fn enqueue<K: Encode, V: Encode>(&self, record: Record<'_, K, V>) -> Result<Delivery, Error> {
        self.producer.0.enqueue(record).await.map_err(|error| {
            self.producer.change(|transactions| {
                transactions.lose(error.clone());
                transactions.obstacle().cloned().unwrap_or(error)
            })
        })
    }

    /// Makes the transaction commit exactly these offsets, instead of the positions of the consumer that was
    /// passed to [`begin_with`](TransactionalProducer::begin_with). Each offset is that of the next record to
    /// read. Later calls add to earlier ones.
    ///
    /// The offsets are sent with [`commit`](Self::commit). If the transaction is aborted, the consumer goes back to the first
    /// record that no transaction has committed: drop the rest of its last poll, and poll again.
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn f(mut consumer: Consumer, mut producer: TransactionalProducer) -> Result<(), Error> {
    /// while let Some(records) = consumer.poll().await? {
    ///     for record in &records {
    ///         let mut transaction = producer.begin_with(&consumer).await?;
    ///         transaction.enqueue(Record::to("copies").value(record.value())).await?;
    ///         let next = (record.topic_partition().clone(), (record.offset() + 1).into());
    ///         transaction.send_offsets([next].into())?;
    ///         transaction.commit().await?;
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The transaction was begun without a consumer, or an offset is negative. If a partition is not assigned to the
    /// consumer, `commit` fails and the transaction is aborted.
    pub fn send_offsets(&mut self, offsets: Offsets) -> Result<(), Error> {
        // Without a consumer from the start, an abort before this call could not take it back.
        if self.consumer.is_none() {
            return Err(Error::Invalid(
                "a transaction that commits offsets must be begun with begin_with".to_owned(),
            ));
        }
        if let Some((at, it)) = offsets.iter().find(|(_, it)| it.offset < 0) {
            return Err(Error::Invalid(format!("{at}: the offset {} is negative", it.offset)));
        }
        self.offsets.get_or_insert_default().extend(offsets);
        Ok(())
    }

    /// Sends what is left, and commits. To cancel this is to drop an [`Undecided`].
    ///
    /// # Errors
    /// It was aborted, it is not decided yet, or the producer is done. `.map_err(Error::from)?` passes any of them on.
    pub async fn commit(mut self) -> Result<(), CommitError<'p>> {
        let offsets = self
            .consumer
            .as_ref()
            .map(|consumer| consumer.change(|core, _| core.transaction_offsets(self.offsets.as_ref())))
            .transpose();
        self.stage = Stage::Committing(self.producer.change(|transactions| {
            let offsets = offsets.unwrap_or_else(|error| {
                transactions.lose(error);
                None
            });
            transactions.end(offsets)
        }));
        self.verdict().await
    }

    /// Aborts, and waits until the coordinator has it.
    ///
    /// # Errors
    /// Retriable after `max.block.ms`: the abort goes on, and `begin` waits for it. Fatal when the producer is fenced.
    pub async fn abort(mut self) -> Result<(), Error> {
        self.give_up();
        self.producer.ready().await
    }

    /// If this fails or is cancelled, the drop takes the consumer back.
    async fn open(mut self) -> Result<Self, Error> {
        self.producer.ready().await?;
        self.producer.change(Transactions::begin)?;
        self.stage = Stage::Open;
        Ok(self)
    }

    fn give_up(&mut self) {
        match self.stage {
            Stage::Open => self.producer.change(|transactions| {
                transactions.lose(Error::Invalid("it was aborted".to_owned()));
                transactions.end(None);
            }),
            // If it went on, it could commit offsets after the consumer has looked them up.
            Stage::Committing(_) => self.producer.change(|transactions| {
                transactions.fail(Error::Invalid(
                    "a commit was left undecided; a new producer with this id decides it".to_owned(),
                ));
            }),
            Stage::Committed | Stage::Over => return,
        }
        self.stage = Stage::Over;
    }

    async fn verdict(mut self) -> Result<(), CommitError<'p>> {
        let Stage::Committing(verdict) = &self.stage else { unreachable!("asked after a commit") };
        let result = match self.producer.wait(verdict).await {
            Err(cause @ Error::TimedOut { .. }) => {
                return Err(CommitError::Undecided(Undecided { transaction: self, cause }));
            }
            result => result,
        };
        self.stage = if result.is_ok() { Stage::Committed } else { Stage::Over };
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
        self.give_up();
        let has_failed = self.producer.0.change(|sender| sender.transactions.failed.is_some());
        let ending = match self.stage {
            Stage::Committed => Ending::Committed(self.offsets.as_ref()),
            _ if has_failed => Ending::Unknown,
            _ => Ending::Aborted,
        };
        self.consumer
            .iter()
            .for_each(|consumer| consumer.change(|core, _| core.handle_transaction_ended(ending)));
    }
}

/// A commit that did not succeed, or not yet. It borrows the producer; as an [`Error`] it does not.
#[derive(Debug)]
pub enum CommitError<'p> {
    /// It was aborted instead; begin the next. The class of its [`root`](Error::root) says whether the same records can succeed.
    Aborted(Error),
    /// `max.block.ms` has passed, which decides nothing.
    Undecided(Undecided<'p>),
    /// Make a new producer. If an answer was lost before, the transaction may be committed.
    Fatal(Error),
}

impl std::fmt::Display for CommitError<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Aborted(error) | Self::Fatal(error) => error.fmt(f),
            Self::Undecided(undecided) => write!(f, "the commit is undecided: {}", undecided.cause),
        }
    }
}

impl std::error::Error for CommitError<'_> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Aborted(cause) | Self::Fatal(cause) | Self::Undecided(Undecided { cause, .. }) => {
                Some(cause)
            }
        }
    }
}

impl From<CommitError<'_>> for Error {
    fn from(error: CommitError<'_>) -> Self {
        match error {
            CommitError::Aborted(error) | CommitError::Fatal(error) => error,
            CommitError::Undecided(undecided) => Self::Failed(Box::new(undecided.cause)),
        }
    }
}

/// A commit that can only be waited for again. Dropping it ends the producer.
pub struct Undecided<'p> {
    transaction: Transaction<'p>,
    cause: Error,
}

impl<'p> Undecided<'p> {
    /// Waits for another `max.block.ms`.
    ///
    /// # Errors
    /// As [`Transaction::commit`].
    pub async fn retry(self) -> Result<(), CommitError<'p>> {
        self.transaction.verdict().await
    }
}

impl std::fmt::Debug for Undecided<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&self.cause, f)
    }
}
