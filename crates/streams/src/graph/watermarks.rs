//! Finds the times in a graph that a repartition topic can disturb, and what each of them must wait for.
//!
//! Several tasks write to each partition of a repartition topic, and one may be hours ahead of another. A node after
//! such a topic therefore has a *watermark*: a time that trails the highest timestamp until the tasks before the
//! topic have caught up with it. `task::upstream` explains how it advances.

use std::collections::BTreeSet;

use super::node::{Graph, Node, NodeId, Role, TopicId, TopicKind};
use crate::state::StoreId;

/// The header with which `klamm.repartition.time=strict` marks a record that is out of order in its own task. Its
/// value is the highest timestamp that the task has sent, in 8 bytes.
pub(crate) const SENDER_TIME_HEADER: &str = "__klamm.streams.time";

/// The index of a watermark in its application. A watermark waits only for those with lower indexes.
pub(crate) type WatermarkId = usize;

/// The values of `klamm.repartition.time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepartitionTime {
    Wait,
    Strict,
    Immediate,
}

/// The time that a watermark stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatermarkKind {
    /// The time by which an operator closes its windows.
    Operator,
    /// The task's stream time, as it runs a node's schedules by the watermark and expires the rows of its stores.
    StreamTime,
    /// The time up to which a task has written to this repartition topic. Only the tasks after the topic use it.
    Sink(TopicId),
}

/// A place at which records on their way to a watermark's node can be waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    /// The partitions that this source node reads.
    Source(NodeId),
    /// The windows that this watermark keeps open.
    Watermark(WatermarkId),
}

#[derive(Debug)]
pub(crate) struct Watermark {
    pub(crate) node: NodeId,
    pub(crate) kind: WatermarkKind,
    /// The name under which it is committed.
    pub(crate) name: String,
    /// The source nodes of its own task whose records reach the node.
    pub(crate) sources: Vec<NodeId>,
    /// The topics among those that the application writes. Only a sink's watermark can have none, and then never waits.
    pub(crate) inputs: Vec<(TopicId, NodeId)>,
    /// The gates before those topics, in the order in which records pass them.
    pub(crate) gates: Vec<Gate>,
    /// The watermarks before it in its own task.
    pub(crate) earlier: Vec<WatermarkId>,
    /// The nodes before it in its own task that have a record cache.
    pub(crate) caches: Vec<NodeId>,
    /// The stores whose rows must not expire ahead of this stream time.
    pub(crate) stores: Vec<StoreId>,
    /// Whether records reach the node with the timestamps that they have in the topics. A processor can change them.
    pub(crate) keeps_timestamps: bool,
    /// Whether the records come through one series of topics, so that they stay in order if each has one partition.
    pub(crate) has_single_path: bool,
}

/// Returns the watermarks of a graph.
pub(super) fn plan(graph: &Graph) -> Vec<Watermark> {
    let mut wanted = Vec::new();
    let mut feeding = BTreeSet::new();
    let is_global = |id: &NodeId| graph.subtopologies[graph.subtopology_containing(*id) as usize].is_global;
    for id in (0..graph.nodes.len()).rev().filter(|id| !is_global(id)) {
        let node = &graph.nodes[id];
        let uses_stream_time = node.processor_factory.is_some() || !stores_to_keep(graph, id).is_empty();
        let kinds = [
            uses_stream_time.then_some(WatermarkKind::StreamTime),
            (node.time_name.is_some() && !node.only_limits_rate).then_some(WatermarkKind::Operator),
        ];

        if let Some(topic) = repartition_sink(graph, node).filter(|_| feeding.contains(&id)) {
            wanted.push((id, WatermarkKind::Sink(topic)));
        } else if kinds != [None, None] {
            let upstream = upstream_nodes(graph, &ancestors(graph, id));
            wanted
                .extend(kinds.into_iter().flatten().filter(|_| !upstream.is_empty()).map(|kind| (id, kind)));
            feeding.extend(upstream);
        }
    }

    let mut watermarks = Vec::new();
    for (node, kind) in wanted.into_iter().rev() {
        watermarks.push(describe(graph, node, kind, &watermarks));
    }
    watermarks
}

