//! Runs the many writes of one request or transaction with bounded concurrency.
//!
//! This module does not retry, and it does not order the writes that are in flight together.
//!
//! **Invariants:** at most [`IN_FLIGHT_MAX`] futures exist at once, however many are requested. Other tasks
//! can run between two chunks. Results are returned in input order.

use std::future::Future;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use klamm_host::Host;

/// Large enough for one flush to cover many writes, and small enough that a request with millions of entries
/// needs little memory.
const IN_FLIGHT_MAX: usize = 256;

/// How long the transactions of one request wait for a slow one among them.
const SHARED_WAIT_MS: u64 = 500;

/// Creates and runs `futures` one chunk at a time, and returns their results in order. All futures of a chunk
/// are started, in order, before this function first waits.
pub(crate) async fn in_chunks<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut futures = futures.into_iter();
    let mut results = Vec::with_capacity(futures.size_hint().0);
    loop {
        let before = results.len();
        results.extend(join_all(futures.by_ref().take(IN_FLIGHT_MAX)).await);
        if results.len() - before < IN_FLIGHT_MAX {
            return results;
        }
        // Futures that fail immediately never yield, so without this the loop could monopolize a network
        // worker.
        tokio::task::yield_now().await;
    }
}

/// Runs the `futures` of a request with several transactions, in which transaction `n` has the next `counts[n]` of them.
///
/// A transaction that is stuck must not hold up the others. Once some have finished, the remaining futures are therefore
/// abandoned when none finishes for [`SHARED_WAIT_MS`]. They never get more than `timeout_ms` in all. An abandoned future has
/// no result.
pub(crate) async fn run_transactions<F: Future>(
    host: &Host,
    counts: &[usize],
    futures: impl IntoIterator<Item = F>,
    timeout_ms: u64,
) -> Vec<Option<F::Output>> {
    let mut results: Vec<Option<F::Output>> = (0..counts.iter().sum()).map(|_| None).collect();
    let mut unstarted = futures.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let deadline = host.mono().plus_ms(timeout_ms);

    let mut has_progressed = false;
    let mut check_at = host.mono().plus_ms(SHARED_WAIT_MS).min(deadline);
    loop {
        for (position, future) in unstarted.by_ref().take(IN_FLIGHT_MAX - running.len()) {
            running.push(numbered(position, future));
        }

        tokio::select! { biased;
            finished = running.next() => {
                let Some((position, result)) = finished else { return results };
                results[position] = Some(result);
                has_progressed = true;
                // Futures that fail immediately never yield.
                tokio::task::coop::consume_budget().await;
            }
            () = host.sleep_until(check_at) => {
                let is_stuck = !std::mem::take(&mut has_progressed) && has_finished_one(counts, &results);
                if is_stuck || check_at == deadline {
                    return results;
                }
                check_at = host.mono().plus_ms(SHARED_WAIT_MS).min(deadline);
            }
        }
    }
}

async fn numbered<F: Future>(position: usize, future: F) -> (usize, F::Output) {
    (position, future.await)
}

fn has_finished_one<T>(counts: &[usize], results: &[Option<T>]) -> bool {
    let mut end = 0;
    counts.iter().any(|count| {
        end += count;
        *count > 0 && results[end - count..end].iter().all(Option::is_some)
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::Poll;

    use super::*;
    use klamm_host::sim;

    #[test]
    fn finished_transactions_do_not_wait_long_for_a_stuck_one() {
        sim::run(1, |host| async move {
            let run = async |counts: &[usize], delays_ms: &[u64]| {
                let start = host.mono();
                let futures = delays_ms.iter().map(|delay_ms| host.sleep_until(start.plus_ms(*delay_ms)));
                let results = run_transactions(&host, counts, futures, 30_000).await;
                (results.iter().flatten().count(), host.mono().since_ms(start))
            };

            assert_eq!(run(&[1, 2], &[0, 7, 9]).await, (3, 9));
            assert_eq!(run(&[1, 2], &[5, 7, 99_000]).await, (2, 2 * SHARED_WAIT_MS));
            assert_eq!(run(&[1; 4], &[400, 800, 1_200, 1_600]).await, (4, 1_600), "a slow disk is not stuck");
            let many = Vec::from_iter([99_000].into_iter().chain([5; 999]));
            assert_eq!(run(&[1; 1_000], &many).await, (999, 2 * SHARED_WAIT_MS));
            assert_eq!(
                run(&[2], &[5, 9_000]).await,
                (2, 9_000),
                "a single transaction has the whole timeout"
            );
            assert_eq!(run(&[1, 2], &[99_000, 7, 99_000]).await, (1, 30_000));
        });
    }

    #[test]
    fn one_chunk_is_in_flight_at_a_time_and_results_keep_their_order() {
        sim::run(1, |_host| async {
            for count in [0, 1, IN_FLIGHT_MAX - 1, IN_FLIGHT_MAX, IN_FLIGHT_MAX + 1, 10 * IN_FLIGHT_MAX] {
                let in_flight = &Cell::new(0);
                let peak = &Cell::new(0);
                let polls = &Cell::new(0);
                let futures = (0..count).map(|index| {
                    in_flight.set(in_flight.get() + 1);
                    peak.set(peak.get().max(in_flight.get()));
                    let mut polls_left = index % 7;
                    let delay = std::future::poll_fn(move |cx| {
                        polls.set(polls.get() + 1);
                        if polls_left == 0 {
                            return Poll::Ready(());
                        }
                        polls_left -= 1;
                        cx.waker().wake_by_ref();
                        Poll::Pending
                    });
                    async move {
                        delay.await;
                        in_flight.set(in_flight.get() - 1);
                        index
                    }
                });

                assert_eq!(in_chunks(futures).await, (0..count).collect::<Vec<_>>());
                assert_eq!(peak.get(), count.min(IN_FLIGHT_MAX));
                let expected_polls: usize = (0..count).map(|index| index % 7 + 1).sum();
                assert_eq!(polls.get(), expected_polls, "only woken futures should be polled");
            }
        });
    }
}
