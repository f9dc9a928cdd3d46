//! The per-topic metrics: the size of a topic's logs on this broker, and its traffic.
//!
//! The hot paths only add to counters in each partition. A scrape moves their values into the totals here.
//!
//! **Invariant:** a topic's series disappear with the topic.

use std::collections::BTreeMap;

use klamm_protocol::ids::TopicId;
use klamm_storage::partition::counters::Traffic;
use klamm_storage::partition::registry::TopicIndex;

use super::exposition::Exposition;

/// The traffic of each topic that has had a replica on this broker.
#[derive(Debug, Default)]
pub(crate) struct TopicTotals(BTreeMap<TopicId, Traffic>);

impl TopicTotals {
    pub(crate) fn render(&mut self, out: &mut Exposition, topics: &TopicIndex) {
        self.0.retain(|id, _| topics.by_id(*id).is_some());
        out.family("log_size_bytes", "gauge", "Bytes of a topic's segments on this broker");
        for topic in topics.topics() {
            let mut size_bytes = 0;
            for partition in topic.partitions.load().iter().flatten() {
                size_bytes += partition.view.size_bytes();
                *self.0.entry(topic.id).or_default() += partition.counters.take();
            }
            out.sample("", &[("topic", &topic.name)], size_bytes);
        }
        let mut by_topic = |name, help, value: fn(&Traffic) -> u64| {
            out.family(name, "counter", help);
            for topic in topics.topics() {
                if let Some(traffic) = self.0.get(&topic.id) {
                    out.sample("_total", &[("topic", &topic.name)], value(traffic));
                }
            }
        };
        by_topic("topic_produced_records", "Records appended as the leader", |it| it.produced_records);
        by_topic("topic_produced_bytes", "Bytes of batches appended as the leader", |it| it.produced_bytes);
        by_topic("topic_fetched_records", "Estimated records sent to consumers", |it| it.fetched_records);
        by_topic("topic_fetched_bytes", "Bytes of batches sent to consumers", |it| it.fetched_bytes);
        by_topic("topic_evicted_bytes", "Bytes of batches deleted by the disk cap", |it| it.evicted_bytes);
    }
}
