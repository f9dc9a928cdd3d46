//! Aggregations of grouped streams and tables.

use std::marker::PhantomData;

use super::planner::{Planned, Planner, SINK_PREFIX, SOURCE_PREFIX, StepId, TableKind};
use super::steps::{Handle, Qualifiers, debug_as_name};
use super::table::Table;
use crate::data::{BoxError, Data, Windowed};
use crate::graph::{Emitter, Operator, Topic, TopicKind, operator};
use crate::operators::tables::{self, encode_key, fold_bytes};
use crate::operators::topics::{self, Regrouped, Repartition};
use crate::operators::windowed;
use crate::record::{Change, Record};
use crate::state::StoreKind;
use crate::windows::TimeWindows;

/// The kind of an aggregation, which matters only for its generated names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Count,
    Reduce,
    Aggregate,
}

/// A stream whose records are grouped by key. It corresponds to Java's `KGroupedStream`.
///
/// An aggregation returns a table with one row for each key. Records with a null key or value are dropped. If an
/// aggregate [is null](Data::is_null), its row is deleted.
#[must_use]
pub struct GroupedStream<'b, K, V> {
    handle: Handle<'b>,
    types: PhantomData<fn() -> (K, V)>,
}

/// A grouped stream that is divided into time windows. It corresponds to Java's `TimeWindowedKStream`.
///
/// An aggregation returns a table with one row for each key and window. Records with a null key are dropped, and so
/// are those whose window has closed.
#[must_use]
pub struct WindowedStream<'b, K, V> {
    grouped: GroupedStream<'b, K, V>,
    windows: TimeWindows,
    emits_on_close: bool,
}

/// A table whose rows are grouped by a new key. It corresponds to Java's `KGroupedTable`.
///
/// When a row changes, its old value is subtracted from its old group, and then its new value is added to its new one.
#[must_use]
pub struct GroupedTable<'b, K, V> {
    handle: Handle<'b>,
    types: PhantomData<fn() -> (K, V)>,
}

debug_as_name!(GroupedStream, WindowedStream, GroupedTable);

impl<'b, K: Data, V: Data> GroupedStream<'b, K, V> {
    pub(super) fn new(handle: Handle<'b>) -> Self {
        Self { handle, types: PhantomData }
    }

    /// Names the grouping. Its repartition topic is then `<application id>-<name>-repartition`, and all of its
    /// aggregations share that topic.
    pub fn named(self, name: &str) -> Self {
        self.handle.set_name(name);
        self
    }

    /// Aggregates each time window separately.
    pub fn windowed_by(&self, windows: TimeWindows) -> WindowedStream<'b, K, V> {
        WindowedStream { grouped: Self::new(self.handle), windows, emits_on_close: false }
    }

    /// Counts the records of each key.
    pub fn count(&self) -> Table<'b, K, i64> {
        self.fold(Kind::Count, count)
    }

    /// Combines the values of each key. `reducer` receives the result so far and the next value.
    pub fn reduce(&self, reducer: impl Fn(V, &V) -> V + Send + Sync + 'static) -> Table<'b, K, V> {
        self.fold(Kind::Reduce, reduce(reducer))
    }

    /// Folds the values of each key into an aggregate of another type, beginning with the result of `initializer`.
    pub fn aggregate<A: Data>(
        &self,
        initializer: impl Fn() -> A + Send + Sync + 'static,
        aggregator: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
    ) -> Table<'b, K, A> {
        self.try_aggregate(initializer, move |key, value, aggregate| Ok(aggregator(key, value, aggregate)))
    }

    /// Like [`aggregate`](Self::aggregate), with an aggregator that can fail. The row is then left unchanged.
    pub fn try_aggregate<A: Data>(
        &self,
        initializer: impl Fn() -> A + Send + Sync + 'static,
        aggregator: impl Fn(&K, &V, A) -> Result<A, BoxError> + Send + Sync + 'static,
    ) -> Table<'b, K, A> {
        self.fold(Kind::Aggregate, move |key, value, old| {
            aggregator(key, value, old.unwrap_or_else(&initializer))
        })
    }

    fn fold<A: Data>(
        &self,
        kind: Kind,
        step: impl Fn(&K, &V, Option<A>) -> Result<A, BoxError> + Send + Sync + 'static,
    ) -> Table<'b, K, A> {
        let operator = operator(move |Record { key, value, headers, .. }: Record<K, V>, cx| {
            let store = cx.own_store();
            let Some(bytes) = encode_key(cx, store, &key)?.filter(|_| !value.is_null()) else {
                cx.count_dropped("its key or value is null");
                return Ok(());
            };
            let values = cx.data_contexts(store).1;
            let fold =
                &mut |row: Option<&[u8]>| fold_bytes(&values, row, |old| step(&key, &value, old).map(Some));
            cx.aggregate_row(cx.store(store).keys.of_table(&bytes)?, headers, fold)
        });
        let emitter = tables::emit::<K, A>;
        let repartition = Repartition::of::<K, V>();
        let aggregation =
            Aggregation { kind, operator, emitter, repartition, windows: None, emits_on_close: false };
        Table::with_store(aggregation.add_after(self.handle))
    }
}

