//! Turns the builder's steps into nodes, stores and topics that have Java's names.
//!
//! A generated name ends with a counter that all names share. Java advances the counter for some names that it then
//! does not use, and so does this code: a later store's name depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_util::sort::SharedSort;

use super::options::Stored;
use crate::error::TopologyError;
use crate::graph::{
    Emitter, Graph, Node, NodeId, Operator, Pattern, Role, RowReader, SourceSettings, TimestampExtractor,
    Topic, TopicId, TopicKind,
};
use crate::operators::topics::Repartition;
use crate::state::{StoreDefinition, StoreId, StoreKind};
use crate::windows::Windowing;

pub(super) const SOURCE_PREFIX: &str = "KSTREAM-SOURCE-";
pub(super) const SINK_PREFIX: &str = "KSTREAM-SINK-";
pub(super) const FILTER_PREFIX: &str = "KSTREAM-FILTER-";
const REPARTITION_SUFFIX: &str = "-repartition";

/// The index of a builder call.
pub(super) type StepId = usize;

/// The result of a step, as the steps after it need it.
#[derive(Clone, Default)]
pub(super) struct Planned {
    /// The node that produces the step's records.
    pub(super) node: NodeId,
    /// The topics whose partitioning the records have.
    pub(super) sources: BTreeSet<TopicId>,
    /// Whether the key may have changed since the records were read.
    pub(super) needs_repartition: bool,
    /// The windows, if the step is a table whose keys they are.
    pub(super) windows: Option<Windowing>,
    /// The name that was given to a grouping. It names the repartition topic.
    pub(super) group_name: Option<String>,
}

impl Planned {
    pub(super) fn followed_by(self, node: NodeId) -> Self {
        Self { node, sources: self.sources, needs_repartition: self.needs_repartition, ..Self::default() }
    }
}

/// What an operator of a stream does to each record that it passes on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Nothing,
    ChangesValue,
    ChangesKey,
}

/// How a table's rows come about, which decides how they can be looked up.
pub(super) enum TableKind {
    /// The table reads a topic or a stream. It gets this store only if something needs it.
    Source(Option<(StoreDefinition, Emitter)>),
    Aggregate,
    /// The table filters or maps this parent.
    Derived(NodeId),
    Join {
        tables: [NodeId; 2],
        sides: [NodeId; 2],
    },
    Suppressed(NodeId),
    /// The table merges its parents, which are aggregates that share this store.
    Cogroup(StoreId),
}

#[derive(Default)]
pub(super) struct Planner {
    pub(super) graph: Graph,
    pub(super) planned: Vec<Planned>,
    pub(super) tables: BTreeMap<NodeId, TableKind>,
    /// The repartition that the steps after a step share.
    pub(super) shared_repartitions: BTreeMap<StepId, Planned>,
    /// The sink and the source of each repartition topic.
    pub(super) repartition_edges: Vec<(NodeId, NodeId)>,
    pub(super) left_joins: Vec<NodeId>,
    /// The effects of the nodes that have one stream as their input and their output, and of merges.
    pub(super) effects: BTreeMap<NodeId, Effect>,
    /// The filter and the source of each repartition that an operator has added by itself.
    pub(super) implicit_repartitions: Vec<(NodeId, NodeId)>,
    /// The stores that each processor has declared, by name and kind. They are resolved when all are known.
    pub(super) declared_stores: Vec<(NodeId, String, &'static str)>,
    /// How to restore each source table that may get a store whose changelog is the table's topic.
    pub(super) row_readers: BTreeMap<NodeId, RowReader>,
    pub(super) error: Option<TopologyError>,
    name_count: u64,
}

impl Planner {
    /// Returns `given` or a generated name. The counter advances in both cases.
    pub(super) fn name(&mut self, given: Option<String>, prefix: &str) -> String {
        let generated = format!("{prefix}{:010}", self.name_count);
        self.name_count += 1;
        given.unwrap_or(generated)
    }

    /// Returns the name that `stored` has, or generates one.
    pub(super) fn store_name(&mut self, stored: &Stored, prefix: &str) -> String {
        stored.name.clone().unwrap_or_else(|| self.name(None, &format!("{prefix}STATE-STORE-")))
    }

    pub(super) fn skip_names(&mut self, count: u32) {
        self.name_count += u64::from(count);
    }

