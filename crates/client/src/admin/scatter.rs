//! The request loop that all admin calls share.
//!
//! The loop looks up the broker for each item, sends the requests to those brokers concurrently, and retries
//! the items that failed with a transient error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use futures_util::future::join_all;
use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::find_coordinator::FindCoordinatorRequest;
use klamm_protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use klamm_protocol::wire::AnyResponse;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::items::{ItemResults, Items};
use super::{Admin, AdminResults};
use crate::config::Key;
use crate::core::api::{AnyClientRequest, ClientRequest};
use crate::core::metadata::{Address, Hints};
use crate::core::timing::BackoffKind;
use crate::driver::cluster::{ConnectionKind, KeyType, Target};
use crate::driver::dialer::RequestLimits;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;
use crate::partition::{TopicPartition, to_wire_str};

/// The broker that must handle an item.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Route {
    /// Any broker. With KRaft, every broker forwards the requests that are meant for the controller.
    Any,
    /// Like `Any`, for a request that monitoring tools repeat. It must not hold up others while the quorum has no leader.
    Forwarded,
    Broker(i32),
    Leader(TopicPartition),
    Coordinator(KeyType, String),
}

impl Route {
    pub(super) fn group(id: &str) -> Self {
        Self::Coordinator(KeyType::Group, id.to_owned())
    }
}

/// The steps of a call that depend on its types. Both take the indexes of the items that one broker handles.
struct Call<'a> {
    build: &'a Build<'a>,
    read: &'a Read<'a>,
}

type Build<'a> = dyn Fn(&[usize]) -> Box<dyn AnyClientRequest> + Sync + 'a;
/// Stores the values of a response, and returns the error, if any, of each item.
type Read<'a> = dyn Fn(&[usize], AnyResponse) -> Vec<Option<Error>> + Sync + 'a;

impl Admin {
    pub(super) fn timeout_ms(&self) -> i32 {
        self.cluster.values.number(Key::RequestTimeoutMs)
    }

    pub(super) fn reads_committed(&self) -> bool {
        self.cluster.values.text(Key::IsolationLevel) == "read_committed"
    }

    fn limits(&self) -> RequestLimits {
        RequestLimits { extra_timeout_ms: self.extra_timeout_ms, ..RequestLimits::NONE }
    }