impl<'b, K: Data, V: Data> WindowedStream<'b, K, V> {
    /// Emits only the final result of each window, when the window closes, instead of an update for each record.
    ///
    /// Unlike [`Table::suppress`], this needs no second store. A window closes only when a later record arrives.
    pub fn emit_on_close(self) -> Self {
        Self { emits_on_close: true, ..self }
    }

    /// Counts the records of each key and window.
    pub fn count(&self) -> Table<'b, Windowed<K>, i64> {
        self.fold(Kind::Count, count)
    }

    /// Combines the values of each key and window. `reducer` receives the result so far and the next value.
    pub fn reduce(&self, reducer: impl Fn(V, &V) -> V + Send + Sync + 'static) -> Table<'b, Windowed<K>, V> {
        self.fold(Kind::Reduce, reduce(reducer))
    }

    /// Folds the values of each key and window into an aggregate, beginning with the result of `initializer`.
    pub fn aggregate<A: Data>(
        &self,
        initializer: impl Fn() -> A + Send + Sync + 'static,
        aggregator: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
    ) -> Table<'b, Windowed<K>, A> {
        self.try_aggregate(initializer, move |key, value, aggregate| Ok(aggregator(key, value, aggregate)))
    }

    /// Like [`aggregate`](Self::aggregate), with an aggregator that can fail. The record is then added neither to
    /// that window nor to its later ones.
    pub fn try_aggregate<A: Data>(
        &self,
        initializer: impl Fn() -> A + Send + Sync + 'static,
        aggregator: impl Fn(&K, &V, A) -> Result<A, BoxError> + Send + Sync + 'static,
    ) -> Table<'b, Windowed<K>, A> {
        self.fold(Kind::Aggregate, move |key, value, old| {
            aggregator(key, value, old.unwrap_or_else(&initializer))
        })
    }

    fn fold<A: Data>(
        &self,
        kind: Kind,
        step: impl Fn(&K, &V, Option<A>) -> Result<A, BoxError> + Send + Sync + 'static,
    ) -> Table<'b, Windowed<K>, A> {
        let windows = self.windows;
        let operator = operator(move |Record { key, value, headers, .. }: Record<K, V>, cx| {
            let store = cx.own_store();
            let Some(bytes) = encode_key(cx, store, &key)? else {
                cx.count_dropped("its key is null");
                return Ok(());
            };
            let values = cx.data_contexts(store).1;
            let fold =
                &mut |row: Option<&[u8]>| fold_bytes(&values, row, |old| step(&key, &value, old).map(Some));
            windowed::aggregate(cx, windows, &bytes, &headers, fold)
        });
        let aggregation = Aggregation {
            kind,
            operator,
            emitter: tables::emit::<Windowed<K>, A>,
            repartition: Repartition::of::<K, V>(),
            windows: Some(windows),
            emits_on_close: self.emits_on_close,
        };
        Table::with_store(aggregation.add_after(self.grouped.handle))
    }
}

impl<'b, K: Data, V: Data> GroupedTable<'b, K, V> {
    pub(super) fn new(handle: Handle<'b>) -> Self {
        Self { handle, types: PhantomData }
    }

    /// Names the grouping. Its repartition topic is then `<application id>-<name>-repartition`, and all of its
    /// aggregations share that topic.
    pub fn named(self, name: &str) -> Self {
        self.handle.set_name(name);
        self
    }

    /// Counts the rows of each group.
    pub fn count(&self) -> Table<'b, K, i64> {
        self.fold(Kind::Count, count, |_, _, count| count - 1)
    }

    /// Combines the values of each group. Both closures receive the result so far and a row's value.
    pub fn reduce(
        &self,
        adder: impl Fn(V, &V) -> V + Send + Sync + 'static,
        subtractor: impl Fn(V, &V) -> V + Send + Sync + 'static,
    ) -> Table<'b, K, V> {
        self.fold(Kind::Reduce, reduce(adder), move |_, value, result| subtractor(result, value))
    }

    /// Folds the values of each group into an aggregate of another type, beginning with the result of `initializer`.
    pub fn aggregate<A: Data>(
        &self,
        initializer: impl Fn() -> A + Send + Sync + 'static,
        adder: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
        subtractor: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
    ) -> Table<'b, K, A> {
        let add =
            move |key: &K, value: &V, old: Option<A>| Ok(adder(key, value, old.unwrap_or_else(&initializer)));
        self.fold(Kind::Aggregate, add, subtractor)
    }

    fn fold<A: Data>(
        &self,
        kind: Kind,
        add: impl Fn(&K, &V, Option<A>) -> Result<A, BoxError> + Send + Sync + 'static,
        subtract: impl Fn(&K, &V, A) -> A + Send + Sync + 'static,
    ) -> Table<'b, K, A> {
        let operator = operator(move |Record { key, value, headers, .. }: Record<K, Regrouped<V>>, cx| {
            let Change { new, old } = &value.0;
            let step = |aggregate: Option<A>| {
                let aggregate = match old {
                    Some(old) => aggregate.map(|sum| subtract(&key, old, sum)).filter(|rest| !rest.is_null()),
                    None => aggregate,
                };
                match new {
                    Some(new) => add(&key, new, aggregate).map(Some),
                    None => Ok(aggregate),
                }
            };
            let store = cx.own_store();
            let bytes = encode_key(cx, store, &key)?.ok_or("the key of a group must not be null")?;
            let values = cx.data_contexts(store).1;
            cx.aggregate_row(cx.store(store).keys.of_table(&bytes)?, headers, &mut |row| {
                fold_bytes(&values, row, step)
            })
        });
        let topic_operators = [topics::sink::<K, Regrouped<V>>(), topics::source::<K, Regrouped<V>>()];
        Table::with_store(add_table_aggregation(
            self.handle,
            kind,
            operator,
            tables::emit::<K, A>,
            topic_operators,
        ))
    }
}