    pub(super) fn node(&mut self, id: NodeId) -> &mut Node {
        &mut self.graph.nodes[id]
    }

    pub(super) fn reject(&mut self, node: NodeId, problem: impl ToString) {
        self.reject_name(self.graph.nodes[node].name.clone(), problem);
    }

    pub(super) fn reject_name(&mut self, node: String, problem: impl ToString) {
        self.error.get_or_insert(TopologyError::InvalidOperator { node, problem: problem.to_string() });
    }

    pub(super) fn add_node(
        &mut self,
        name: String,
        role: Role,
        operator: Operator,
        parents: &[NodeId],
    ) -> NodeId {
        let id = self.graph.nodes.len();
        for parent in parents {
            self.node(*parent).children.push(id);
        }
        self.graph.nodes.push(Node::new(name, role, operator, parents.to_vec()));
        id
    }

    pub(super) fn add_processor(&mut self, name: String, operator: Operator, parents: &[NodeId]) -> NodeId {
        self.add_node(name, Role::Processor, operator, parents)
    }

    pub(super) fn add_stream_node(
        &mut self,
        name: String,
        effect: Effect,
        operator: Operator,
        parent: Planned,
    ) -> Planned {
        let node = self.add_processor(name, operator, &[parent.node]);
        self.effects.insert(node, effect);
        let needs_repartition = parent.needs_repartition || effect == Effect::ChangesKey;
        Planned { needs_repartition, ..parent.followed_by(node) }
    }

    pub(super) fn add_source(
        &mut self,
        name: String,
        settings: SourceSettings,
        operator: Operator,
    ) -> Planned {
        let sources = BTreeSet::from_iter(settings.topics.iter().copied());
        let node = self.add_node(name, Role::Source(settings), operator, &[]);
        Planned { node, sources, ..Planned::default() }
    }

    /// Sets the timestamp extractor of a step, whose first node must be a source.
    pub(super) fn set_timestamps(
        &mut self,
        first_node: NodeId,
        step: &Planned,
        timestamps: TimestampExtractor,
    ) {
        match self.graph.nodes.get_mut(first_node).map(|node| &mut node.role) {
            Some(Role::Source(settings)) => settings.timestamps = Some(timestamps),
            _ => self.reject(step.node, "call `timestamps` directly on the result of `stream` or `table`"),
        }
    }

    /// Returns the ID of a topic that the application does not manage.
    pub(super) fn external_topic(&mut self, name: String) -> TopicId {
        let topics = &mut self.graph.topics;
        let existing =
            topics.iter().position(|topic| topic.kind == TopicKind::External && topic.name == name);
        existing.unwrap_or_else(|| {
            topics.push(Topic { name, kind: TopicKind::External });
            topics.len() - 1
        })
    }

    /// Returns the ID of the topic that stands for the pattern of the node `source`, or rejects that node.
    pub(super) fn add_pattern(&mut self, source: &str, text: &str) -> Option<TopicId> {
        let reject = |error| self.reject_name(source.to_owned(), format!("its pattern is invalid: {error}"));
        let pattern = Pattern::new(text).map_err(reject).ok()?;
        let id = self.external_topic(pattern.placeholder());
        self.graph.patterns.insert(id, pattern);
        Some(id)
    }

    pub(super) fn define_store(
        &mut self,
        stored: Stored,
        name: String,
        kind: StoreKind,
        is_table: bool,
    ) -> StoreDefinition {
        let kind = match (kind, stored.history_ms) {
            (StoreKind::KeyValue, Some(history_ms)) => StoreKind::Versioned { history_ms },
            _ => kind,
        };
        if let Err(problem) = stored.check(kind) {
            self.reject_name(name.clone(), problem);
        }
        stored.into_definition(name, kind, is_table)
    }

    pub(super) fn make_global(
        &mut self,
        definition: StoreDefinition,
        topics: &[String],
        settings: &SourceSettings,
    ) -> StoreDefinition {
        if topics.len() > 1 || settings.is_pattern {
            self.reject_name(definition.name.clone(), "a global store reads exactly one topic");
        } else if definition.kind != StoreKind::KeyValue {
            self.reject_name(definition.name.clone(), "a global store cannot be versioned");
        } else if settings.resets_to_latest == Some(true) {
            self.reject_name(
                definition.name.clone(),
                "a global store always reads its topic from the beginning",
            );
        }
        let source_topic = topics.first().cloned();
        StoreDefinition {
            is_global: true,
            is_cached: false,
            has_changelog: false,
            source_topic,
            ..definition
        }
    }

