//! Combines the concurrent calls to one node into one request.
//!
//! A call that finds no request in flight is sent at once. The calls that arrive in the meantime form the next request. The
//! number of connections therefore does not grow with the number of callers. This module does not retry.
//!
//! **Invariants:** a request has at most one item for each key. A request that takes long delays later calls by at most
//! [`OVERTAKE_AFTER_MS`]. An item whose caller is gone is not sent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::future::BoxFuture;
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_util::sync::Poison;
use tokio::sync::oneshot;

/// After this long without a response, the next request goes over another connection.
const OVERTAKE_AFTER_MS: u64 = 250;
/// The most items in one request.
const ITEMS_MAX: usize = 1_000;

/// One caller's part of a request.
pub(crate) trait Item: Send + 'static {
    /// The value by which a response refers to an item.
    type Key: Ord + Send;
    /// The part of the response for one item.
    type Reply: Send + 'static;

    fn key(&self) -> Self::Key;
}

/// The replies in a response, or the error that applies to all items.
pub(crate) type Replies<T> = Result<BTreeMap<<T as Item>::Key, <T as Item>::Reply>, ErrorCode>;

/// The calls of one API that wait to be sent. A node has an entry for as long as a task sends its calls.
pub(crate) struct Batches<T: Item>(Arc<Mutex<BTreeMap<NodeId, Vec<Call<T>>>>>);

struct Call<T: Item> {
    item: T,
    reply: oneshot::Sender<Result<T::Reply, ErrorCode>>,
}

impl<T: Item> Default for Batches<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Item> Batches<T> {
    /// Sends `item` to `node`, and returns its reply. All callers must pass an equivalent `send`, which makes one request.
    pub(crate) async fn call(
        &self,
        host: &Host,
        node: NodeId,
        item: T,
        send: impl Fn(Vec<T>) -> BoxFuture<'static, Replies<T>> + Send + 'static,
    ) -> Result<T::Reply, ErrorCode> {
        let (reply, receiver) = oneshot::channel();
        let has_task = {
            let mut queues = self.queues();
            let has_task = queues.contains_key(&node);
            queues.entry(node).or_default().push(Call { item, reply });
            has_task
        };

        if !has_task {
            host.spawn("batched requests", Self(self.0.clone()).send_queued(host.clone(), node, send));
        }
        receiver.await.unwrap_or(Err(ErrorCode::NetworkException))
    }

    async fn send_queued(
        self,
        host: Host,
        node: NodeId,
        send: impl Fn(Vec<T>) -> BoxFuture<'static, Replies<T>>,
    ) {
        while let Some(calls) = self.take(node) {
            let split = |Call { item, reply }: Call<T>| {
                let caller = (item.key(), reply);
                (item, caller)
            };
            let (items, callers): (Vec<T>, Vec<_>) = calls.into_iter().map(split).unzip();
            let response = send(items);
            let mut exchange = Box::pin(async move {
                let mut replies = response.await;
                for (key, caller) in callers {
                    let replies = replies.as_mut().map_err(|error| *error);
                    // The caller may have gone away.
                    let _ = caller.send(
                        replies.and_then(|replies| replies.remove(&key).ok_or(ErrorCode::NetworkException)),
                    );
                }
            });

            tokio::select! { biased;
                () = &mut exchange => {}
                () = host.sleep_until(host.mono().plus_ms(OVERTAKE_AFTER_MS)) => host.spawn("slow request", exchange),
            }
        }
    }

    /// Takes the calls for the next request. If there are none, the task for `node` must end.
    fn take(&self, node: NodeId) -> Option<Vec<Call<T>>> {
        let mut queues = self.queues();
        let queue = queues.get_mut(&node).expect("only the node's task removes its queue");
        queue.retain(|call| !call.reply.is_closed());
        if queue.is_empty() {
            queues.remove(&node);
            return None;
        }

        let mut keys = BTreeSet::new();
        Some(queue.extract_if(.., |call| keys.len() < ITEMS_MAX && keys.insert(call.item.key())).collect())
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<NodeId, Vec<Call<T>>>> {
        self.0.lock().unpoisoned()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use klamm_host::sim;

    use super::*;

    /// An item whose request takes at least this many milliseconds. The peer leaves 13 out of its response.
    struct Delay(u64);

    impl Item for Delay {
        type Key = u64;
        type Reply = u64;

        fn key(&self) -> u64 {
            self.0
        }
    }

    type Outcome = (Result<u64, ErrorCode>, u64);

    /// Makes each call at its time. Returns the reply and the end time of each call, and the requests.
    fn run(calls: &'static [(u64, u64)]) -> (Vec<Outcome>, Vec<Vec<u64>>) {
        let scenario = |host: sim::SimHost| async move {
            let batches = Batches::<Delay>::default();
            let requests = Arc::<Mutex<Vec<Vec<u64>>>>::default();
            let start = host.mono();
            let call = async |(at_ms, delay_ms): &(u64, u64)| {
                let peer = host.clone();
                let requests = requests.clone();
                let send = move |items: Vec<Delay>| -> BoxFuture<'static, Replies<Delay>> {
                    let delays: Vec<u64> = items.iter().map(Item::key).collect();
                    requests.lock().unwrap().push(delays.clone());
                    let handled = peer.sleep_until(peer.mono().plus_ms(*delays.iter().max().unwrap()));
                    Box::pin(async move {
                        handled.await;
                        Ok(delays
                            .into_iter()
                            .filter(|delay| *delay != 13)
                            .map(|delay| (delay, delay))
                            .collect())
                    })
                };

                host.sleep_until(start.plus_ms(*at_ms)).await;
                (batches.call(&host, NodeId(2), Delay(*delay_ms), send).await, host.mono().since_ms(start))
            };

            let outcomes = join_all(calls.iter().map(call)).await;
            let requests = requests.lock().unwrap().clone();
            (outcomes, requests)
        };
        sim::run(1, scenario).0
    }

    #[test]
    fn calls_during_a_request_share_the_next_one_unless_their_keys_are_equal() {
        let (outcomes, requests) = run(&[(0, 10), (2, 5), (3, 6), (4, 5), (5, 13)]);
        assert_eq!(requests, [vec![10], vec![5, 6, 13], vec![5]]);
        let replies: Vec<_> = outcomes.into_iter().map(|(reply, _)| reply).collect();
        assert_eq!(replies, [Ok(10), Ok(5), Ok(6), Ok(5), Err(ErrorCode::NetworkException)]);
    }

    #[test]
    fn a_slow_request_is_overtaken() {
        let (outcomes, _) = run(&[(0, 30_000), (2, 5), (1_000, 6)]);
        assert_eq!(outcomes, [(Ok(30_000), 30_000), (Ok(5), OVERTAKE_AFTER_MS + 5), (Ok(6), 1_006)]);
    }
}