fn count<K, V>(_: &K, _: &V, count: Option<i64>) -> Result<i64, BoxError> {
    Ok(count.unwrap_or(0).wrapping_add(1))
}

fn reduce<K, V: Clone>(reducer: impl Fn(V, &V) -> V) -> impl Fn(&K, &V, Option<V>) -> Result<V, BoxError> {
    move |_, value, result| Ok(result.map_or_else(|| value.clone(), |result| reducer(result, value)))
}

/// An aggregation of a stream, with its types erased.
struct Aggregation {
    kind: Kind,
    operator: Operator,
    emitter: Emitter,
    repartition: Repartition,
    windows: Option<TimeWindows>,
    emits_on_close: bool,
}

impl Aggregation {
    fn add_after(self, grouped: Handle<'_>) -> Handle<'_> {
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
            parent = planner.repartition(&parent, topic_prefix, None, shared_by, self.repartition);
        }
        let node = planner.add_processor(name, self.operator, &[parent.node]);
        let kind = self
            .windows
            .map_or(Ok(StoreKind::KeyValue), |windows| window_store(windows, stored.retention_ms));
        let kind = kind.unwrap_or_else(|problem| {
            planner.reject(node, problem);
            StoreKind::KeyValue
        });
        let store = planner.define_store(stored, store_name, kind, true);
        planner.attach_store(node, store, self.emitter);
        planner.node(node).keeps_time = self.windows.is_some();
        planner.node(node).emits_on_close = self.emits_on_close;
        planner.tables.insert(node, TableKind::Aggregate);
        Planned { windows: self.windows, ..parent.followed_by(node) }
    }
}

fn window_store(windows: TimeWindows, retention_ms: Option<i64>) -> Result<StoreKind, String> {
    windows.validate()?;
    let minimum_ms = windows.size_ms.saturating_add(windows.grace_ms);
    let retention_ms = retention_ms.unwrap_or(minimum_ms);
    if retention_ms < minimum_ms {
        return Err(format!(
            "the retention must be at least the window size plus the grace period, or {minimum_ms} ms"
        ));
    }
    // With one segment for each window start, a scan returns the windows in the order in which they close.
    Ok(StoreKind::Window { retention_ms, segment_ms: windows.advance_ms, retains_duplicates: false })
}

fn add_table_aggregation(
    grouped: Handle<'_>,
    kind: Kind,
    operator: Operator,
    emitter: Emitter,
    [sink, source]: [Operator; 2],
) -> Handle<'_> {
    const PREFIX: &str = "KTABLE-AGGREGATE-";
    let step = grouped.step;
    grouped.then(move |planner, parent, mut qualifiers| {
        let stored = qualifiers.take_stored();
        let store_name = planner.store_name(&stored, PREFIX);
        let given = |suffix: &str| qualifiers.name.as_ref().map(|name| format!("{name}{suffix}"));
        let sink = (planner.name(given("-sink"), SINK_PREFIX), sink);
        let source = (planner.name(given("-source"), SOURCE_PREFIX), source);
        let name = planner.name(given(""), if kind == Kind::Reduce { "KTABLE-REDUCE-" } else { PREFIX });
        let topic = Topic {
            name: format!("{}-repartition", parent.group_name.as_ref().unwrap_or(&store_name)),
            kind: TopicKind::Repartition(None),
        };
        let shared_by = parent.group_name.is_some().then_some(step);
        let parent = planner
            .shared(shared_by, |planner| planner.add_repartition_topic(parent.node, topic, sink, source));
        let node = planner.add_processor(name, operator, &[parent.node]);
        let store = planner.define_store(stored, store_name, StoreKind::KeyValue, true);
        planner.attach_store(node, store, emitter);
        planner.tables.insert(node, TableKind::Aggregate);
        parent.followed_by(node)
    })
}