    pub(super) fn add_store(&mut self, definition: StoreDefinition) -> StoreId {
        self.graph.stores.push(Arc::new(definition));
        self.graph.stores.len() - 1
    }

    /// Gives a table's node the store that holds its rows.
    pub(super) fn attach_store(&mut self, node: NodeId, definition: StoreDefinition, emitter: Emitter) {
        let store = self.add_store(definition);
        self.node(node).own_store = Some((store, emitter));
        self.node(node).stores.push(store);
    }

    /// Sends the records of `parent` through the topic `<prefix>-repartition`, for an operator that needs that.
    ///
    /// The steps after `shared_by` get the same topic. Java generates the names again for each of them.
    pub(super) fn repartition(
        &mut self,
        parent: &Planned,
        prefix: &str,
        shared_by: Option<StepId>,
        operators: Repartition,
    ) -> Planned {
        let filter = self.graph.nodes.len();
        let planned = self.add_repartition(parent, prefix, None, shared_by, operators);
        if planned.node > filter {
            self.implicit_repartitions.push((filter, planned.node));
        }
        planned
    }

    pub(super) fn add_repartition(
        &mut self,
        parent: &Planned,
        prefix: &str,
        partition_count: Option<i32>,
        shared_by: Option<StepId>,
        operators: Repartition,
    ) -> Planned {
        let topic =
            format!("{}{REPARTITION_SUFFIX}", prefix.strip_suffix(REPARTITION_SUFFIX).unwrap_or(prefix));
        let is_generated = prefix.starts_with("KSTREAM")
            && prefix.rsplit_once('-').is_some_and(|(_, number)| {
                number.len() == 10 && number.bytes().all(|byte| byte.is_ascii_digit())
            });
        let given = |suffix: &str| (!is_generated).then(|| format!("{topic}-{suffix}"));
        let sink = self.name(given("sink"), SINK_PREFIX);
        let filter = self.name(given("filter"), FILTER_PREFIX);
        let source = self.name(given("source"), SOURCE_PREFIX);
        self.shared(shared_by, |planner| {
            let filter = planner.add_processor(filter, operators.filter, &[parent.node]);
            let topic = Topic { name: topic, kind: TopicKind::Repartition(partition_count) };
            planner.add_repartition_topic(filter, topic, (sink, operators.sink), (source, operators.source))
        })
    }

    /// Adds the sink and the source of a repartition topic.
    pub(super) fn add_repartition_topic(
        &mut self,
        parent: NodeId,
        topic: Topic,
        sink: (String, Operator),
        source: (String, Operator),
    ) -> Planned {
        let id = self.add_topic(topic);
        self.connect_through(&[parent], id, sink, source)
    }

    pub(super) fn add_topic(&mut self, topic: Topic) -> TopicId {
        self.graph.topics.push(topic);
        self.graph.topics.len() - 1
    }

    /// Adds the sink and the source of an internal topic that already has an ID.
    pub(super) fn connect_through(
        &mut self,
        parents: &[NodeId],
        id: TopicId,
        sink: (String, Operator),
        source: (String, Operator),
    ) -> Planned {
        let sink = self.add_node(sink.0, Role::Sink(Some(id)), sink.1, parents);
        let settings =
            SourceSettings { topics: vec![id], resets_to_latest: Some(false), ..Default::default() };
        let planned = self.add_source(source.0, settings, source.1);
        self.repartition_edges.push((sink, planned.node));
        planned
    }

    /// Returns the repartition that the steps after `shared_by` share, and plans it if this is the first of them.
    pub(super) fn shared(
        &mut self,
        shared_by: Option<StepId>,
        plan: impl FnOnce(&mut Self) -> Planned,
    ) -> Planned {
        if let Some(shared) = shared_by.and_then(|step| self.shared_repartitions.get(&step)) {
            return shared.clone();
        }
        let planned = plan(self);
        self.shared_repartitions.extend(shared_by.map(|step| (step, planned.clone())));
        planned
    }