    fn send<R: ClientRequest>(
        &self,
        target: Target,
        request: R,
    ) -> BoxFuture<'static, Result<R::Response, Error>> {
        self.cluster.send_with_limits(target, ConnectionKind::Other, request, self.limits())
    }

    /// Sends one broker a request for the items with these indexes, and returns the error, if any, of each item.
    async fn attempt(
        &self,
        call: &Call<'_>,
        (target, kind): (Target, ConnectionKind),
        indexes: &[usize],
    ) -> Vec<Option<Error>> {
        match self.cluster.send_any(target, kind, (call.build)(indexes), self.limits()).await {
            Ok(response) => (call.read)(indexes, response),
            Err(error) => vec![Some(error); indexes.len()],
        }
    }

    /// Runs a call that has a separate result for each key.
    ///
    /// `route` picks the broker for a key. `build` creates the request for one broker and `read` decodes its
    /// response; both receive that broker's keys in sorted order.
    pub(super) async fn call_each<K: Ord + Clone + Send + Sync, T: Send, R: ClientRequest>(
        &self,
        keys: Vec<K>,
        route: impl Fn(&K) -> Route,
        build: impl Fn(&[K]) -> R + Sync,
        read: impl Fn(&[K], R::Response) -> ItemResults<K, T> + Sync,
    ) -> Result<AdminResults<K, T>, Error> {
        let items = Items::new(keys);
        let routes: Vec<_> = items.keys.iter().map(route).collect();
        let call = Call {
            build: &|indexes| Box::new(build(&items.keys_at(indexes))),
            read: &|indexes, response| {
                items.record(indexes, read(&items.keys_at(indexes), response.into_typed::<R>()))
            },
        };
        let failures = self.scatter(&routes, &call).await?;
        Ok(items.finish(failures))
    }

    /// Sends a single request, with retries, and decodes its response with `read`.
    pub(super) async fn call_one<T: Send, R: ClientRequest>(
        &self,
        route: Route,
        request: R,
        read: impl Fn(R::Response) -> Result<T, Error> + Sync,
    ) -> Result<T, Error> {
        let value = Mutex::new(None);
        let store = |decoded| *value.lock().ignore_poison() = Some(decoded);
        let call = Call {
            build: &|_| Box::new(request.clone()),
            read: &|_, response| vec![read(response.into_typed::<R>()).map(store).err()],
        };
        if let Some(error) = self.scatter(&[route], &call).await?.remove(&0) {
            return Err(error);
        }
        Ok(value.lock().ignore_poison().take().expect("an item without an error has a value"))
    }

    /// Sends the same request to every live broker.
    pub(super) async fn call_all_brokers<T: Send, R: ClientRequest>(
        &self,
        request: R,
        read: impl Fn(i32, R::Response) -> Result<T, Error> + Sync,
    ) -> Result<AdminResults<i32, T>, Error> {
        let ids = self.describe_cluster().await?.brokers.iter().map(|broker| broker.id).collect();
        self.call_each(
            ids,
            |id| Route::Broker(*id),
            |_| request.clone(),
            |ids, response| Ok(vec![(ids[0], read(ids[0], response))]),
        )
        .await
    }

    /// Runs the request loop until `default.api.timeout.ms` passes, and returns the error of each failed item
    /// by index.
    ///
    /// The call as a whole fails if every item failed without an error code from a broker.
    fn scatter<'a>(
        &'a self,
        routes: &'a [Route],
        call: &'a Call<'_>,
    ) -> BoxFuture<'a, Result<BTreeMap<usize, Error>, Error>> {
        Box::pin(async move {
            let runtime = &self.cluster.runtime;
            let limit_ms =
                self.cluster.values.number::<u64>(Key::DefaultApiTimeoutMs) + self.extra_timeout_ms;
            let limit_ms = limit_ms.min(self.time_limit_ms);
            let pending = Mutex::new((0..routes.len()).map(|index| (index, None)).collect_ordered());
            let source = self.cluster.source();
            let rounds = self.run_rounds(routes, call, &pending);
            // The next call must not wait for the same broker again.
            if runtime.timeout_at(runtime.mono().plus_ms(limit_ms), rounds).await.is_none()
                && routes == [Route::Any]
            {
                self.cluster.avoid(&source);
            }

            let final_error = |last: Option<Error>| match last {
                Some(error) if !is_transient(&error) || self.leader.is_some() => error,
                last => Error::timed_out(
                    "default.api.timeout.ms",
                    limit_ms,
                    last.or_else(|| self.cluster.view().failure.clone()),
                ),
            };
            let failures: BTreeMap<_, _> = std::mem::take(&mut *pending.lock().ignore_poison())
                .into_iter()
                .map(|(index, last)| (index, final_error(last)))
                .collect_ordered();

            let call_failed =
                failures.len() == routes.len() && failures.values().all(|error| error.code().is_none());
            match failures.values().next() {
                Some(error) if call_failed => Err(error.clone()),
                _ => Ok(failures),
            }
        })
    }

    /// Sends rounds of requests until no item is left to retry.
    ///
    /// `pending` holds the items that have no value yet, each with its most recent error.
    async fn run_rounds(
        &self,
        routes: &[Route],
        call: &Call<'_>,
        pending: &Mutex<BTreeMap<usize, Option<Error>>>,
    ) {
        let mut backoff = self.cluster.backoff(BackoffKind::Retry);
        let record_outcome = |index, error: Option<Error>| {
            if error.is_some() {
                pending.lock().ignore_poison().insert(index, error);
            } else {
                pending.lock().ignore_poison().remove(&index);
            }
        };

        let is_forwarded = routes == [Route::Forwarded] && !self.cluster.values.addresses_controllers();
        let kind = if is_forwarded { ConnectionKind::Forwarded } else { ConnectionKind::Other };

        for round in 0.. {
            let should_attempt = |(index, last): (&usize, &Option<Error>)| {
                last.as_ref().is_none_or(is_transient).then(|| (*index, last.as_ref().map(Error::wire_code)))
            };
            let items: Vec<_> = pending.lock().ignore_poison().iter().filter_map(should_attempt).collect();
            match items.first() {
                None => return,
                Some((_, None)) => {}
                Some(_) if self.leader.is_some() => return,
                Some(_) => self.cluster.runtime.sleep_until(backoff.fail(self.cluster.runtime.mono())).await,
            }

            let addresses = self
                .resolve_routes(items.iter().map(|(index, _)| routes[*index].clone()).collect_ordered())
                .await;
            let mut batches = BTreeMap::<_, Vec<_>>::new();
            for (index, last) in items {
                let target = match &routes[index] {
                    // New metadata directs the next attempt to the active controller.
                    Route::Any | Route::Forwarded
                        if last.is_some() && self.cluster.values.addresses_controllers() =>
                    {
                        self.cluster.hint(Hints { is_stale: true, ..Hints::default() });
                        Ok(Target::Any)
                    }
                    // In a ZooKeeper cluster, one of the brokers is the controller.
                    Route::Any | Route::Forwarded if last == Some(Code::NotController) => {
                        self.cluster.hint(Hints { is_stale: true, ..Hints::default() });
                        Ok(Target::Broker(self.cluster.view().controller))
                    }
                    // The previous broker may be cut off from the controller.
                    Route::Forwarded if last.is_some() => {
                        let id = self.cluster.view().brokers.keys().cycle().nth(round).copied();
                        Ok(id.map_or(Target::Any, Target::Broker))
                    }
                    Route::Any | Route::Forwarded => Ok(Target::Any),
                    Route::Broker(id) => Ok(Target::Broker(*id)),
                    other => addresses[other].clone().map(Target::Address),
                };
                match target {
                    Ok(target) => batches.entry(target).or_default().push(index),
                    Err(error) => record_outcome(index, Some(error)),
                }
            }

            let send_batch = |(target, indexes): (Target, Vec<usize>)| async move {
                let mut errors = self.attempt(call, (target.clone(), kind), &indexes).await;
                // Old versions of some requests accept only one item, so send the items one by one.
                if let [Some(Error::Unsupported { .. }), _, ..] = errors[..] {
                    errors = join_all(
                        indexes.chunks(1).map(|index| self.attempt(call, (target.clone(), kind), index)),
                    )
                    .await
                    .concat();
                }
                for (index, error) in indexes.into_iter().zip(errors) {
                    record_outcome(index, error);
                }
            };
            join_all(batches.into_iter().map(send_batch)).await;
        }
    }

    /// Looks up the current addresses of partition leaders and coordinators.
    async fn resolve_routes(&self, routes: BTreeSet<Route>) -> BTreeMap<Route, Result<Address, Error>> {
        let mut partitions = Vec::new();
        let mut keys = BTreeMap::<_, Vec<_>>::new();
        let mut resolved = BTreeMap::new();
        for route in routes {
            match route {
                Route::Leader(topic_partition) => partitions.push(topic_partition),
                Route::Coordinator(key_type, key) => keys.entry(key_type).or_default().push(key),
                Route::Any | Route::Forwarded | Route::Broker(_) => {}
            }
        }

        if !partitions.is_empty() {
            resolved = self.find_leaders(partitions).await;
        }

        for (key_type, keys) in keys {
            let mut addresses = self.find_coordinators(key_type, &keys).await;
            // Before version 4, a request can name only one key.
            if let [Err(Error::Unsupported { .. }), _, ..] = addresses[..] {
                let single_lookups: Vec<_> =
                    keys.chunks(1).map(|key| self.find_coordinators(key_type, key)).collect();
                addresses = join_all(single_lookups).await.concat();
            }
            resolved.extend(keys.into_iter().map(|key| Route::Coordinator(key_type, key)).zip(addresses));
        }
        resolved
    }

    async fn find_leaders(&self, partitions: Vec<TopicPartition>) -> BTreeMap<Route, Result<Address, Error>> {
        if let Some(leader) = &self.leader {
            return partitions
                .into_iter()
                .map(|partition| (Route::Leader(partition), Ok(leader.clone())))
                .collect_ordered();
        }

        let request = metadata_request(
            partitions.iter().map(|topic_partition| &topic_partition.topic).collect_ordered::<BTreeSet<_>>(),
        );
        let response = self.send(Target::Any, request).await;

        let topics = response.iter().flat_map(|response| &response.topics).map(|topic| {
            let leaders: BTreeMap<_, _> = topic
                .partitions
                .iter()
                .map(|partition| (partition.partition_index, partition.leader_id))
                .collect_ordered();
            (topic.name.as_deref().unwrap_or_default(), (topic.error_code, leaders))
        });
        let topics: BTreeMap<_, _> = topics.collect_ordered();

        let leader = |topic_partition: &TopicPartition| {
            let brokers = &response.as_ref().map_err(Clone::clone)?.brokers;
            let (code, leaders) = topics
                .get(&*topic_partition.topic)
                .ok_or_else(|| Error::missing_from_response(topic_partition))?;
            Error::check(*code, topic_partition, None)?;
            let id = leaders
                .get(&topic_partition.partition)
                .ok_or_else(|| Error::refused(Code::UnknownTopicOrPartition, topic_partition, None))?;
            let broker = brokers
                .iter()
                .find(|broker| broker.node_id == *id)
                .ok_or_else(|| Error::refused(Code::LeaderNotAvailable, topic_partition, None))?;
            Ok(Address::new(&broker.host, broker.port))
        };

        partitions
            .iter()
            .map(|topic_partition| (Route::Leader(topic_partition.clone()), leader(topic_partition)))
            .collect_ordered()
    }

    async fn find_coordinators(&self, key_type: KeyType, keys: &[String]) -> Vec<Result<Address, Error>> {
        let request = FindCoordinatorRequest {
            key_type: key_type as i8,
            coordinator_keys: keys.iter().map(to_wire_str).collect(),
            ..Default::default()
        };
        let response = self.send(Target::Any, request).await;
        let coordinators: BTreeMap<_, _> = response
            .iter()
            .flat_map(|response| &response.coordinators)
            .map(|coordinator| (&*coordinator.key, coordinator))
            .collect_ordered();
        let address = |key: &String| {
            response.as_ref().map_err(Clone::clone)?;
            let coordinator = coordinators
                .get(&**key)
                .or(coordinators.get(""))
                .ok_or_else(|| Error::missing_from_response(key))?;
            Error::check(coordinator.error_code, key, coordinator.error_message.as_deref())
                .map(|()| Address::new(&coordinator.host, coordinator.port))
        };
        keys.iter().map(address).collect()
    }
}

