//! Keeps the times of a task's operators in its commit metadata, so that a restart changes no result.
//!
//! An aggregate that emits on close keeps its closing time under its store's name, as in Java. Java forgets the
//! highest timestamp that an operator has seen, which reopens closed windows. Here it is a further entry, whose name
//! is a hash of the store's name in order to save space.

use std::collections::BTreeMap;

use klamm_client::CommittedOffset;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::TopologyError;
use crate::formats::commit_metadata::CommitMetadata;
use crate::graph::{Graph, NodeId, NodeTimes, Subtopology};
use crate::state::TaskState;

type Field = fn(&mut NodeTimes) -> &mut i64;

pub(super) fn collect(
    graph: &Graph,
    subtopology: &Subtopology,
    times: &[NodeTimes],
) -> BTreeMap<String, i64> {
    let mut entries = BTreeMap::new();
    for (name, node, field) in fields(graph, subtopology) {
        let time = *field(&mut { times[node] });
        if time >= 0 {
            entries.insert(name, time);
        }
    }
    entries
}

/// Raises `times` to the entries of one partition's metadata.
pub(super) fn restore(
    graph: &Graph,
    subtopology: &Subtopology,
    entries: &BTreeMap<String, i64>,
    times: &mut [NodeTimes],
) {
    for (name, node, field) in fields(graph, subtopology) {
        let time = field(&mut times[node]);
        *time = entries.get(&name).map_or(*time, |entry| *entry.max(time));
    }
}

/// Tells the stores whose windows expire the committed times of their operators.
pub(crate) fn limit_expiry(
    graph: &Graph,
    subtopology: &Subtopology,
    committed: impl Iterator<Item = CommittedOffset>,
    state: &mut TaskState,
) {
    let mut times = vec![NodeTimes::NONE; graph.nodes.len()];
    for metadata in committed.filter_map(|committed| CommitMetadata::decode(&committed.metadata)) {
        restore(graph, subtopology, &metadata.entries, &mut times);
    }
    let mut limits = BTreeMap::new();
    for &node in &subtopology.nodes {
        for store in &graph.nodes[node].expiring_stores {
            let limit = limits.entry(*store).or_insert(-1);
            *limit = times[node].observed.max(*limit);
        }
    }
    for (store, limit) in limits {
        state.store_mut(store).time_max = limit;
    }
}

/// Fails if a subtopology has so many entries that a broker would refuse its commits.
pub(crate) fn check_entries(graph: &Graph, subtopology: &Subtopology) -> Result<(), TopologyError> {
    let fields = fields(graph, subtopology);
    match fields.last() {
        Some((_, node, _)) if !CommitMetadata::fits(fields.iter().map(|(name, ..)| &**name)) => {
            Err(TopologyError::InvalidOperator {
                node: graph.nodes[*node].name.clone(),
                problem:
                    "its subtopology has more windowed aggregates, joins and suppressions than its commit metadata \
                          can describe; split it with `repartition`"
                        .to_owned(),
            })
        }
        _ => Ok(()),
    }
}

fn fields(graph: &Graph, subtopology: &Subtopology) -> Vec<(String, NodeId, Field)> {
    let mut fields: Vec<(String, NodeId, Field)> = Vec::new();
    for &id in &subtopology.nodes {
        let node = &graph.nodes[id];
        let Some(name) = &node.time_name else { continue };
        // A store's name cannot contain a colon, so these names are never those of stores.
        let hashed = |name: &str| format!("t:{:012x}", xxh3_64(name.as_bytes()) >> 16);
        fields.push((hashed(name), id, |times| &mut times.observed));
        if node.keeps_counter {
            fields.push((hashed(&format!("{name}/counter")), id, |times| &mut times.counter));
        }
        if node.emits_on_close {
            fields.push((name.clone(), id, |times| &mut times.emitted_until));
        }
    }
    fields
}
