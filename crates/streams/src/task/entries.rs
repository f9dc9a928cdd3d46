//! Keeps the times of a task's operators in its commit metadata, so that a restart changes no result.
//!
//! An aggregate that emits on close keeps its closing time under its store's name, as in Java. Java forgets the
//! highest timestamp that an operator has seen, which reopens closed windows. Here it is a further entry, whose name
//! is a hash of the store's name in order to save space.
//!
//! Each watermark has two more entries, as far as they fit. Java commits entries that it does not know unchanged, so
//! these count only together with the offset that they were written for.
//!
//! The remaining space holds the sizes of the aggregates' windows, because a store's rows do not show them.

use std::collections::BTreeMap;

use klamm_client::CommittedOffset;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::TopologyError;
use crate::formats::commit_metadata::CommitMetadata;
use crate::graph::{Application, Graph, NodeId, NodeTimes, Subtopology, Watermark, WatermarkId};
use crate::state::TaskState;

/// The entry with the offset that the entries of the watermarks were committed with.
const STAMP: &str = "t:offset";

/// What a task commits about one of its watermarks.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommittedTimes {
    pub(super) released: i64,
    /// The time that it would have if it did not wait.
    pub(super) highest: i64,
}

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
        times[node].highest = times[node].highest.max(times[node].observed);
    }
}

/// Adds the entries of as many watermarks as fit. They must then be [stamped](stamp).
pub(super) fn add_watermarks<'a>(
    entries: &mut BTreeMap<String, i64>,
    watermarks: impl Iterator<Item = (&'a Watermark, CommittedTimes)>,
) {
    for (watermark, times) in watermarks {
        let [released, highest] = names_of(watermark);
        if CommitMetadata::fits(entries.keys().map(String::as_str).chain([&*released, &*highest, STAMP])) {
            entries.extend([(released, times.released), (highest, times.highest), (STAMP.to_owned(), -1)]);
        }
    }
}

/// Adds the sizes of as many aggregates' windows as fit.
pub(super) fn add_window_sizes(
    graph: &Graph,
    subtopology: &Subtopology,
    entries: &mut BTreeMap<String, i64>,
) {
    for (_, entry, size_ms) in window_sizes(graph, subtopology) {
        if CommitMetadata::fits(entries.keys().map(String::as_str).chain([&*entry])) {
            entries.insert(entry, size_ms);
        }
    }
}

/// Fails if an aggregate's windows had another size when `entries` were committed, because its store still holds those.
pub(super) fn check_window_sizes(
    graph: &Graph,
    subtopology: &Subtopology,
    entries: &BTreeMap<String, i64>,
) -> Result<(), TopologyError> {
    for (store, entry, size_ms) in window_sizes(graph, subtopology) {
        if let Some(old_ms) = entries.get(&entry).filter(|old_ms| **old_ms != size_ms) {
            return Err(TopologyError::InvalidOperator {
                node: store.to_string(),
                problem: format!(
                    "its windows have changed from {old_ms} ms to {size_ms} ms, which would give wrong results; give \
                     the store a new name, or reset the application"
                ),
            });
        }
    }
    Ok(())
}

/// Ties the entries of the watermarks, if there are any, to the offset that they are committed with.
pub(super) fn stamp(entries: &mut BTreeMap<String, i64>, offset: i64) {
    if let Some(stamp) = entries.get_mut(STAMP) {
        *stamp = offset;
    }
}

/// Returns the times of those of `watermarks` that were committed with an offset.
pub(super) fn committed_times(
    watermarks: &[Watermark],
    committed: &CommittedOffset,
) -> Vec<(WatermarkId, CommittedTimes)> {
    let entries = CommitMetadata::decode(&committed.metadata).map(|metadata| metadata.entries);
    let Some(entries) = entries.filter(|entries| entries.get(STAMP) == Some(&committed.offset)) else {
        return Vec::new();
    };

    let times = watermarks.iter().enumerate().filter_map(|(id, watermark)| {
        let [released, highest] =
            names_of(watermark).map(|name| entries.get(&name).map(|time| *time.max(&-1)));
        Some((id, CommittedTimes { released: released?, highest: highest? }))
    });
    times.collect()
}

/// Tells the stores whose windows expire the committed times of their operators and watermarks.
pub(crate) fn limit_expiry(
    app: &Application,
    subtopology: &Subtopology,
    committed: impl Iterator<Item = CommittedOffset>,
    state: &mut TaskState,
) {
    let graph = &*app.graph;
    let mut times = vec![NodeTimes::NONE; graph.nodes.len()];
    let mut stream_time = -1;
    let mut watermarks = BTreeMap::new();
    for committed in committed {
        let Some(metadata) = CommitMetadata::decode(&committed.metadata) else { continue };
        restore(graph, subtopology, &metadata.entries, &mut times);
        stream_time = metadata.partition_time.max(stream_time);
        watermarks.extend(committed_times(&app.watermarks, &committed));
    }

    let mut limits = BTreeMap::new();
    for &node in &subtopology.nodes {
        for store in &graph.nodes[node].expiring_stores {
            let limit = limits.entry(*store).or_insert(-1);
            *limit = times[node].observed.max(*limit);
        }
    }
    for (store, limit) in std::mem::take(&mut limits) {
        state.store_mut(store).time_max = limit;
    }

    for (id, watermark) in app.watermarks.iter().enumerate() {
        let released = watermarks.get(&id).map_or(stream_time, |times| times.released);
        for store in watermark.stores.iter().filter(|store| subtopology.stores.contains(store)) {
            let limit = limits.entry(*store).or_insert(released);
            *limit = released.min(*limit);
        }
    }

    for (store, limit) in limits {
        state.store_mut(store).watermark = limit;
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

/// Returns the name, the entry's name and the window size of each aggregate that has one.
fn window_sizes<'a>(
    graph: &'a Graph,
    subtopology: &'a Subtopology,
) -> impl Iterator<Item = (&'a str, String, i64)> {
    subtopology.nodes.iter().filter_map(|&id| {
        let node = &graph.nodes[id];
        let size_ms = node.window_size_ms?;
        let store = &*graph.stores[node.own_store?.0].name;
        Some((store, hashed(&format!("{store}/size")), size_ms))
    })
}

fn names_of(watermark: &Watermark) -> [String; 2] {
    ["released", "highest"].map(|time| hashed(&format!("{}/{time}", watermark.name)))
}

/// Returns the name of an entry that Java does not have. A store's name cannot contain a colon, so it is never one.
fn hashed(name: &str) -> String {
    format!("t:{:012x}", xxh3_64(name.as_bytes()) >> 16)
}
