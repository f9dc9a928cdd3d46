//! Gives a test driver's tasks the topics that match their sources' patterns. A topic exists from its first record on.

use std::sync::Arc;

use klamm_client::TopicPartition;
use klamm_client::streams::Progress;

use super::driver::TestDriver;
use crate::error::Error;
use crate::graph::{NodeId, Subtopology};
use crate::task::InputStart;

impl TestDriver {
    /// Returns the topics that a subtopology reads at present, each with its source node.
    pub(super) fn source_topics(&self, subtopology: &Subtopology) -> Vec<(Arc<str>, NodeId)> {
        let mut topics = Vec::new();
        for &(topic, source) in &subtopology.sources {
            if self.app.graph.patterns.contains_key(&topic) {
                let matches =
                    self.topics.names().filter(|name| self.app.pattern_for(name) == Ok(Some(topic)));
                topics.extend(matches.map(|name| (name.into(), source)));
            } else {
                topics.push((self.app.topics[topic].clone(), source));
            }
        }
        topics
    }

    /// Adds the partitions of the matching topics that no task reads yet.
    pub(super) fn add_new_matches(&mut self) -> Result<(), Error> {
        if self.app.graph.patterns.is_empty() {
            return Ok(());
        }
        self.topics.names().try_for_each(|name| self.app.pattern_for(name).map(drop))?;

        for (number, subtopology) in &self.subtopologies {
            for (topic, source) in self.source_topics(subtopology) {
                let tasks = self
                    .tasks
                    .iter_mut()
                    .filter(|task| !task.is_global() && task.id().subtopology == *number);
                for task in tasks.take(self.topics.partition_count(&topic) as usize) {
                    let partition = TopicPartition { topic: topic.clone(), partition: task.id().partition };
                    if self.fetched.contains_key(&partition) {
                        continue;
                    }

                    self.fetched.insert(partition.clone(), 0);
                    let progress = Progress { position: 0, leader_epoch: None, end: None };
                    task.add_input(InputStart { partition, source, progress, committed: None });
                }
            }
        }
        Ok(())
    }
}
