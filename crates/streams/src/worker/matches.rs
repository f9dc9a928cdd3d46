//! Finds the topics that match the sources' patterns, and decides what they mean for the internal topics.
//!
//! A pattern counts as one topic that has as many partitions as its widest match. While it has no match, the internal
//! topics that would get their partition count from it are not created.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_assignment::partitioning;
use klamm_client::Admin;
use klamm_protocol::messages::streams_group_records::Subtopology;

use crate::error::Error;
use crate::graph::{Application, Role, TopicId};

/// For each pattern, the topics that match it, with their partition counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Matches(BTreeMap<TopicId, BTreeMap<Arc<str>, i32>>);

impl Matches {
    /// Lists the cluster's topics, unless the application has no patterns.
    pub(super) async fn find(app: &Application, admin: &Admin) -> Result<Self, Error> {
        let mut matches = Self::default();
        if app.graph.patterns.is_empty() {
            return Ok(matches);
        }

        for topic in admin.list_topics().await?.into_values().filter(|topic| !topic.is_internal) {
            if let Some(pattern) = app.pattern_for(&topic.name)? {
                matches
                    .0
                    .entry(pattern)
                    .or_default()
                    .insert(topic.name.into(), topic.partitions.len() as i32);
            }
        }
        Ok(matches)
    }

    pub(super) fn of(&self, pattern: TopicId) -> impl Iterator<Item = (&Arc<str>, i32)> {
        self.0.get(&pattern).into_iter().flatten().map(|(name, count)| (name, *count))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&Arc<str>, i32)> {
        self.0.keys().flat_map(|pattern| self.of(*pattern))
    }

    pub(super) fn contains(&self, topic: &str) -> bool {
        self.0.values().any(|topics| topics.contains_key(topic))
    }

    /// Fails if equal keys of a pattern's topics would reach the stores of different tasks.
    pub(super) fn check_partitions(&self, app: &Application) -> Result<(), Error> {
        let stateful = app.graph.subtopologies.iter().filter(|subtopology| !subtopology.stores.is_empty());
        for (topic, _) in stateful.flat_map(|subtopology| &subtopology.sources) {
            let mut matches = self.of(*topic);
            if let Some(first) = matches.next()
                && let Some(other) = matches.find(|(_, count)| *count != first.1)
            {
                return Err(Error::PatternPartitions {
                    pattern: app.graph.patterns[topic].text.clone(),
                    counts: [first, other].map(|(name, count)| (name.to_string(), count)).into(),
                });
            }
        }
        Ok(())
    }

    /// Prepares `subtopologies` and the `counts` of the existing topics for computing the partitioning.
    pub(super) fn apply(
        &self,
        app: &Application,
        subtopologies: &mut [Subtopology],
        counts: &mut BTreeMap<String, i32>,
    ) {
        if app.graph.patterns.is_empty() {
            return;
        }

        for subtopology in subtopologies {
            // A repartition topic keeps its partitions, whichever topics come and go before it.
            for topic in
                subtopology.repartition_source_topics.iter_mut().filter(|topic| topic.partitions == 0)
            {
                topic.partitions = counts.get(&*topic.name).copied().unwrap_or(0);
            }

            let changelog_count = partitioning::names(&subtopology.state_changelog_topics)
                .find_map(|name| counts.get(name).copied());
            for (index, name) in subtopology.source_topics.iter().enumerate() {
                let Some(pattern) = app.pattern_named(name) else { continue };
                let widest = self.of(pattern).map(|(_, count)| count).max();
                counts.insert(name.to_string(), widest.or(changelog_count).unwrap_or(0));
                for group in subtopology.copartition_groups.iter_mut().filter(|_| widest.is_none()) {
                    group.source_topics.retain(|joined| *joined as usize != index);
                }
            }
        }
    }

    /// Logs the topics of each pattern whose matches have changed.
    pub(super) fn log_changes(&self, app: &Application, previous: Option<&Self>) {
        let is_output = |name: &Arc<str>| {
            app.graph
                .nodes
                .iter()
                .any(|node| matches!(node.role, Role::Sink(Some(topic)) if app.topics[topic] == *name))
        };
        for (id, pattern) in &app.graph.patterns {
            if previous.is_some_and(|previous| previous.0.get(id) == self.0.get(id)) {
                continue;
            }

            let topics = Vec::from_iter(self.of(*id).map(|(name, _)| name));
            if topics.is_empty() {
                tracing::warn!("no topic matches the pattern {}; waiting for one", pattern.text);
            } else {
                tracing::info!(?topics, "reading the topics that match the pattern {}", pattern.text);
            }
            for topic in topics.into_iter().filter(|name| is_output(name)) {
                tracing::warn!(
                    "the pattern {} matches {topic}, so the application reads its own output",
                    pattern.text
                );
            }
        }
    }
}