    /// Requires the topics of both sides of a join to have the same number of partitions, and returns them.
    pub(super) fn copartition(&mut self, one: &Planned, other: &Planned) -> BTreeSet<TopicId> {
        let joined = &one.sources | &other.sources;
        let groups = &mut self.graph.copartition_groups;
        let mut group = joined.clone();
        group.extend(groups.extract_if(.., |earlier| !earlier.is_disjoint(&joined)).flatten());
        groups.push(group);
        joined
    }

    /// Makes a table's updates carry the previous value, and returns whether they do.
    ///
    /// A source table needs a store for that. It gets one only if `may_add_store` is set.
    pub(super) fn enable_old_values(&mut self, table: NodeId, may_add_store: bool) -> bool {
        let has_store = self.node(table).own_store.is_some();
        let is_enabled = self.node(table).sends_old_values
            || match self.tables[&table] {
                TableKind::Source(_) if may_add_store => !self.lookup_stores(table).is_empty(),
                TableKind::Source(_) | TableKind::Aggregate => has_store,
                TableKind::Derived(parent) => has_store || self.enable_old_values(parent, may_add_store),
                TableKind::Suppressed(parent) => self.enable_old_values(parent, may_add_store),
                TableKind::Cogroup(_) => {
                    for aggregate in self.node(table).parents.clone() {
                        self.node(aggregate).sends_old_values = true;
                    }
                    true
                }
                TableKind::Join { tables, sides } => {
                    if self.node(sides[0]).shares_input && !has_store {
                        let problem = "both sides of this join come from the same table, and a later operator needs \
                                       its previous values; keep them by calling `stored` on the join";
                        self.reject(table, problem);
                    }
                    for (table, side) in tables.into_iter().zip(sides) {
                        self.enable_old_values(table, true);
                        self.node(side).sends_old_values = true;
                    }
                    true
                }
            };

        self.node(table).sends_old_values = is_enabled;
        is_enabled
    }

    /// Returns the store that holds the rows of a table, if it has one.
    pub(super) fn store_of(&self, table: NodeId) -> Option<StoreId> {
        match self.tables.get(&table)? {
            TableKind::Cogroup(store) => Some(*store),
            _ => self.graph.nodes[table].own_store.map(|(store, _)| store),
        }
    }

    /// Returns whether a lookup in a table reads a versioned store.
    pub(super) fn is_versioned(&self, table: NodeId) -> bool {
        match (self.store_of(table), self.tables.get(&table)) {
            (Some(store), _) => matches!(self.graph.stores[store].kind, StoreKind::Versioned { .. }),
            (None, Some(TableKind::Derived(parent))) => self.is_versioned(*parent),
            (None, _) => false,
        }
    }

    /// Returns whether one of `stores` belongs to `node` or to a node before it.
    pub(super) fn is_upstream(&self, stores: &[StoreId], node: NodeId) -> bool {
        let mut pending = BTreeSet::from([node]);
        while let Some(node) = pending.pop_last().map(|id| &self.graph.nodes[id]) {
            if node.own_store.is_some_and(|(store, _)| stores.contains(&store)) {
                return true;
            }
            pending.extend(&node.parents);
        }
        false
    }

    /// Returns the stores that a lookup in a table reads, and adds those of source tables that have none yet.
    pub(super) fn lookup_stores(&mut self, table: NodeId) -> Vec<StoreId> {
        if let Some(TableKind::Source(pending)) = self.tables.get_mut(&table)
            && let Some((definition, emitter)) = pending.take()
        {
            self.attach_store(table, definition, emitter);
            let store = self.graph.stores.len() - 1;
            self.graph.row_readers.extend(self.row_readers.remove(&table).map(|reader| (store, reader)));
        }
        let mut stores = Vec::from_iter(self.store_of(table));
        let parents = match self.tables[&table] {
            TableKind::Suppressed(parent) => vec![parent],
            TableKind::Derived(parent) if stores.is_empty() => vec![parent],
            TableKind::Join { tables, .. } if stores.is_empty() => tables.to_vec(),
            _ => Vec::new(),
        };
        for parent in parents {
            stores.extend(self.lookup_stores(parent));
        }
        stores.shared_sort();
        stores.dedup();
        stores
    }
}
