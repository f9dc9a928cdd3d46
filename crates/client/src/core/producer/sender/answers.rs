//! Applies a produce response, or the failure of a request, to each of its batches.

use std::collections::BTreeMap;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::produce::{PartitionProduceResponse, ProduceResponse};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::MonoMs;

use super::{Place, Sender, Ticket};
use crate::core::metadata::Address;
use crate::core::producer::queue::Numbering;
use crate::core::producer::receipt::{BatchReport, Outcome};
use crate::core::producer::transaction::CONCURRENT_RETRY_MS;
use crate::error::{DeliveryError, Error};
use crate::record::RecordMetadata;

impl Sender {
    pub(crate) fn handle_dialed(&mut self, node: i32, failure: Option<Error>) {
        if let Some(error) = failure.as_ref().filter(|error| !error.is_retriable()) {
            for place in self.active.clone() {
                if self.queue(place).leader.is_some_and(|leader| leader.node == node) {
                    self.fail_waiting(place, error);
                }
            }
        }
        let broker = self.brokers.entry(node).or_default();
        broker.is_dialed = false;
        broker.failure = failure;
    }

    /// Handles the result of a produce request. With `acks=0`, the result is an empty response once the
    /// request has been written.
    pub(crate) fn handle_answer(
        &mut self,
        now: MonoMs,
        ticket: Ticket,
        answer: Result<ProduceResponse, Error>,
    ) {
        self.brokers.entry(ticket.node).or_default().in_flight -= 1;
        let mut answers = BTreeMap::new();
        for answer in answer.iter() {
            self.hints
                .brokers
                .extend(answer.node_endpoints.iter().map(|it| (it.node_id, Address::new(&it.host, it.port))));
            for topic in &answer.responses {
                answers.extend(
                    topic.partition_responses.iter().map(|it| ((it.index, topic.topic_id, &*topic.name), it)),
                );
            }
        }
        let unasked = PartitionProduceResponse { base_offset: -1, ..Default::default() };
        for (place, id, receipt) in &ticket.batches {
            let queue = self.queue(*place);
            let at = &receipt.partition;
            queue.in_flight -= 1;
            let Some(index) = queue.index_of(receipt) else { continue };
            queue.batches[index].is_in_flight = false;
            let own = answers
                .get(&(at.partition, *id, ""))
                .or_else(|| answers.get(&(at.partition, Uuid::ZERO, &*at.topic)));
            match (&answer, own) {
                (_, Some(own)) => self.handle_partition(now, *place, index, own),
                (Ok(_), None) if self.settings.acks == 0 => {
                    self.handle_partition(now, *place, index, &unasked)
                }
                _ => {
                    let error = answer.as_ref().err().cloned().unwrap_or_else(|| Error::left_out(at));
                    self.queue(*place).batches[index].may_be_written |=
                        !matches!(error, Error::Unsupported { .. });
                    self.hints.is_stale = true;
                    self.retry(now, *place, index, error.is_retriable(), error);
                }
            }
        }
    }

