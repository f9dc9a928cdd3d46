//! The interfaces that `klamm-streams` needs in addition to the public API.
//!
//! A stream processor queues records and decides by itself which offsets to commit. It therefore polls without
//! waiting, inspects single partitions, and uses transactions that do not rewind the consumer.
//!
//! This module is not covered by semantic versioning.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use klamm_protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;
use klamm_protocol::offset_times::{EARLIEST, LATEST};

use crate::bootstrap::Bootstrap;
use crate::config::{ConfigValues, Properties, Role};
use crate::consumer::Consumer;
use crate::consumer::task::Shared;
pub use crate::core::consumer::custom_assignor::CustomAssignor;
pub use crate::core::consumer::member::streams::{TaskAssignment, TaskOffsets, TaskSet};
use crate::core::consumer::state::Event;
pub use crate::core::producer::receipt::Refusal;
use crate::core::producer::receipt::{Delivery, Outcome};
use crate::core::producer::transaction::TransactionManager;
use crate::driver::resolve_config_provider;
use crate::driver::runtime::Runtime;
use crate::error::Error;
use crate::parallel::Retry;
use crate::partition::{CommittedOffset, Offsets, TopicPartition};
pub use crate::producer::isolate_refusals;
use crate::producer::{Producer, ProducerBuilder};
#[cfg(feature = "schema-registry")]
pub use crate::schema_registry::transport::{RegistryRequest, RegistryResponse, RegistryTransport};
use crate::transaction::TransactionalProducer;

/// Access to the properties and the runtime of a [`Bootstrap`].
pub trait BootstrapExt {
    /// Returns the properties as they were set.
    fn properties(&self) -> &Properties;
    /// Returns a copy that has `properties` instead of its own.
    fn with_properties(&self, properties: Properties) -> Bootstrap;
    /// Returns the runtime that clients will use.
    fn effective_runtime(&self) -> Arc<dyn Runtime>;
}

impl BootstrapExt for Bootstrap {
    fn properties(&self) -> &Properties {
        &self.properties
    }

    fn with_properties(&self, properties: Properties) -> Bootstrap {
        let mut copy = self.clone();
        copy.properties = properties;
        copy
    }

    fn effective_runtime(&self) -> Arc<dyn Runtime> {
        self.clone().into_runtime_and_tokens().0
    }
}

/// Returns the properties for which `rename` returns a key, under that key. They keep their origins.
pub fn select_properties(properties: &Properties, rename: &dyn Fn(&str) -> Option<&str>) -> Properties {
    properties.select(rename)
}

/// Validates each property by itself, and returns the unknown keys that came from files, each with a warning.
///
/// `other_keys` are the keys that the caller reads. They are suggested for a misspelled key.
///
/// # Errors
///
/// Fails if a value is invalid, or if a key that was set in code is unknown.
pub fn check_properties(
    properties: &Properties,
    other_keys: &[&'static str],
) -> Result<BTreeMap<String, Error>, Error> {
    let check = |role| ConfigValues::check_among(properties, role, &resolve_config_provider, other_keys);
    check(Role::Producer)?;
    Ok(check(Role::Consumer)?.unknown)
}

/// Returns the value of a property, trimmed and with its `${…}` references resolved.
///
/// # Errors
///
/// Fails if a reference cannot be resolved.
pub fn resolve_property(properties: &Properties, key: &str) -> Result<Option<String>, Error> {
    properties.resolved(key, &resolve_config_provider)
}

/// Returns an [`Error::Config`] that names the file and line in which `key` was set.
#[must_use]
pub fn property_error(properties: &Properties, key: &str, problem: String) -> Error {
    properties.error(key, problem)
}

/// Returns the pause before the next attempt, or `None` if `retry` allows no more.
#[must_use]
pub fn pause_after(retry: &Retry, failure_count: u32) -> Option<Duration> {
    retry.pause_after(failure_count)
}

/// How far a consumer has read in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The next offset to read. It is past any transaction markers that were read.
    pub position: i64,
    /// The leader epoch of the record before `position`, if it is known.
    pub leader_epoch: Option<i32>,
    /// The end of the partition as of the last fetch, or `None` before the first fetch.
    pub end: Option<i64>,
}

/// A consumer that is polled without waiting. It dereferences to [`Consumer`].
#[derive(Debug)]
pub struct StreamsConsumer(Consumer);

impl StreamsConsumer {
    /// Connects a consumer. With an `assignor`, it joins a classic group each time [`join`](Self::join) is
    /// called. `static_member_leaves` makes it leave the group on close even if it has a `group.instance.id`.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`ConsumerBuilder::connect`](crate::ConsumerBuilder::connect).
    pub async fn connect(
        bootstrap: Bootstrap,
        assignor: Option<Arc<dyn CustomAssignor>>,
        static_member_leaves: bool,
    ) -> Result<Self, Error> {
        let connecting = Consumer::builder(bootstrap).connect_with(Box::new(move |settings| {
            settings.custom_assignor = assignor;
            settings.static_member_leaves = static_member_leaves;
        }));
        connecting.await.map(Self)
    }

