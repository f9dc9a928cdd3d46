//! Reads the stores of a running instance.
//!
//! A store is only ever touched by its worker. A query is therefore sent to every worker, which runs it between two
//! records.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{RangeBounds, RangeInclusive};
use std::sync::Arc;

use klamm_client::partition_of;
use klamm_client::runtime::BoxFuture;
use tokio::sync::{mpsc, oneshot};

use crate::data::{BoxError, Data, DataContext, Windowed};
use crate::error::{Error, QueryError};
use crate::processor::key_bounds;
use crate::state::{Cursor, Row, Store, StoreId, StoreKey, Visibility};
use crate::worker::{Instance, Query, Started, TaskView};

/// Reads one instance's part of a key-value store. [`Streams::key_value_store`](crate::Streams::key_value_store)
/// returns it. It can be cloned and used from any task.
///
/// Queries see uncommitted writes, unless `default.interactive.query.isolation.level` is `read_committed`.
pub struct KeyValueQuery<K, V>(StoreQuery, PhantomData<fn() -> (K, V)>);

impl<K: Data, V: Data> KeyValueQuery<K, V> {
    pub(crate) fn new(store: StoreQuery) -> Self {
        Self(store, PhantomData)
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// Returns [`QueryError::Elsewhere`] if another instance has the key's partition, and [`QueryError::Restoring`]
    /// if this instance does not have it ready yet.
    pub async fn get(&self, key: impl Into<K>) -> Result<Option<V>, QueryError> {
        let Some(key) = self.0.encode_key(&key.into())? else { return Ok(None) };
        let ignores_window =
            self.0.instance.app.graph.partitions_without_window(self.0.store, self.0.subtopology);
        let partition_bytes =
            key.len().saturating_sub(if ignores_window { K::UNPARTITIONED_BYTES } else { 0 });
        let rows = self.0.run(Request::Get(key, partition_bytes)).await?;
        Ok(self.0.decode::<K, V>(rows)?.pop().map(|(_, value)| value))
    }

    /// Returns up to `limit` of this instance's rows whose keys are in `keys`, sorted by the bytes of their keys. Pass
    /// `..` for all keys.
    ///
    /// # Errors
    ///
    /// Returns [`QueryError::Restoring`] if any of this instance's parts of the store is not ready.
    pub async fn range(&self, keys: impl RangeBounds<K>, limit: usize) -> Result<Vec<(K, V)>, QueryError> {
        let (from, until) =
            key_bounds(&DataContext::key(self.0.topic(), None), keys).map_err(QueryError::Failed)?;
        self.0.decode(self.0.run(Request::Range { from, until, limit }).await?)
    }
}

/// Reads one instance's part of a window store. [`Streams::window_store`](crate::Streams::window_store) returns it.
///
/// It behaves like [`KeyValueQuery`]. Windows that are older than the store's retention are not returned.
pub struct WindowQuery<K, V>(StoreQuery, PhantomData<fn() -> (K, V)>);

impl<K: Data, V: Data> WindowQuery<K, V> {
    pub(crate) fn new(store: StoreQuery) -> Self {
        Self(store, PhantomData)
    }

    /// Returns the value of a key in the window that begins at `start`.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`KeyValueQuery::get`].
    pub async fn get(&self, key: impl Into<K>, start: i64) -> Result<Option<V>, QueryError> {
        Ok(self.fetch(key, start..=start).await?.into_iter().next().map(|(_, value)| value))
    }

    /// Returns the start and the value of each of a key's windows that begin in `starts`, from the oldest on.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`KeyValueQuery::get`].
    pub async fn fetch(
        &self,
        key: impl Into<K>,
        starts: RangeInclusive<i64>,
    ) -> Result<Vec<(i64, V)>, QueryError> {
        let Some(key) = self.0.encode_key(&key.into())? else { return Ok(Vec::new()) };
        let rows = self.0.decode::<Windowed<K>, V>(self.0.run(Request::Fetch(key, starts)).await?)?;
        Ok(rows.into_iter().map(|(window, value)| (window.start, value)).collect())
    }

