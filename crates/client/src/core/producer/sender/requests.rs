//! Decides when to send a produce request to each broker, and which batches it carries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use klamm_protocol::wire::Records;

use super::{Place, Sender};
use crate::core::producer::receipt::Receipt;
use crate::core::producer::transaction;
use crate::core::timing::Timer;
use crate::error::Error;
use crate::partition::text;

#[derive(Debug)]
pub(crate) enum Action {
    /// Connects to this broker. The result is reported to `handle_connected`.
    Dial(i32),
    /// Sends a produce request in at most the given version. Requests must be sent in the order of their
    /// actions.
    Produce(Ticket, ProduceRequest, i16),
    Transaction(transaction::Request),
}

/// The broker and the batches of a produce request that is in flight.
#[derive(Debug)]
pub(crate) struct Ticket {
    pub(crate) node: i32,
    pub(super) batches: Vec<(Place, Uuid, Arc<Receipt>)>,
}

impl Sender {
    /// Returns the actions that are due. The I/O layer must poll again after it has compressed the batches in
    /// `to_compress`.
    pub(crate) fn poll(&mut self, timer: &mut Timer, is_connected: impl Fn(i32) -> bool) -> Vec<Action> {
        self.admit_waiting(timer);
        let mut by_broker = BTreeMap::<i32, Vec<Place>>::new();
        for place in self.active.iter().copied().collect::<Vec<_>>() {
            if let Some(node) = self.tend(timer, place) {
                by_broker.entry(node).or_default().push(place);
            }
        }
        let mut actions = Vec::new();
        for (node, places) in by_broker {
            let broker = self.brokers.entry(node).or_default();
            if is_connected(node) {
                actions.extend(std::iter::from_fn(|| self.request(timer, node, &places)));
            } else if !std::mem::replace(&mut broker.is_dialed, true) {
                actions.push(Action::Dial(node));
            }
        }
        let is_drained = self.active.is_empty() && self.brokers.values().all(|broker| broker.in_flight == 0);
        actions.extend(self.transactions.poll(timer, is_drained).map(Action::Transaction));
        self.polls_at = timer.next;
        self.needs_poll = false;
        actions
    }

    /// Fails the batches of a queue that have expired or can never be sent. Returns the leader if the
    /// remaining batches may be sent to it.
    fn tend(&mut self, timer: &mut Timer, place: Place) -> Option<i32> {
        let timeout_ms = self.settings.delivery_timeout_ms;
        while self
            .queue(place)
            .batches
            .front()
            .is_some_and(|first| timer.is_due(first.created_at.plus_ms(timeout_ms)))
        {
            let error = Error::timed_out("delivery.timeout.ms", timeout_ms, Some(self.why_late(place)));
            self.fail(place, 0, error, BTreeMap::new());
            // In a transaction, this failure also fails the batches of queues that were already visited, so
            // poll again.
            timer.wake_at(timer.now);
        }
        let queue = &mut self.topics[place.0].queues[place.1];
        queue.batches.front()?;
        self.hints.is_stale |= queue.leader.is_none();
        let missing =
            self.view.missing.get(&queue.partition.topic).filter(|(_, final_at)| timer.is_due(*final_at));
        if let Some(error) = self.transactions.obstacle().or(missing.map(|missing| &missing.0)).cloned() {
            if self.fail_waiting(place, &error) {
                timer.wake_at(timer.now);
            }
            return None;
        }
        if !self.transactions.admits(&queue.partition) {
            return None;
        }
        if !queue.renumber(self.transactions.identity) {
            self.transactions.need_renewal();
        }
        Some(queue.leader?.node)
    }

    /// Returns the error that is delaying a transaction.
    pub(crate) fn last_error(&self) -> Option<Error> {
        self.active
            .first()
            .map(|place| self.why_late(*place))
            .or_else(|| self.transactions.last_error.clone())
    }

