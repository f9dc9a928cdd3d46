//! A finished topology, and its description in the format of Java's `Topology#describe`.

use std::fmt::{self, Write};
use std::sync::Arc;

use klamm_assignment::java_order::sort_as_hash_table;
use klamm_util::sort::SharedSort;

use crate::graph::{Graph, NodeId, Role, Subtopology};

/// A graph of operators that is ready to run. [`StreamsBuilder::build`](crate::StreamsBuilder::build) creates it.
///
/// Run it with [`Streams`](crate::Streams), or test it with [`TestDriver`](crate::testing::TestDriver). Cloning is
/// cheap.
#[derive(Clone)]
pub struct Topology(pub(crate) Arc<Graph>);

impl Topology {
    /// Returns the nodes of each subtopology, with their topics and stores.
    ///
    /// The text is the same as Java's for the same topology. Compare the two when you port an application: if the
    /// names of the stores and topics are equal, either version can continue from the other's state.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = "Topologies:\n ".to_owned();
        for (id, subtopology) in self.0.subtopologies.iter().enumerate() {
            let note = if subtopology.is_global { " for global store (will not generate tasks)" } else { "" };
            _ = writeln!(text, "  Sub-topology: {id}{note}");
            let order = DisplayOrder::new(&self.0, subtopology);
            let mut nodes = subtopology.nodes.clone();
            nodes.shared_sort_by(|one, other| order.compare(*one, *other));
            for node in nodes {
                self.describe_node(&mut text, node, &order);
            }
            if !subtopology.is_global {
                text.push('\n');
            }
        }
        text
    }

    fn describe_node(&self, text: &mut String, id: NodeId, order: &DisplayOrder<'_>) {
        let graph = &*self.0;
        let node = &graph.nodes[id];
        let name = &node.name;
        let successors = order.names(&order.successors[id]);
        let predecessors = order.names(&order.predecessors[id]);

        _ = match &node.role {
            Role::Source(source) if source.is_pattern => {
                let pattern = &graph.patterns[&source.topics[0]].text;
                writeln!(text, "    Source: {name} (topics: {pattern})\n      --> {successors}")
            }
            Role::Source(source) => {
                let topics = as_java_set(source.topics.iter().map(|topic| &*graph.topics[*topic].name));
                writeln!(text, "    Source: {name} (topics: [{topics}])\n      --> {successors}")
            }
            Role::Processor => {
                let stores = as_java_set(node.stores.iter().map(|store| &*graph.stores[*store].name));
                writeln!(
                    text,
                    "    Processor: {name} (stores: [{stores}])\n      --> {successors}\n      <-- {predecessors}"
                )
            }
            Role::Sink(Some(topic)) => {
                writeln!(
                    text,
                    "    Sink: {name} (topic: {})\n      <-- {predecessors}",
                    graph.topics[*topic].name
                )
            }
            Role::Sink(None) => {
                writeln!(text, "    Sink: {name} (extractor class: closure)\n      <-- {predecessors}")
            }
        };
    }
}

impl fmt::Debug for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe())
    }
}

fn as_java_set<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<&str> = names.collect();
    sort_as_hash_table(&mut names, |name| name);
    names.join(", ")
}

/// The order in which Java lists nodes: by the number of paths that start at a node, and then by name.
///
/// Java inserts each node's neighbours into a sorted set while it is still counting those paths, so their order
/// depends on when they were inserted. This type inserts them at the same moments. The result can differ from
/// Java's only for a node with more than two neighbours on one side, where the shape of Java's tree matters.
struct DisplayOrder<'a> {
    graph: &'a Graph,
    sizes: Vec<u64>,
    predecessors: Vec<Vec<NodeId>>,
    successors: Vec<Vec<NodeId>>,
}

impl<'a> DisplayOrder<'a> {
    fn new(graph: &'a Graph, subtopology: &Subtopology) -> Self {
        let count = graph.nodes.len();
        let mut order = Self {
            graph,
            sizes: vec![1; count],
            predecessors: vec![Vec::new(); count],
            successors: vec![Vec::new(); count],
        };
        let mut nodes: Vec<_> = subtopology.nodes.iter().map(|id| (*id, &graph.nodes[*id])).collect();
        sort_as_hash_table(&mut nodes, |(_, node)| &node.name);
        for (id, node) in nodes {
            for &parent in &node.parents {
                order.predecessors[id] = order.with_inserted(&order.predecessors[id], parent);
                order.successors[parent] = order.with_inserted(&order.successors[parent], id);
                order.add_size(parent, order.sizes[id]);
            }
        }
        order
    }

    fn compare(&self, one: NodeId, other: NodeId) -> std::cmp::Ordering {
        let name = |id: NodeId| &self.graph.nodes[id].name;
        self.sizes[other].cmp(&self.sizes[one]).then_with(|| name(one).cmp(name(other)))
    }

    fn with_inserted(&self, nodes: &[NodeId], new: NodeId) -> Vec<NodeId> {
        let mut nodes = nodes.to_vec();
        if !nodes.contains(&new) {
            nodes.insert(nodes.partition_point(|node| self.compare(*node, new).is_lt()), new);
        }
        nodes
    }

    /// Adds `size` to a node, and to each of its ancestors once for every path that is known so far.
    fn add_size(&mut self, node: NodeId, size: u64) {
        let mut added = vec![0_u64; node + 1];
        added[node] = size;
        for id in (0..=node).rev() {
            self.sizes[id] = self.sizes[id].saturating_add(added[id]);
            for &parent in &self.predecessors[id] {
                added[parent] = added[parent].saturating_add(added[id]);
            }
        }
    }

    fn names(&self, nodes: &[NodeId]) -> String {
        if nodes.is_empty() {
            return "none".to_owned();
        }
        nodes.iter().map(|id| &*self.graph.nodes[*id].name).collect::<Vec<_>>().join(", ")
    }
}