    /// Returns up to `limit` of this instance's windows that begin in `starts`. Those of a windowed aggregate are
    /// sorted by their starts and then by their keys.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`KeyValueQuery::range`].
    pub async fn fetch_all(
        &self,
        starts: RangeInclusive<i64>,
        limit: usize,
    ) -> Result<Vec<(Windowed<K>, V)>, QueryError> {
        self.0.decode(self.0.run(Request::FetchAll { starts, limit }).await?)
    }
}

macro_rules! clone_and_debug {
    ($($type:ident),*) => {$(
        impl<K, V> Clone for $type<K, V> {
            fn clone(&self) -> Self {
                Self(self.0.clone(), PhantomData)
            }
        }

        impl<K, V> fmt::Debug for $type<K, V> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($type)).field(&self.0.name()).finish()
            }
        }
    )*};
}
clone_and_debug!(KeyValueQuery, WindowQuery);

pub(crate) enum Request {
    /// A key, and the number of its bytes that determine its partition.
    Get(Vec<u8>, usize),
    Range {
        from: Vec<u8>,
        until: Option<Vec<u8>>,
        limit: usize,
    },
    Fetch(Vec<u8>, RangeInclusive<i64>),
    FetchAll {
        starts: RangeInclusive<i64>,
        limit: usize,
    },
}

/// A row of a result. Rows sort as they do in their store.
pub(crate) struct FoundRow {
    sort_key: StoreKey,
    pub(crate) key: Vec<u8>,
    pub(crate) row: Row,
}

impl Request {
    /// Appends the rows that one task's store has.
    pub(crate) fn read(
        &self,
        store: &Store,
        visibility: Visibility,
        rows: &mut Vec<FoundRow>,
    ) -> Result<(), Error> {
        let mut cursor = match self {
            Self::Get(key, _) => {
                let Ok(sort_key) = store.keys.of_table(key) else { return Ok(()) };
                rows.extend(store.get(&sort_key, visibility)?.map(|row| FoundRow {
                    sort_key,
                    key: key.clone(),
                    row,
                }));
                return Ok(());
            }
            Self::Range { from, until, .. } => {
                Cursor::new(store.keys.key_range(from, until.as_deref()), false, visibility)
            }
            Self::Fetch(key, starts) => store.key_windows(key, starts.clone(), visibility),
            Self::FetchAll { starts, .. } => {
                store.all_windows(store.retained(starts.clone(), visibility), visibility)
            }
        };
        for _ in 0..self.limit() {
            let Some((sort_key, row)) = cursor.next(store)? else { break };
            let key = store.keys.changelog_to_table(&store.keys.to_changelog(&sort_key)).to_vec();
            rows.push(FoundRow { sort_key, key, row });
        }
        self.sort_and_limit(rows);
        Ok(())
    }

    fn sort_and_limit(&self, rows: &mut Vec<FoundRow>) {
        rows.sort_by(|one, other| one.sort_key.cmp(&other.sort_key));
        rows.truncate(self.limit());
    }

    fn limit(&self) -> usize {
        match self {
            Self::Get(..) | Self::Fetch(..) => usize::MAX,
            Self::Range { limit, .. } | Self::FetchAll { limit, .. } => *limit,
        }
    }

    /// Returns the bytes that determine the partition, if the request is about one key.
    fn partition_key(&self) -> Option<&[u8]> {
        match self {
            Self::Get(key, partition_bytes) => Some(&key[..*partition_bytes]),
            Self::Fetch(key, _) => Some(key),
            Self::Range { .. } | Self::FetchAll { .. } => None,
        }
    }
}

/// Decodes the rows of a store whose changelog is `topic`.
pub(crate) fn decode_rows<K: Data, V: Data>(
    topic: &str,
    rows: Vec<FoundRow>,
) -> Result<Vec<(K, V)>, BoxError> {
    let decode = |found: FoundRow| {
        let key = K::decode(&found.key, &DataContext::key(topic, None))?;
        Ok((key, V::decode(found.row.value(), &DataContext::value(topic, None))?))
    };
    rows.into_iter().map(decode).collect()
}

/// What one worker, or all of them, have found.
#[derive(Default)]
struct Response {
    rows: Vec<FoundRow>,
    ready_partitions: Vec<i32>,
    restoring_partitions: Vec<i32>,
    is_unassigned: bool,
}

/// The part of a query handle that does not depend on its types.
#[derive(Clone)]
pub(crate) struct StoreQuery {
    instance: Arc<Instance>,
    workers: Arc<[mpsc::Sender<Query>]>,
    store: StoreId,
    subtopology: usize,
}