    fn handle_partition(
        &mut self,
        now: MonoMs,
        place: Place,
        index: usize,
        answer: &PartitionProduceResponse,
    ) {
        let queue = &mut self.topics[place.0].queues[place.1];
        let code = Code::of(answer.error_code);
        if let Code::None | Code::DuplicateSequenceNumber = code {
            queue.handle_acknowledged(now);
            let offset = if code == Code::None { answer.base_offset } else { -1 };
            let log_append_time_ms = Some(answer.log_append_time_ms).filter(|ms| *ms >= 0);
            return self.settle(
                place,
                index,
                Outcome::Written(RecordMetadata { partition: place.1 as i32, offset, log_append_time_ms }),
            );
        }
        let refused = |words: Option<&str>| Error::refused(answer.error_code, &queue.partition, words);
        let error = refused(answer.error_message.as_deref());
        let batch = &mut queue.batches[index];
        // These errors can occur after the append. That includes `NOT_LEADER_OR_FOLLOWER`, which a leader
        // also returns if it loses leadership while it waits for its followers.
        batch.may_be_written |= matches!(
            code,
            Code::RequestTimedOut
                | Code::NotEnoughReplicasAfterAppend
                | Code::NotLeaderOrFollower
                | Code::KafkaStorageError
                | Code::UnknownServerError
        );
        match code {
            Code::MessageTooLarge if batch.record_count() > 1 => {
                batch.is_retried = true;
                self.split(place, index);
            }
            Code::MessageTooLarge => {
                let error = refused(Some(&format!(
                    "the batch of {} bytes exceeds the topic's max.message.bytes",
                    batch.size_bytes()
                )));
                self.fail(place, index, error, BTreeMap::new());
            }
            Code::OutOfOrderSequenceNumber | Code::UnknownProducerId if batch.sequence.is_some() => {
                // A batch that is not the first only has to wait for its predecessor. The first batch needs a
                // new epoch, which is not possible within a transaction.
                let can_go_on = index > 0 || self.settings.transactional_id.is_none();
                queue.numbering =
                    queue.numbering.max(if index == 0 { Numbering::Void } else { Numbering::Whole });
                self.retry(now, place, index, can_go_on, error);
            }
            _ if !answer.record_errors.is_empty() => {
                let own = answer
                    .record_errors
                    .iter()
                    .map(|it| (it.batch_index, refused(it.batch_index_error_message.as_deref())));
                let words = answer.record_errors[0].batch_index_error_message.as_deref().unwrap_or_default();
                let by_record = own.collect_ordered();
                let others =
                    refused(Some(&format!("another record in the same batch was rejected: {words}")));
                self.fail(place, index, others, by_record);
            }
            Code::ConcurrentTransactions => {
                self.retry(now, place, index, true, error);
                self.queue(place).backoff.until = now.plus_ms(CONCURRENT_RETRY_MS);
            }
            _ => {
                self.hints.moved(
                    &self.view,
                    &queue.partition,
                    answer.current_leader.leader_id,
                    answer.current_leader.leader_epoch,
                );
                self.retry(now, place, index, error.is_retriable(), error);
            }
        }
    }

    fn retry(&mut self, now: MonoMs, place: Place, index: usize, has_hope: bool, error: Error) {
        let queue = &mut self.topics[place.0].queues[place.1];
        let batch = &mut queue.batches[index];
        if !has_hope || batch.failures >= self.settings.retries {
            return self.fail(place, index, error, BTreeMap::new());
        }
        batch.failures += 1;
        batch.is_retried = true;
        tracing::debug!(partition = %queue.partition, retry = batch.failures, %error, "retrying a batch");
        self.counts.retries += batch.record_count() as u64;
        // Later batches fail as a consequence of the first, so they do not extend the backoff or replace its
        // error.
        if queue.backoff.until <= now || queue.last_error.is_none() {
            if queue.last_error.is_none() {
                tracing::info!(partition = %queue.partition, %error, "a produce request failed and will be retried");
            }
            queue.backoff.fail(now);
            queue.last_error = Some(error);
        }
    }

    /// Fails every batch of a queue that is not in flight, and returns whether there were any.
    pub(super) fn fail_waiting(&mut self, place: Place, error: &Error) -> bool {
        let before = self.queue(place).batches.len();
        while let Some(index) = self.queue(place).batches.iter().position(|batch| !batch.is_in_flight) {
            self.fail(place, index, error.clone(), BTreeMap::new());
        }
        self.queue(place).batches.len() < before
    }

    /// Fails all remaining records because the producer is closing.
    pub(crate) fn give_up(&mut self) {
        while let Some(place) = self.active.first().copied() {
            self.fail(place, 0, Error::Closed, BTreeMap::new());
        }
        self.transactions.fail(Error::Closed);
        self.fail_all_waiting(&Error::Failed(Box::new(Error::Closed)));
    }

    pub(super) fn fail(&mut self, place: Place, index: usize, cause: Error, by_record: BTreeMap<i32, Error>) {
        let queue = &mut self.topics[place.0].queues[place.1];
        let batch = &queue.batches[index];
        if batch.sequence.is_some() {
            queue.numbering = queue.numbering.max(Numbering::Doubtful);
            if self.settings.transactional_id.is_some() {
                self.transactions.need_renewal();
            }
        }
        self.transactions.lose(cause.clone());
        let may_be_written = batch.may_be_written || batch.is_in_flight;
        self.settle(place, index, Outcome::Failed(DeliveryError { cause, may_be_written }, by_record));
    }

    fn settle(&mut self, place: Place, index: usize, outcome: Outcome) {
        let batch =
            self.queue(place).batches.remove(index).expect("the index refers to a batch in the queue");
        if self.queue(place).batches.is_empty() {
            self.active.remove(&place);
        }
        let report = BatchReport { record_count: batch.record_count() as usize, receipt: batch.receipt };
        report.receipt.outcome.keep(outcome);
        if report.result().is_err() {
            self.counts.errors += report.record_count as u64;
            self.untold.push(report.clone());
        }
        self.reports.push(report);
    }
}
