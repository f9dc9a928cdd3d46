//! Plans the aggregations of streams, for all kinds of windows.

use std::sync::Arc;

use super::options::Stored;
use super::planner::{Planned, Planner, StepId, TableKind};
use super::steps::{Handle, Qualifiers};
use crate::data::{BoxError, Data};
use crate::graph::{Emitter, NodeId, Operator, operator};
use crate::operators::aggregates;
use crate::operators::tables::encode_key;
use crate::operators::topics::{Repartition, without_outdated_ids};
use crate::record::{Headers, Record};
use crate::state::{StoreId, StoreKind};
use crate::windows::{InvalidWindows, Windowing};

/// The kind of an aggregation, which matters only for its generated names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Count,
    Reduce,
    Aggregate,
}

/// Adds a session to the result of merging the sessions before it, if there are any.
pub(super) type Merger<K, A> = Arc<dyn Fn(&K, Option<A>, A) -> A + Send + Sync>;

pub(super) fn count<K, V>(_: &K, _: &V, count: Option<i64>) -> Result<i64, BoxError> {
    Ok(count.unwrap_or(0).wrapping_add(1))
}

pub(super) fn reduce<K, V: Clone>(
    reducer: impl Fn(V, &V) -> V,
) -> impl Fn(&K, &V, Option<V>) -> Result<V, BoxError> {
    move |_, value, result| Ok(result.map_or_else(|| value.clone(), |result| reducer(result, value)))
}

/// Returns the operator that adds each record to its aggregates with `step`. Sessions need a `merger`.
pub(super) fn aggregator<K: Data, V: Data, A: Data>(
    windowing: Option<Windowing>,
    merger: Option<Merger<K, A>>,
    step: impl Fn(&K, &V, Option<A>) -> Result<A, BoxError> + Send + Sync + 'static,
) -> Operator {
    operator(move |Record { key, value, timestamp, headers }: Record<K, V>, cx| {
        let store = cx.own_store();
        let bytes = encode_key(cx, store, &key)?;
        let values = cx.value_context(store);
        let fold = &mut |rows: &[&[u8]]| {
            let mut aggregate = None;
            for row in rows {
                let row = A::decode(row, &values)?;
                aggregate = Some(match &merger {
                    Some(merge) => merge(&key, aggregate, row),
                    None => row,
                });
            }
            values.encode(&step(&key, &value, aggregate)?)
        };
        let record =
            Record { key: bytes.as_deref(), value: value.is_null(), timestamp, headers: headers.clone() };
        let Some(lateness) = aggregates::add(cx, windowing, record, fold)?.filter(|_| cx.count_late()) else {
            return Ok(());
        };

        // In a schema registry, the changelog's subject belongs to the aggregate, so the value needs one of its own.
        let topic = format!("{}-{}-late", cx.app.id, cx.store(store).definition.name);
        let value = cx.app.services.values(&topic, None).encode(&value)?;
        let headers = without_outdated_ids(&headers, K::HAS_SCHEMA_ID, V::HAS_SCHEMA_ID).into_owned();
        cx.pass_on_late(
            lateness,
            &topic,
            Record { key: bytes.as_deref(), value: value.as_deref(), timestamp, headers },
        )
    })
}

/// The table that an aggregation maintains.
#[derive(Clone, Copy)]
pub(super) struct AggregateTable {
    pub(super) emitter: Emitter,
    pub(super) windowing: Option<Windowing>,
    pub(super) emits_on_close: bool,
}

impl AggregateTable {
    pub(super) fn add_store(self, planner: &mut Planner, stored: Stored, name: String) -> StoreId {
        let kind = self
            .windowing
            .map_or(Ok(StoreKind::KeyValue), |windowing| store_kind(windowing, stored.retention_ms));
        let kind = kind.unwrap_or_else(|problem| {
            planner.reject_name(name.clone(), problem);
            StoreKind::KeyValue
        });
        let mut definition = planner.define_store(stored, name, kind, true);
        // Java's stores for these windows have no cache when they emit on close.
        if self.emits_on_close && !matches!(self.windowing, Some(Windowing::Time(_))) {
            definition.has_time_index = true;
            definition.is_cached = false;
        }
        planner.add_store(definition)
    }

    /// Makes `node` maintain the table. With windows, its time is committed under `time_name`.
    pub(super) fn attach(self, planner: &mut Planner, node: NodeId, store: StoreId, time_name: String) {
        planner.tables.insert(node, TableKind::Aggregate);
        let node = planner.node(node);
        node.own_store = Some((store, self.emitter));
        node.stores.push(store);
        if let Some(windowing) = self.windowing {
            node.time_name = Some(time_name);
            node.expiring_stores.push(store);
            node.window_size_ms = windowing.size_ms();
            node.emits_on_close = self.emits_on_close;
            node.on_time =
                Some(Box::new(move |cx| aggregates::emit_closed(cx, windowing, &Headers::default())));
        }
    }
}

/// An aggregation of one stream, with its types erased.
pub(super) struct Aggregation {
    pub(super) kind: Kind,
    pub(super) operator: Operator,
    pub(super) repartition: Repartition,
    pub(super) table: AggregateTable,
}

impl Aggregation {
    pub(super) fn add_after(self, grouped: Handle<'_>) -> Handle<'_> {
        let step = grouped.step;
        grouped.then(move |planner, parent, qualifiers| self.plan(planner, step, parent, qualifiers))
    }

    fn plan(
        self,
        planner: &mut Planner,
        grouped: StepId,
        mut parent: Planned,
        mut qualifiers: Qualifiers,
    ) -> Planned {
        let prefix = if self.kind == Kind::Reduce { "KSTREAM-REDUCE-" } else { "KSTREAM-AGGREGATE-" };
        // Java's `count(Materialized)` generates a name for an unnamed store twice.
        if self.kind == Kind::Count
            && qualifiers.stored.as_ref().is_some_and(|(stored, _)| stored.name.is_none())
        {
            planner.skip_names(1);
        }
        let stored = qualifiers.take_stored();
        let store_name = planner.store_name(&stored, prefix);
        let name = planner.name(qualifiers.name, prefix);
        if parent.needs_repartition {
            let shared_by = parent.group_name.is_some().then_some(grouped);
            let topic_prefix = parent.group_name.as_ref().unwrap_or(&store_name);
            parent = planner.repartition(&parent, topic_prefix, shared_by, self.repartition);
        }
        let node = planner.add_processor(name, self.operator, &[parent.node]);
        let store = self.table.add_store(planner, stored, store_name.clone());
        self.table.attach(planner, node, store, store_name);
        Planned { windows: self.table.windowing, ..parent.followed_by(node) }
    }
}

fn store_kind(windowing: Windowing, retention_ms: Option<i64>) -> Result<StoreKind, InvalidWindows> {
    windowing.validate()?;
    let (minimum_ms, description) = windowing.retention_ms_min();
    let retention_ms = retention_ms.unwrap_or(minimum_ms);
    if retention_ms < minimum_ms {
        return Err(InvalidWindows::ShortRetention { description, minimum_ms });
    }
    Ok(match windowing {
        // With one segment for each window start, a scan returns the windows in the order in which they close.
        Windowing::Time(windows) => {
            StoreKind::Window { retention_ms, segment_ms: windows.advance_ms, retains_duplicates: false }
        }
        // With a retention of 0, a window would not even see the records that have the same timestamp.
        Windowing::Sliding(_) => StoreKind::window(retention_ms.max(1), false),
        Windowing::Session(_) => StoreKind::Session { retention_ms },
    })
}