impl StoreQuery {
    pub(crate) fn new(started: &Started, name: &str, kind: &'static str) -> Result<Self, QueryError> {
        let graph = &started.instance.app.graph;
        let store = graph
            .find_store(name, kind)
            .ok_or_else(|| QueryError::UnknownStore { store: name.to_owned(), kind })?;
        let subtopology =
            graph.subtopologies.iter().position(|subtopology| subtopology.stores.contains(&store));
        let subtopology = subtopology.expect("every store belongs to a subtopology");
        Ok(Self {
            instance: started.instance.clone(),
            workers: started.queries.clone().into(),
            store,
            subtopology,
        })
    }

    fn name(&self) -> &str {
        &self.instance.app.graph.stores[self.store].name
    }

    fn topic(&self) -> &str {
        &self.instance.app.changelogs[self.store]
    }

    fn encode_key<K: Data>(&self, key: &K) -> Result<Option<Vec<u8>>, QueryError> {
        DataContext::key(self.topic(), None).encode(key).map_err(QueryError::Failed)
    }

    fn decode<K: Data, V: Data>(&self, rows: Vec<FoundRow>) -> Result<Vec<(K, V)>, QueryError> {
        decode_rows(self.topic(), rows).map_err(QueryError::Failed)
    }

    fn run(&self, request: Request) -> BoxFuture<'_, Result<Vec<FoundRow>, QueryError>> {
        Box::pin(async move {
            let request = Arc::new(request);
            let runtime = &self.instance.runtime;
            let limit_ms = self.instance.settings.clients.api_timeout_ms;
            let response =
                runtime.timeout_at(runtime.mono().plus_ms(limit_ms), self.ask_workers(&request)).await;
            let mut response = response.ok_or(QueryError::TimedOut(limit_ms))??;
            request.sort_and_limit(&mut response.rows);
            self.check_complete(&request, &response)?;
            Ok(response.rows)
        })
    }

    /// Fails if the rows may be in a partition that was not searched.
    ///
    /// Every local partition is searched, so that a key is found even if its producer used another partitioner.
    fn check_complete(&self, request: &Request, response: &Response) -> Result<(), QueryError> {
        let store = self.name().to_owned();
        let task_count = self.instance.task_count(self.subtopology);
        let is_ready = match request.partition_key().map(|key| partition_of(key, task_count)) {
            None => response.restoring_partitions.is_empty() && !response.is_unassigned,
            Some(partition)
                if !response.rows.is_empty() || response.ready_partitions.contains(&partition) =>
            {
                true
            }
            Some(partition)
                if response.is_unassigned || response.restoring_partitions.contains(&partition) =>
            {
                false
            }
            Some(partition) => return Err(QueryError::Elsewhere { store, partition }),
        };
        if is_ready { Ok(()) } else { Err(QueryError::Restoring(store)) }
    }

    async fn ask_workers(&self, request: &Arc<Request>) -> Result<Response, QueryError> {
        let mut pending = Vec::new();
        for worker in self.workers.iter() {
            let (sender, receiver) = oneshot::channel();
            let this = self.clone();
            let request = request.clone();
            let query: Query = Box::new(move |view| _ = sender.send(this.answer(&request, view)));
            worker.send(query).await.map_err(|_| QueryError::Stopped)?;
            pending.push(receiver);
        }
        let mut all = Response::default();
        for receiver in pending {
            let response = receiver
                .await
                .map_err(|_| QueryError::Stopped)?
                .map_err(|error| QueryError::Failed(error.into()))?;
            all.rows.extend(response.rows);
            all.ready_partitions.extend(response.ready_partitions);
            all.restoring_partitions.extend(response.restoring_partitions);
            all.is_unassigned |= response.is_unassigned;
        }
        Ok(all)
    }

    /// Runs on a worker.
    fn answer(&self, request: &Request, view: &TaskView<'_>) -> Result<Response, Error> {
        let visibility = if self.instance.settings.queries_read_committed {
            Visibility::Committed
        } else {
            Visibility::Latest
        };
        let mut response = Response { is_unassigned: !view.is_assigned, ..Response::default() };
        for (id, state) in view.tasks.iter().filter(|(id, _)| id.subtopology as usize == self.subtopology) {
            match state {
                Some(state) => {
                    request.read(state.store(self.store), visibility, &mut response.rows)?;
                    response.ready_partitions.push(id.partition);
                }
                None => response.restoring_partitions.push(id.partition),
            }
        }
        Ok(response)
    }
}
