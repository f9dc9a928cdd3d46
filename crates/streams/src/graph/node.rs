//! The nodes of a topology, and the stores and topics that they use.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::topics::check_topic_name;
use klamm_util::sort::SharedSort;

use super::context::{NodeContext, ProcessorInstance};
use super::deferred::KEY_CALLS_MAX;
use super::pattern::Pattern;
use crate::calls::Calls;
use crate::data::{BoxError, Payload, Services};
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
    Box<dyn Fn(&SourceRecord, &str, &Services, Option<i64>) -> Result<Option<i64>, BoxError> + Send + Sync>;

/// Emits what has become due because a node's time has advanced without a record.
pub(crate) type TimeHook = Box<dyn Fn(&mut NodeContext<'_>) -> Result<(), BoxError> + Send + Sync>;

/// Converts a record of a table's topic to the bytes of its row, or returns `None` if the record has no key.
pub(crate) type RowReader =
    fn(&SourceRecord, &str, &Services) -> Result<Option<Record<Vec<u8>, Option<Vec<u8>>>>, BoxError>;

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
    check_topic_name(name).map_err(|_| TopologyError::InvalidName { kind, name: name.to_owned() })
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
    /// Whether the node filters a versioned table, in which even a repeated deletion matters.
    pub(crate) follows_versions: bool,
    /// Whether a left join follows, so that the filter before a repartition topic must pass null keys.
    pub(crate) keeps_null_keys: bool,
    /// Set if the operator decides by the highest timestamp that it has seen. That time is committed under this name.
    pub(crate) time_name: Option<String>,
    pub(crate) on_time: Option<TimeHook>,
    /// Whether that time only limits the rate of updates, so that no record can be late for it.
    pub(crate) only_limits_rate: bool,
    /// The stores whose windows do not expire ahead of the node's time.
    pub(crate) expiring_stores: Vec<StoreId>,
    /// Whether the operator's [counter](super::NodeTimes::counter) is committed too.
    pub(crate) keeps_counter: bool,
    /// Set if the operator is asynchronous.
    pub(crate) calls: Option<Calls>,
    /// The number of asynchronous operators whose results the node must wait for, one after another.
    pub(crate) stage: usize,
    /// The size of an aggregate's windows, unless they are sessions.
    pub(crate) window_size_ms: Option<i64>,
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
            follows_versions: false,
            keeps_null_keys: false,
            time_name: None,
            on_time: None,
            only_limits_rate: false,
            expiring_stores: Vec::new(),
            keeps_counter: false,
            calls: None,
            stage: 0,
            window_size_ms: None,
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
    /// Whether its only topic stands for a pattern.
    pub(crate) is_pattern: bool,
    pub(crate) timestamps: Option<TimestampExtractor>,
    /// Overrides `auto.offset.reset`: `true` for `latest`, and `false` for `earliest`.
    pub(crate) resets_to_latest: Option<bool>,
}

#[derive(Debug)]
pub(crate) struct Topic {
    /// The name. That of a repartition topic lacks the application ID.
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
    /// The nodes, sorted by ID.
    pub(crate) nodes: Vec<NodeId>,
    /// The topics that it reads, each with its source node. A topic may stand for a [`Pattern`].
    pub(crate) sources: Vec<(TopicId, NodeId)>,
    /// The stores, sorted by ID.
    pub(crate) stores: Vec<StoreId>,
    /// Whether it maintains a global store. It then has no tasks in the group, and runs on every instance.
    pub(crate) is_global: bool,
}

/// The values of `topology.optimization` that a graph was built with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Optimizations {
    pub(crate) reuses_source_topics: bool,
    pub(crate) merges_repartitions: bool,
    pub(crate) self_joins_share_store: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("{name:?} is not allowed; allowed: all, none, or a list of {}", Optimizations::NAMES.join(", "))]
pub(crate) struct UnknownOptimization {
    name: String,
}

impl Optimizations {
    pub(crate) const KEY: &str = "topology.optimization";