    /// Connects a consumer that joins a streams group, with the topology, process ID, endpoint and tags of `identity`.
    ///
    /// Each change of its [`task_assignment`](Self::task_assignment) causes an `Assigned` event.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`connect`](Self::connect).
    pub async fn connect_to_streams_group(
        bootstrap: Bootstrap,
        identity: StreamsGroupHeartbeatRequest,
    ) -> Result<Self, Error> {
        let connecting = Consumer::builder(bootstrap).connect_with(Box::new(move |settings| {
            settings.is_classic = false;
            settings.streams_identity = Some(Box::new(identity));
        }));
        connecting.await.map(Self)
    }

    /// Returns what the coordinator of a streams group has last told this member.
    #[must_use]
    pub fn task_assignment(&self) -> TaskAssignment {
        self.0.0.with_core(|core| core.task_assignment())
    }

    /// Lets the coordinator reassign the tasks that are not in `assignment`. It does nothing if that is outdated.
    pub fn release_tasks(&self, assignment: &TaskAssignment) {
        self.change(|core, _| core.release_tasks(assignment));
    }

    /// Sets the offsets that the following heartbeats report to the coordinator of a streams group.
    pub fn set_task_offsets(&self, offsets: TaskOffsets) {
        self.change(|core, _| core.set_task_offsets(offsets));
    }

    /// Returns when a fetch last confirmed the end of a partition, on the runtime's monotonic clock.
    #[must_use]
    pub fn fetched_at_ms(&self, partition: &TopicPartition) -> Option<u64> {
        self.0.0.with_core(|core| Some(core.positions().cursors.get(partition)?.fetched_at?.0))
    }

    /// Returns whether an open transaction was holding back records of a partition at the last fetch.
    #[must_use]
    pub fn has_open_transaction(&self, partition: &TopicPartition) -> bool {
        self.0.0.with_core(|core| {
            core.positions().cursors.get(partition).is_some_and(|cursor| cursor.has_open_transaction)
        })
    }

    /// Returns the next event, or `None` if there is none at the moment.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Consumer::next`].
    pub fn try_next(&mut self) -> Result<Option<Event>, Error> {
        self.0.try_next()
    }

    /// Waits until there may be an event, or the [`Progress`] of a partition may have changed.
    pub async fn changed(&self) {
        self.0.0.poll_signal.raised().await;
    }

    /// Returns whether a rebalance has begun and is waiting for [`join`](Self::join). Offsets can still be
    /// committed.
    #[must_use]
    pub fn is_waiting_to_join(&self) -> bool {
        self.0.0.with_core(|core| core.is_waiting_to_join())
    }

    /// Joins the group with `user_data`. Only transactions can commit until the next `Assigned` or `Revoking` event.
    pub fn join(&self, user_data: Bytes) {
        self.change(|core, _| core.join(user_data));
    }

    /// Returns the current session, which lasts until the consumer next loses its partitions.
    #[must_use]
    pub fn session(&self) -> Session {
        Session { consumer: self.0.0.clone(), loss_count: self.0.0.with_core(|core| core.loss_count()) }
    }

    /// Restarts `max.poll.interval.ms`, for a caller that makes progress but cannot handle events yet.
    pub fn keep_alive(&self) {
        self.0.0.with_core(|core| core.handle_poll_ended(self.0.0.cluster.runtime.mono()));
    }

    /// Starts another rebalance.
    pub fn request_rejoin(&self) {
        self.change(|core, _| core.request_rejoin());
    }

    /// Ends a [`join`](Self::join) after its `Assigned` event, and returns the user data of the assignment.
    #[must_use]
    pub fn accept_assignment(&self) -> Bytes {
        self.0.0.with_core(|core| core.accept_assignment())
    }

    /// Returns the progress in a partition, or `None` if it is not assigned or its position is not known yet.
    #[must_use]
    pub fn progress(&self, partition: &TopicPartition) -> Option<Progress> {
        self.0.0.with_core(|core| {
            let cursor = core.positions().cursors.get(partition)?;
            let next = cursor.next?;
            let leader_epoch = Some(next.epoch).filter(|epoch| *epoch >= 0);
            Some(Progress { position: next.offset, leader_epoch, end: cursor.log_end })
        })
    }

    /// Returns the committed offset from which a partition's position was looked up. The lookup waits for open
    /// transactions, so the offset is stable.
    #[must_use]
    pub fn committed(&self, partition: &TopicPartition) -> Option<CommittedOffset> {
        self.0.0.with_core(|core| core.positions().cursors.get(partition)?.committed.clone())
    }