    fn why_late(&self, place: Place) -> Error {
        let queue = &self.topics[place.0].queues[place.1];
        let Some(leader) = queue.leader else { return self.view.obstacle(&queue.partition) };
        let of_broker = self.brokers.get(&leader.node).and_then(|broker| broker.failure.as_ref());
        let known =
            of_broker.or(queue.last_error.as_ref()).or(self.transactions.last_error.as_ref()).cloned();
        known.unwrap_or_else(|| Error::Network {
            address: self.view.brokers[&leader.node].to_string(),
            reason: "the broker has not responded yet".to_owned(),
        })
    }

    /// Builds the next request for a broker, if one is due. It carries at most one batch for each partition.
    fn request(&mut self, timer: &mut Timer, node: i32, places: &[Place]) -> Option<Action> {
        let in_flight = self.brokers[&node].in_flight;
        let resume_at = self.brokers[&node].resume_at;
        if in_flight >= self.settings.in_flight_max {
            return None;
        }
        let mut turns: Vec<_> =
            places.iter().filter_map(|place| Some((*place, self.queue(*place).next(timer)?))).collect();
        let batch = |(place, index): &(Place, usize)| &self.topics[place.0].queues[place.1].batches[*index];
        let can_hurry = self.settings.can_hurry && in_flight == 0;
        let linger_ms = self.settings.linger_ms;
        // When one batch's linger ends, close the broker's other batches too, so that they share one request.
        let mut open = turns.iter().map(batch).filter(|batch| batch.is_open());
        if open.any(|batch| {
            can_hurry && batch.receipt.is_hurried.load(Relaxed)
                || timer.is_due(batch.created_at.plus_ms(linger_ms))
        }) {
            for (place, index) in &turns {
                if self.queue(*place).batches[*index].is_open() {
                    self.close(*place);
                }
            }
        }
        turns.retain(|(place, index)| self.queue(*place).batches[*index].is_closed());
        turns.first()?;
        let first = turns.partition_point(|(place, _)| *place < resume_at);
        turns.rotate_left(first);
        let mut size_bytes = 0;
        let most_bytes = self.settings.request_bytes_max;
        let count = turns
            .iter()
            .take_while(|(place, index)| {
                size_bytes += self.queue(*place).batches[*index].size_bytes();
                size_bytes <= most_bytes
            })
            .count()
            .max(1);
        let broker = self.brokers.entry(node).or_default();
        broker.in_flight = in_flight + 1;
        broker.resume_at = turns[count % turns.len()].0;
        turns.truncate(count);
        turns.sort_unstable();
        Some(self.send(node, &turns))
    }

    fn send(&mut self, node: i32, turns: &[(Place, usize)]) -> Action {
        let mut batches = Vec::with_capacity(turns.len());
        let mut topic_data = Vec::new();
        let transactional_id = self.settings.transactional_id.clone();
        for of_topic in turns.chunk_by(|(one, _), (other, _)| one.0 == other.0) {
            let topic = &mut self.topics[of_topic[0].0.0];
            let topic_id = self.view.id_of(&topic.name);
            let partitions = of_topic.iter().map(|(place, index)| {
                let queue = &mut topic.queues[place.1];
                let bytes = queue.send(*index, transactional_id.is_some());
                let batch = &queue.batches[*index];
                batches.push((*place, topic_id, batch.receipt.clone()));
                self.counts.records += batch.record_count() as u64;
                self.counts.bytes += bytes.len() as u64;
                PartitionProduceData {
                    index: queue.partition.partition,
                    records: Some(Records::Inline(bytes)),
                }
            });
            topic_data.push(TopicProduceData {
                partition_data: partitions.collect(),
                name: text(&topic.name),
                topic_id,
            });
        }
        self.counts.requests += 1;
        // From version 12 on, a request implicitly adds its partitions to the transaction, which requires
        // transaction protocol v2.
        let version_max = if transactional_id.is_some() && !self.transactions.is_v2 { 11 } else { i16::MAX };
        let request = ProduceRequest {
            transactional_id,
            acks: self.settings.acks,
            timeout_ms: self.settings.request_timeout_ms,
            topic_data,
        };
        Action::Produce(Ticket { node, batches }, request, version_max)
    }
}
