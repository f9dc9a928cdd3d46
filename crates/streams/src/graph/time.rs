//! Advances the time of an operator, and reports the records that are late for it.

use super::context::NodeContext;
use super::node::NodeId;
use super::output::{OutputRecord, Route};
use super::watermarks::{RepartitionTime, SENDER_TIME_HEADER};
use crate::data::BoxError;
use crate::late::LateRecord;
use crate::record::Record;
use crate::state::StoreId;

/// How a record was late.
#[derive(Clone, Copy)]
pub(crate) struct Lateness {
    pub(crate) store: StoreId,
    /// The time that the operator had reached.
    pub(crate) time: i64,
    pub(crate) is_partial: bool,
}

impl NodeContext<'_> {
    /// Notes that `timestamp` has reached a node, and returns the node's time. That follows at once unless it is held.
    pub(crate) fn observe(&mut self, node: NodeId, timestamp: i64) -> i64 {
        let times = &mut self.task.times[node];
        times.lowest = if times.highest < 0 { timestamp } else { times.lowest.min(timestamp) };
        times.highest = times.highest.max(timestamp);
        if !times.is_held {
            self.advance_time(node, timestamp);
        }
        self.task.times[node].observed
    }

    /// Raises the time of a node.
    pub(crate) fn advance_time(&mut self, node: NodeId, time: i64) {
        let times = &mut self.task.times[node];
        times.observed = times.observed.max(time);
        for id in &self.app.graph.nodes[node].expiring_stores {
            let store = self.task.state.store_mut(*id);
            store.time_max = store.time_max.max(times.observed);
        }
    }

    /// Notes that the current node, which is a sink, has sent its record.
    pub(super) fn note_sent(&mut self) {
        let timestamp = self.timestamp;
        let times = self.times();
        times.highest = times.highest.max(timestamp);
        times.lowest_uncommitted =
            Some(times.lowest_uncommitted.map_or(timestamp, |lowest| lowest.min(timestamp)));
    }

    /// With `klamm.repartition.time=strict`, returns the time of the task that has sent the current record through a
    /// repartition topic, if the record was behind that time.
    pub(crate) fn sender_time(&self) -> Option<i64> {
        if self.app.limits.repartition_time != RepartitionTime::Strict {
            return None;
        }
        let source = self.source.filter(|source| source.timestamp == self.timestamp)?;
        let time = i64::from_be_bytes(source.headers.get(SENDER_TIME_HEADER)?.try_into().ok()?);
        self.app.is_repartition_topic(&self.origin.as_ref()?.partition.topic).then_some(time)
    }

    /// Returns the time that the current record must carry through the repartition topic of the current node, if any.
    pub(crate) fn time_to_send(&self) -> Option<i64> {
        if self.app.limits.repartition_time != RepartitionTime::Strict {
            return None;
        }
        let watermark = self.app.watermarks.iter().find(|watermark| watermark.node == self.node_id)?;
        let time = if watermark.inputs.is_empty() {
            self.task.times[self.node_id].highest
        } else {
            self.sender_time()?
        };
        (time > self.timestamp).then_some(time)
    }

    /// Counts a late record, and returns whether the application wants to [receive](Self::pass_on_late) it.
    pub(crate) fn count_late(&mut self) -> bool {
        self.task.late_count += 1;
        self.app.late.listener.is_some() || self.app.late.topic.is_some()
    }

    /// Passes a late record to the application. It was encoded for the topic `encoded_for`.
    pub(crate) fn pass_on_late(
        &mut self,
        lateness: Lateness,
        encoded_for: &str,
        record: Record<Option<&[u8]>, Option<&[u8]>>,
    ) -> Result<(), BoxError> {
        let app = self.app;
        let origin = self.origin.clone();
        let late = LateRecord {
            record,
            store: &app.graph.stores[lateness.store].name,
            task: self.task.id,
            origin: origin.as_ref(),
            time: lateness.time,
            is_partial: lateness.is_partial,
            contexts: (app.services.keys(encoded_for, None), app.services.values(encoded_for, None)),
        };

        if let Some(listener) = &app.late.listener {
            listener(&late);
        }

        let Some(topic) = &app.late.topic else { return Ok(()) };
        let Record { key, value, .. } = late.record;
        // With its own timestamp, the record could be deleted by the topic's retention at once.
        self.send(OutputRecord {
            topic,
            route: Route::Key,
            timestamp: None,
            key,
            value,
            headers: &late.topic_headers(),
        })
    }
}