/// Returns whether an admin call should retry after `error`.
///
/// Some errors that other clients retry, such as an unknown topic or a failed disk, are a final result for an
/// administrator.
fn is_transient(error: &Error) -> bool {
    error.is_retriable()
        && !matches!(
            error.wire_code(),
            Code::UnknownTopicOrPartition
                | Code::UnknownTopicId
                | Code::KafkaStorageError
                | Code::RebalanceInProgress
                | Code::ReplicaNotAvailable
        )
}

/// Builds a metadata request for these topics that does not create them automatically.
pub(super) fn metadata_request(topics: impl IntoIterator<Item: AsRef<str>>) -> MetadataRequest {
    let topics = topics
        .into_iter()
        .map(|name| MetadataRequestTopic { name: Some(to_wire_str(name)), ..Default::default() });
    MetadataRequest { topics: Some(topics.collect()), allow_auto_topic_creation: false, ..Default::default() }
}

/// Builds the result for one item of a response: `value` if `code` is 0, and otherwise the error.
pub(super) fn item<K: std::fmt::Display, T>(
    key: K,
    code: i16,
    message: Option<&str>,
    value: T,
) -> (K, Result<T, Error>) {
    let result = Error::check(code, &key, message).map(|()| value);
    (key, result)
}

/// Collects the per-partition results of a response that nests partitions within topics.
///
/// The arguments are the list of topics, the fields of a topic that hold its name and its partitions, and
/// then expressions for each partition's index, error message and value.
macro_rules! partitions {
    ($topics:expr, $name:ident, $partitions:ident, |$entry:ident| $index:expr, $message:expr, $value:expr) => {
        Ok($topics
            .iter()
            .flat_map(|topic| {
                topic.$partitions.iter().map(|$entry| {
                    super::scatter::item(
                        TopicPartition::new(&topic.$name, $index),
                        $entry.error_code,
                        $message,
                        $value,
                    )
                })
            })
            .collect())
    };
}
pub(super) use partitions;
