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
    /// The task's stream time, as it runs a node's punctuations and expires the rows of its stores.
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
    pub(crate) subtopology: u32,
    pub(crate) kind: WatermarkKind,
    /// The name under which it is committed.
    pub(crate) name: String,
    /// The source nodes of its own task whose records reach the node.
    pub(crate) sources: Vec<NodeId>,
    /// The repartition topics among those sources. Only a sink's watermark can have none, and then never waits.
    pub(crate) inputs: Vec<(TopicId, NodeId)>,
    /// The gates before those topics, in the order in which records pass them.
    pub(crate) gates: Vec<Gate>,
    /// The watermarks before it in its own task.
    pub(crate) earlier: Vec<WatermarkId>,
    /// The nodes before it in its own task that have a record cache.
    pub(crate) caches: Vec<NodeId>,
    /// The stores whose rows expire by this time, unless it is an operator's.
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
    for id in (0..graph.nodes.len()).rev() {
        let node = &graph.nodes[id];
        let uses_stream_time =
            node.processor_factory.is_some() || !self_expiring_stores(graph, node).is_empty();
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

    let sinks = upstream.iter().filter(|other| repartition_sink(graph, &graph.nodes[**other]).is_some());
    let has_single_path = sinks.chain([&id]).all(|end| sources_in(graph, &ancestors(graph, *end)).len() == 1);
    let before = || local.iter().copied().filter(|other| *other != id);
    let is_cached = |other: &NodeId| {
        graph.nodes[*other].own_store.is_some_and(|(store, _)| graph.stores[store].is_cached)
    };

    Watermark {
        node: id,
        subtopology: graph.subtopology_containing(id),
        kind,
        name: match kind {
            WatermarkKind::Operator => format!("operator/{}", node.time_name.as_deref().unwrap_or_default()),
            WatermarkKind::StreamTime => format!("stream/{}", node.name),
            WatermarkKind::Sink(topic) => format!("sink/{}", graph.topics[topic].name),
        },
        sources: sources_in(graph, &local),
        inputs: repartition_sources(graph, &local),
        gates,
        earlier: local.iter().flat_map(watermarks_at).collect(),
        caches: before().filter(is_cached).collect(),
        stores: if kind == WatermarkKind::StreamTime {
            self_expiring_stores(graph, node)
        } else {
            Vec::new()
        },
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

/// Returns the nodes whose records reach `local` through one or more repartition topics.
fn upstream_nodes(graph: &Graph, local: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut pending = repartition_sources(graph, local);
    let mut found = BTreeSet::new();
    while let Some((topic, source)) = pending.pop() {
        for sink in (0..source).filter(|sink| repartition_sink(graph, &graph.nodes[*sink]) == Some(topic)) {
            if !found.contains(&sink) {
                let nodes = ancestors(graph, sink);
                pending.extend(repartition_sources(graph, &nodes));
                found.extend(nodes);
            }
        }
    }
    found
}

fn sources_in(graph: &Graph, nodes: &BTreeSet<NodeId>) -> Vec<NodeId> {
    nodes.iter().copied().filter(|id| graph.nodes[*id].source().is_some()).collect()
}

fn repartition_sources(graph: &Graph, nodes: &BTreeSet<NodeId>) -> Vec<(TopicId, NodeId)> {
    let topics = nodes.iter().filter_map(|id| Some((*graph.nodes[*id].source()?.topics.first()?, *id)));
    topics.filter(|(topic, _)| is_repartition(graph, *topic)).collect()
}

fn repartition_sink(graph: &Graph, node: &Node) -> Option<TopicId> {
    let Role::Sink(topic) = node.role else { return None };
    topic.filter(|topic| is_repartition(graph, *topic))
}

fn is_repartition(graph: &Graph, topic: TopicId) -> bool {
    matches!(graph.topics[topic].kind, TopicKind::Repartition(_))
}

/// Returns the stores of a node whose rows expire, but not by the time of any operator.
fn self_expiring_stores(graph: &Graph, node: &Node) -> Vec<StoreId> {
    let expires_itself = |store: &StoreId| {
        graph.stores[*store].kind.retention_ms().is_some()
            && !graph.nodes.iter().any(|other| other.expiring_stores.contains(store))
    };
    node.stores.iter().copied().filter(expires_itself).collect()
}