fn describe(graph: &Graph, id: NodeId, kind: WatermarkKind, planned: &[Watermark]) -> Watermark {
    let node = &graph.nodes[id];
    let local = ancestors(graph, id);
    let upstream = upstream_nodes(graph, &local);

    let watermarks_at = |node: &NodeId| {
        let holds_records =
            |other: &Watermark| other.node == *node && !matches!(other.kind, WatermarkKind::Sink(_));
        Vec::from_iter((0..planned.len()).filter(|index| holds_records(&planned[*index])))
    };
    let mut gates = Vec::new();
    for other in &upstream {
        gates.extend(graph.nodes[*other].source().map(|_| Gate::Source(*other)));
        gates.extend(watermarks_at(other).into_iter().map(Gate::Watermark));
    }

    let sinks = upstream.iter().filter(|other| matches!(graph.nodes[**other].role, Role::Sink(_)));
    let has_single_input = |end: &NodeId| {
        let nodes = ancestors(graph, *end);
        let writers = own_inputs(graph, &nodes).into_iter().flat_map(|input| writers(graph, input));
        sources_in(graph, &nodes).len() == 1 && writers.count() <= 1
    };
    let has_single_path = sinks.chain([&id]).all(has_single_input);

    let before = || local.iter().copied().filter(|other| *other != id);
    let is_cached = |other: &NodeId| {
        graph.nodes[*other]
            .own_store
            .is_some_and(|(store, _)| graph.stores[store].is_cached && !node.expiring_stores.contains(&store))
    };

    Watermark {
        node: id,

        kind,
        name: match kind {
            WatermarkKind::Operator => format!("operator/{}", node.time_name.as_deref().unwrap_or_default()),
            WatermarkKind::StreamTime => format!("stream/{}", node.name),
            WatermarkKind::Sink(topic) => format!("sink/{}", graph.topics[topic].name),
        },
        sources: sources_in(graph, &local),
        inputs: own_inputs(graph, &local),
        gates,
        earlier: local.iter().flat_map(watermarks_at).collect(),
        caches: before().filter(is_cached).collect(),
        stores: if kind == WatermarkKind::StreamTime { stores_to_keep(graph, id) } else { Vec::new() },
        keeps_timestamps: before().all(|other| graph.nodes[other].processor_factory.is_none()),
        has_single_path,
    }
}

/// Returns a node and the nodes before it in its task. These include the earlier users of its stores, such as the
/// table that it joins.
fn ancestors(graph: &Graph, id: NodeId) -> BTreeSet<NodeId> {
    let stores = &graph.nodes[id].stores;
    let shares_store = |other: &NodeId| graph.nodes[*other].stores.iter().any(|store| stores.contains(store));

    let mut pending = Vec::from_iter((0..id).filter(shares_store).chain([id]));
    let mut found = BTreeSet::new();
    while let Some(next) = pending.pop() {
        if found.insert(next) {
            pending.extend(&graph.nodes[next].parents);
        }
    }
    found
}

/// Returns the nodes whose records reach `local` through one or more topics.
fn upstream_nodes(graph: &Graph, local: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut pending = own_inputs(graph, local);
    let mut found = BTreeSet::new();
    while let Some(input) = pending.pop() {
        for sink in writers(graph, input) {
            if !found.contains(&sink) {
                let nodes = ancestors(graph, sink);
                pending.extend(own_inputs(graph, &nodes));
                found.extend(nodes);
            }
        }
    }
    found
}

fn sources_in(graph: &Graph, nodes: &BTreeSet<NodeId>) -> Vec<NodeId> {
    nodes.iter().copied().filter(|id| graph.nodes[*id].source().is_some()).collect()
}

/// Returns the topics that `nodes` read and that earlier nodes write, each with its source node.
fn own_inputs(graph: &Graph, nodes: &BTreeSet<NodeId>) -> Vec<(TopicId, NodeId)> {
    let sources = nodes.iter().filter_map(|id| Some((graph.nodes[*id].source()?, *id)));
    let inputs = sources.flat_map(|(source, id)| source.topics.iter().map(move |topic| (*topic, id)));
    inputs.filter(|input| writers(graph, *input).next().is_some()).collect()
}

/// Returns the sinks of a topic that precede its source node. A later one may close a loop, which nothing can wait for.
fn writers(graph: &Graph, (topic, source): (TopicId, NodeId)) -> impl Iterator<Item = NodeId> {
    (0..source)
        .filter(move |id| matches!(graph.nodes[*id].role, Role::Sink(Some(written)) if written == topic))
}

fn repartition_sink(graph: &Graph, node: &Node) -> Option<TopicId> {
    let Role::Sink(topic) = node.role else { return None };
    topic.filter(|topic| matches!(graph.topics[*topic].kind, TopicKind::Repartition(_)))
}

/// Returns the stores of a node whose rows can expire by another time than that of the node's own operator.
fn stores_to_keep(graph: &Graph, id: NodeId) -> Vec<StoreId> {
    let is_kept = |store: &StoreId| {
        let owners = Vec::from_iter(
            (0..graph.nodes.len()).filter(|other| graph.nodes[*other].expiring_stores.contains(store)),
        );
        // The time of a stream join is that of its last node.
        graph.stores[*store].kind.retention_ms().is_some() && !matches!(owners[..], [owner] if owner >= id)
    };
    graph.nodes[id].stores.iter().copied().filter(is_kept).collect()
}