    const NAMES: [&str; 3] =
        ["reuse.ktable.source.topics", "merge.repartition.topics", "single.store.self.join"];

    pub(crate) fn parse(text: &str) -> Result<Self, UnknownOptimization> {
        let text = text.to_ascii_lowercase();
        let names: Vec<&str> = match text.trim() {
            "all" => Self::NAMES.into(),
            "none" | "" => Vec::new(),
            list => list.split(',').map(str::trim).filter(|name| !name.is_empty()).collect(),
        };
        if let Some(name) = names.iter().find(|name| !Self::NAMES.contains(name)) {
            return Err(UnknownOptimization { name: (*name).to_owned() });
        }

        let [reuses_source_topics, merges_repartitions, self_joins_share_store] =
            Self::NAMES.map(|name| names.contains(&name));
        Ok(Self { reuses_source_topics, merges_repartitions, self_joins_share_store })
    }
}

#[derive(Default)]
pub(crate) struct Graph {
    pub(crate) optimizations: Optimizations,
    /// How to restore each store whose changelog is the topic of its table.
    pub(crate) row_readers: BTreeMap<StoreId, RowReader>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) stores: Vec<Arc<StoreDefinition>>,
    pub(crate) topics: Vec<Topic>,
    /// The topics that stand for patterns.
    pub(crate) patterns: BTreeMap<TopicId, Pattern>,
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
        subtopology.stores.shared_sort();
        subtopology.stores.dedup();
        subtopology.is_global = subtopology.stores.iter().any(|store| self.stores[*store].is_global);
        Subtopology { nodes, ..subtopology }
    }

    /// Returns the ID of a node's subtopology.
    pub(crate) fn subtopology_containing(&self, node: NodeId) -> u32 {
        let id = self.subtopologies.iter().position(|subtopology| subtopology.nodes.contains(&node));
        id.expect("every node is in a subtopology") as u32
    }

    /// Returns the subtopologies that have tasks, with their IDs.
    pub(crate) fn partitioned_subtopologies(&self) -> impl Iterator<Item = (u32, &Arc<Subtopology>)> {
        (0..).zip(&self.subtopologies).filter(|(_, subtopology)| !subtopology.is_global)
    }

    pub(crate) fn global_subtopologies(&self) -> impl Iterator<Item = (u32, &Arc<Subtopology>)> {
        (0..).zip(&self.subtopologies).filter(|(_, subtopology)| subtopology.is_global)
    }

    /// Returns how long a commit may have to wait for asynchronous calls.
    pub(crate) fn call_wait_ms_max(&self) -> u64 {
        let mut longest = BTreeMap::<usize, u64>::new();
        for (stage, calls) in self.nodes.iter().filter_map(|node| Some((node.stage, node.calls?))) {
            // The calls of one key run in turn, and each of them may time out.
            let turn_count = if calls.is_ordered_by_key { KEY_CALLS_MAX as u64 } else { 1 };
            let wait_ms = longest.entry(stage).or_default();
            *wait_ms = calls.timeout_ms.saturating_mul(turn_count).max(*wait_ms);
        }
        longest.into_values().fold(0, u64::saturating_add)
    }

    pub(crate) fn has_repartition_topics(&self) -> bool {
        self.topics.iter().any(|topic| topic.kind != TopicKind::External)
    }

    /// Returns whether the window in a store's keys, if they have one, is ignored when their partition is chosen.
    pub(crate) fn partitions_without_window(&self, store: StoreId, subtopology: usize) -> bool {
        let is_external = |(topic, _): &(TopicId, NodeId)| self.topics[*topic].kind == TopicKind::External;
        self.windowed_tables.contains(&store)
            || self.subtopologies[subtopology].sources.iter().all(is_external)
    }

    pub(crate) fn find_store(&self, name: &str, kind_name: &str) -> Option<StoreId> {
        self.stores.iter().position(|store| store.name == name && store.kind.serves_as(kind_name))
    }
}