    /// Discards a partition's position and looks up its committed offset again. The new position is at least
    /// `lower_bound`.
    ///
    /// # Errors
    ///
    /// Fails if the partition is not assigned to this consumer.
    pub fn reload_position(&self, partition: &TopicPartition, lower_bound: Option<i64>) -> Result<(), Error> {
        self.change(|core, _| core.reload_position(partition, lower_bound))
    }

    /// Overrides `auto.offset.reset` for one partition, with `latest` or `earliest`.
    ///
    /// # Errors
    ///
    /// Fails if the partition is not assigned to this consumer.
    pub fn set_reset(&self, partition: &TopicPartition, is_latest: bool) -> Result<(), Error> {
        self.change(|core, _| {
            core.positions().cursor(partition)?.reset_time = Some(if is_latest { LATEST } else { EARLIEST });
            Ok(())
        })
    }

    /// Leaves the group and closes the consumer.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Consumer::close`].
    pub async fn close(&self) -> Result<(), Error> {
        self.0.finish().await
    }
}

impl std::ops::Deref for StreamsConsumer {
    type Target = Consumer;

    fn deref(&self) -> &Consumer {
        &self.0
    }
}

impl std::ops::DerefMut for StreamsConsumer {
    fn deref_mut(&mut self) -> &mut Consumer {
        &mut self.0
    }
}

/// The period in which a member may assume that its partitions are its own.
#[derive(Clone)]
pub struct Session {
    consumer: Arc<Shared>,
    loss_count: u64,
}

impl Session {
    /// Checks the session by the clock, without waiting for the consumer's background task.
    ///
    /// # Errors
    ///
    /// Fails if the session has ended.
    pub fn check(&self) -> Result<(), Error> {
        self.consumer
            .with_core(|core| core.check_session(self.consumer.cluster.runtime.mono(), self.loss_count))
    }

    /// Sets the session timeout of a streams group, which its heartbeats do not report.
    pub fn set_group_timeout_ms(&self, timeout_ms: u64) {
        self.consumer.with_core(|core| core.set_group_session_ms(timeout_ms));
    }

    /// Makes a producer fail instead of sending or retrying a batch once the member has lost its partitions.
    pub fn guard(self, producer: ProducerBuilder) -> ProducerBuilder {
        producer.guard(Box::new(move || self.check()))
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").finish_non_exhaustive()
    }
}

/// Returns the record of a delivery if a broker has refused it. [`Delivery::is_settled`] must have returned true.
#[must_use]
pub fn refusal_of(delivery: &Delivery) -> Option<(&TopicPartition, &Refusal)> {
    match delivery.receipt.outcome.get()? {
        Outcome::Refused(refusal) => Some((&delivery.receipt.partition, refusal)),
        _ => None,
    }
}

/// Stops a producer at once, without sending what it has buffered.
pub fn discard(producer: &Producer) {
    producer.update(|sender| sender.shut_down());
}

/// The transactions of a producer, controlled by separate calls.
///
/// Unlike with [`Transaction`](crate::Transaction), a record that the producer refuses before it enters a batch
/// leaves the transaction open, and an abort does not rewind the consumer.
#[derive(Debug)]
pub struct Transactions(TransactionalProducer);

impl Transactions {
    /// Takes control of `producer`, which must not have an open transaction.
    #[must_use]
    pub fn new(producer: TransactionalProducer) -> Self {
        Self(producer)
    }

    /// Returns the producer. Use it only while a transaction is open.
    #[must_use]
    pub fn producer(&self) -> Producer {
        self.0.0.clone()
    }

    /// Begins a transaction, after the previous one has ended.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`TransactionalProducer::begin`].
    pub async fn begin(&self) -> Result<(), Error> {
        self.0.ready().await?;
        self.0.update(TransactionManager::begin)
    }

    /// Commits the open transaction together with `offsets`, under the current generation of `consumer`.
    ///
    /// # Errors
    ///
    /// After an error, the transaction may have been committed or aborted. Call [`discard`](Self::discard).
    pub async fn commit(&self, consumer: &StreamsConsumer, offsets: &Offsets) -> Result<(), Error> {
        let request = consumer.0.0.with_core(|core| {
            core.check_member()?;
            core.check_generation()?;
            core.transaction_commit_request(offsets)
        })?;
        self.0.wait(&self.0.update(|transactions| transactions.end(Some(request)))).await
    }

    /// Aborts the open transaction, if there is one.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Transaction::abort`](crate::Transaction::abort).
    pub async fn abort(&self) -> Result<(), Error> {
        self.0.update(|transactions| {
            transactions.require_abort(Error::Closed);
            transactions.end(None);
        });
        self.0.ready().await
    }

    /// Stops the producer at once. The next producer with the same transactional ID ends its open transaction.
    pub fn discard(&self) {
        self.0.update(|transactions| transactions.fail(Error::Closed));
    }
}
