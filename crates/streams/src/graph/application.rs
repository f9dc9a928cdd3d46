//! A topology under an application id, with the settings that its tasks need.

use std::sync::Arc;

use super::node::{Graph, Subtopology, TopicKind};
use crate::handler::FailurePolicy;
use crate::record::TaskId;
use crate::state::{StoreDefinition, StoreId};

/// The limits that apply to each task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The largest record that the producer accepts, including the header of its batch.
    pub(crate) record_bytes_max: usize,
    pub(crate) is_cache_enabled: bool,
    /// The value of `max.task.idle.ms`, or `None` if a task never waits for an empty input.
    pub(crate) idle_ms_max: Option<u64>,
}

pub(crate) struct Application {
    pub(crate) graph: Arc<Graph>,
    /// The full name of each topic of the graph.
    pub(crate) topics: Vec<Arc<str>>,
    /// The name that each store's changelog topic has, or would have.
    pub(crate) changelogs: Vec<Arc<str>>,
    pub(crate) failures: FailurePolicy,
    pub(crate) limits: Limits,
}

impl Application {
    pub(crate) fn new(graph: Arc<Graph>, id: &str, failures: FailurePolicy, limits: Limits) -> Self {
        let topics = graph.topics.iter().map(|topic| match topic.kind {
            TopicKind::External => topic.name.as_str().into(),
            TopicKind::Repartition(_) => format!("{id}-{}", topic.name).into(),
        });
        let changelogs = graph.stores.iter().map(|store| format!("{id}-{}-changelog", store.name).into());
        Self { topics: topics.collect(), changelogs: changelogs.collect(), graph, failures, limits }
    }

    pub(crate) fn is_repartition_topic(&self, name: &str) -> bool {
        let mut topics = self.topics.iter().zip(&self.graph.topics);
        topics.any(|(full_name, topic)| **full_name == *name && topic.kind != TopicKind::External)
    }

    pub(crate) fn is_internal(&self, name: &str) -> bool {
        self.is_repartition_topic(name) || self.changelogs.iter().any(|changelog| **changelog == *name)
    }

    pub(crate) fn subtopology(&self, task: TaskId) -> &Arc<Subtopology> {
        &self.graph.subtopologies[task.subtopology as usize]
    }

    pub(crate) fn stores_of(
        &self,
        subtopology: &Subtopology,
    ) -> impl Iterator<Item = (StoreId, Arc<StoreDefinition>)> {
        subtopology.stores.iter().map(|id| (*id, self.graph.stores[*id].clone()))
    }
}
