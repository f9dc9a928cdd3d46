//! The nodes of a topology, and the stores and topics that they use.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::context::{NodeContext, ProcessorInstance};
use crate::data::{BoxError, Payload};
use crate::error::TopologyError;
use crate::record::{Change, Record, SourceRecord};
use crate::state::{StoreDefinition, StoreId};

/// The index of a node in its graph. A node's parents have lower indexes.
pub(crate) type NodeId = usize;
/// The index of a topic in its graph.
pub(crate) type TopicId = usize;

/// Processes one record, which is an `Option<Record<K, V>>` that it may take.
pub(crate) type Operator =
    Box<dyn Fn(&mut dyn Any, &mut NodeContext<'_>) -> Result<(), BoxError> + Send + Sync>;

/// Decodes an update of a table's store, and forwards it.
pub(crate) type Emitter = fn(Record<&[u8], Change<&[u8]>>, &mut NodeContext<'_>) -> Result<(), BoxError>;

/// Returns the timestamp of a record, or `None` to drop it. It also receives the topic and the partition time.
pub(crate) type TimestampExtractor =
    Box<dyn Fn(&SourceRecord, &str, Option<i64>) -> Result<Option<i64>, BoxError> + Send + Sync>;

pub(crate) type BranchCondition = Box<dyn Fn(&dyn Any) -> bool + Send + Sync>;
type ProcessorFactory = Box<dyn Fn() -> Box<dyn ProcessorInstance> + Send + Sync>;

/// Wraps a function that processes typed records.
pub(crate) fn operator<K: Payload, V: Payload>(
    process: impl Fn(Record<K, V>, &mut NodeContext<'_>) -> Result<(), BoxError> + Send + Sync + 'static,
) -> Operator {
    Box::new(move |input, cx| process(take_record(input), cx))
}

/// Takes the record out of an operator's input.
pub(crate) fn take_record<K: Payload, V: Payload>(input: &mut dyn Any) -> Record<K, V> {
    let record = input.downcast_mut::<Option<Record<K, V>>>().and_then(Option::take);
    record.expect("the builder connects only nodes whose types match")
}

/// Fails unless `name` is valid as the name of a topic, which is Java's rule for nodes and stores too.
pub(crate) fn check_name(kind: &'static str, name: &str) -> Result<(), TopologyError> {
    const NAME_BYTES_MAX: usize = 249;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && ![".", ".."].contains(&name)
    {
        Ok(())
    } else {
        Err(TopologyError::InvalidName { kind, name: name.to_owned() })
    }
}

pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) operator: Operator,
    pub(crate) parents: Vec<NodeId>,
    /// The nodes that receive this node's records, in the order in which they do.
    pub(crate) children: Vec<NodeId>,
    /// All stores that the node reads or writes.
    pub(crate) stores: Vec<StoreId>,
    /// The store that holds the node's table or buffer.
    pub(crate) own_store: Option<(StoreId, Emitter)>,
    /// Whether the table's updates must carry the previous value.
    pub(crate) sends_old_values: bool,
    /// Whether a left join follows, so that the filter before a repartition topic must pass null keys.
    pub(crate) keeps_null_keys: bool,
    /// Whether the operator decides by the highest timestamp that it has seen, which must survive a restart.
    pub(crate) keeps_time: bool,
    /// Whether a windowed aggregate forwards only closed windows.
    pub(crate) emits_on_close: bool,
    /// In one side of a table join, whether the other side may already have seen the update that is being joined.
    pub(crate) shares_input: bool,
    /// In a branch, whether a record belongs to it.
    pub(crate) condition: Option<BranchCondition>,
    /// In a node of the Processor API, creates a task's instance of the processor.
    pub(crate) processor_factory: Option<ProcessorFactory>,
}

impl Node {
    pub(crate) fn new(name: String, role: Role, operator: Operator, parents: Vec<NodeId>) -> Self {
        Self {
            name,
            role,
            operator,
            parents,
            children: Vec::new(),
            stores: Vec::new(),
            own_store: None,
            sends_old_values: false,
            keeps_null_keys: false,
            keeps_time: false,
            emits_on_close: false,
            shares_input: false,
            condition: None,
            processor_factory: None,
        }
    }

    /// Returns the settings of a source node.
    pub(crate) fn source(&self) -> Option<&SourceSettings> {
        match &self.role {
            Role::Source(settings) => Some(settings),
            Role::Processor | Role::Sink(_) => None,
        }
    }
}

pub(crate) enum Role {
    Source(SourceSettings),
    Processor,
    /// Writes to this topic, or to one that it chooses for each record.
    Sink(Option<TopicId>),
}

#[derive(Default)]
pub(crate) struct SourceSettings {
    pub(crate) topics: Vec<TopicId>,
    pub(crate) timestamps: Option<TimestampExtractor>,
    /// Overrides `auto.offset.reset`: `true` for `latest`, and `false` for `earliest`.
    pub(crate) resets_to_latest: Option<bool>,
}

#[derive(Debug)]
pub(crate) struct Topic {
    /// The name. That of a repartition topic lacks the application id.
    pub(crate) name: String,
    pub(crate) kind: TopicKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicKind {
    External,
    /// The application creates the topic, with the given number of partitions if there is one.
    Repartition(Option<i32>),
}

/// Nodes that are connected by edges or by shared stores. Each task runs one subtopology.
#[derive(Debug, Default)]
pub(crate) struct Subtopology {
    /// The nodes, sorted by id.
    pub(crate) nodes: Vec<NodeId>,
    /// The topics that it reads, each with its source node.
    pub(crate) sources: Vec<(TopicId, NodeId)>,
    /// The stores, sorted by id.
    pub(crate) stores: Vec<StoreId>,
}

#[derive(Default)]
pub(crate) struct Graph {
    pub(crate) nodes: Vec<Node>,
    pub(crate) stores: Vec<Arc<StoreDefinition>>,
    pub(crate) topics: Vec<Topic>,
    pub(crate) subtopologies: Vec<Arc<Subtopology>>,
    /// Sets of topics that must have the same number of partitions, because they are joined.
    pub(crate) copartition_groups: Vec<BTreeSet<TopicId>>,
    /// The store of the table that each step of the builder returned, if it has one.
    pub(crate) table_stores: Vec<Option<StoreId>>,
    /// The stores of the tables that come from a windowed aggregate.
    pub(crate) windowed_tables: Vec<StoreId>,
}

impl Graph {
    /// Returns the subtopology that consists of `nodes`.
    pub(crate) fn subtopology_of(&self, nodes: Vec<NodeId>) -> Subtopology {
        let mut subtopology = Subtopology::default();
        for &id in &nodes {
            let node = &self.nodes[id];
            subtopology.stores.extend(&node.stores);
            let topics = node.source().into_iter().flat_map(|source| &source.topics);
            subtopology.sources.extend(topics.map(|topic| (*topic, id)));
        }
        subtopology.stores.sort_unstable();
        subtopology.stores.dedup();
        Subtopology { nodes, ..subtopology }
    }

    /// Returns whether the window in a store's keys, if they have one, is ignored when their partition is chosen.
    pub(crate) fn partitions_without_window(&self, store: StoreId, subtopology: usize) -> bool {
        let is_external = |(topic, _): &(TopicId, NodeId)| self.topics[*topic].kind == TopicKind::External;
        self.windowed_tables.contains(&store)
            || self.subtopologies[subtopology].sources.iter().all(is_external)
    }

    pub(crate) fn find_store(&self, name: &str, kind_name: &str) -> Option<StoreId> {
        self.stores.iter().position(|store| store.name == name && store.kind.name() == kind_name)
    }
}
