//! Per-client metrics that show whose requests are slow, rejected or throttled. This module does no I/O.
//!
//! **Invariants:**
//! - The number of series is bounded, whatever names clients use.
//! - A request takes one lock, which it shares only with other connections of the same client.
//! - The totals for each API never decrease.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use klamm_cluster::quota::Quota;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::time::MonoMs;
use klamm_util::sort::SharedSort;
use klamm_util::sync::Poison;

use crate::observability::exposition::{Exposition, OTHER, label};

/// The number of pairs of user and client ID that are tracked separately. Beyond that, the same number of
/// additional users is tracked without client IDs.
const CLIENTS_MAX: usize = 200;
/// The number of pairs of API and error that are listed for each client. Authorization failures come first.
const ERRORS_MAX: usize = 16;
/// How long a client without a connection is retained, which is long enough for a few scrapes.
const RETENTION_MS: u64 = 300_000;
const BOUNDS_US: [u64; 11] =
    [250, 1_000, 2_500, 10_000, 25_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000, u64::MAX];

/// The request statistics of all clients.
#[derive(Default)]
pub(crate) struct ClientActivity(Mutex<Clients>);

#[derive(Default)]
struct Clients {
    by_name: BTreeMap<[String; 2], Arc<ClientCounts>>,
    expired: Counts,
    last_sweep: MonoMs,
}

/// The statistics of one pair of user and client ID.
#[derive(Default)]
pub(crate) struct ClientCounts(Mutex<Counts>);

#[derive(Clone, Default)]
struct Counts {
    latencies: BTreeMap<ApiKey, LatencyHistogram>,
    errors: BTreeMap<(ApiKey, &'static str), u64>,
    throttled_ms: BTreeMap<Quota, u64>,
    /// Whether the client has been looked up or has had a connection since the last sweep.
    is_seen: bool,
}

#[derive(Clone, Default)]
struct LatencyHistogram {
    buckets: [u64; BOUNDS_US.len()],
    sum_us: u64,
}

impl ClientCounts {
    pub(crate) fn record_response(&self, api: ApiKey, elapsed_us: u64, error_code: i16) {
        let mut counts = self.0.lock().unpoisoned();
        let histogram = counts.latencies.entry(api).or_default();
        histogram.buckets[BOUNDS_US.iter().take_while(|bound| **bound < elapsed_us).count()] += 1;
        histogram.sum_us += elapsed_us;
        if error_code != 0 {
            *counts.errors.entry((api, ErrorCode::of(error_code).name())).or_default() += 1;
        }
    }

    pub(crate) fn record_throttle(&self, quota: Quota, ms: u32) {
        *self.0.lock().unpoisoned().throttled_ms.entry(quota).or_default() += u64::from(ms);
    }
}

impl ClientActivity {
    pub(crate) fn for_client(&self, user: &str, client_id: &str, now: MonoMs) -> Arc<ClientCounts> {
        let mut clients = self.0.lock().unpoisoned();
        clients.sweep(now);
        let mut name = [user, client_id].map(|name| label(name).to_owned());
        // Beyond the first limit, the client ID (index 1) is replaced. Beyond the second, the user is too.
        for (index, count_max) in [(1, CLIENTS_MAX), (0, 2 * CLIENTS_MAX)] {
            if clients.by_name.len() >= count_max && !clients.by_name.contains_key(&name) {
                name[index] = OTHER.to_owned();
            }
        }
        let counts = clients.by_name.entry(name).or_default().clone();
        counts.0.lock().unpoisoned().is_seen = true;
        counts
    }

    pub(crate) fn render(&self, out: &mut Exposition) {
        let (mut totals, per_client) = {
            let clients = self.0.lock().unpoisoned();
            let per_client = clients
                .by_name
                .iter()
                .map(|(name, counts)| (name.clone(), counts.0.lock().unpoisoned().clone()));
            (clients.expired.clone(), per_client.collect::<Vec<_>>())
        };
        for (_, counts) in &per_client {
            totals.add(counts);
        }
        totals.render(out);

        let per_client = || {
            per_client
                .iter()
                .map(|([user, client], counts)| (("user", &**user), ("client_id", &**client), counts))
        };
        out.family("client_request_seconds", "summary", "Number and total duration of requests, by client");
        for (user, client, counts) in per_client() {
            for (api, histogram) in &counts.latencies {
                out.count_and_sum(
                    &[user, client, ("api", api.name())],
                    histogram.buckets.iter().sum(),
                    histogram.sum_us,
                );
            }
        }

        out.family(
            "client_request_errors",
            "counter",
            "Responses with an error, by client and first error code",
        );
        for (user, client, counts) in per_client() {
            let mut errors: Vec<_> = counts.errors.iter().collect();
            errors.shared_sort_by_key(|((_, error), count)| {
                (!error.ends_with("AUTHORIZATION_FAILED"), std::cmp::Reverse(**count))
            });
            for ((api, error), count) in errors.into_iter().take(ERRORS_MAX) {
                out.sample("_total", &[user, client, ("api", api.name()), ("error", error)], count);
            }
        }

        out.family("client_throttled_seconds", "counter", "Time for which clients were throttled, by quota");
        for (user, client, counts) in per_client() {
            for (quota, ms) in &counts.throttled_ms {
                out.sample("_total", &[user, client, ("quota", quota.key())], *ms as f64 / 1e3);
            }
        }
    }
}

impl Clients {
    fn sweep(&mut self, now: MonoMs) {
        if now.since_ms(self.last_sweep) < RETENTION_MS {
            return;
        }
        self.last_sweep = now;
        self.by_name.retain(|_, client| {
            let mut counts = client.0.lock().unpoisoned();
            let was_seen = std::mem::replace(&mut counts.is_seen, Arc::strong_count(client) > 1);
            if !was_seen {
                self.expired.add(&counts);
            }
            was_seen
        });
    }
}

impl Counts {
    fn add(&mut self, other: &Self) {
        for (api, added) in &other.latencies {
            let histogram = self.latencies.entry(*api).or_default();
            for (count, added_count) in histogram.buckets.iter_mut().zip(added.buckets) {
                *count += added_count;
            }
            histogram.sum_us += added.sum_us;
        }
        for (key, count) in &other.errors {
            *self.errors.entry(*key).or_default() += count;
        }
    }

    fn render(&self, out: &mut Exposition) {
        out.family(
            "request_seconds",
            "histogram",
            "Time from the start of a request's handling until its response is ready, including long \
             polls",
        );
        for (api, histogram) in &self.latencies {
            let api = ("api", api.name());
            let mut count = 0;
            for (bound_us, bucket_count) in BOUNDS_US.into_iter().zip(histogram.buckets) {
                count += bucket_count;
                let bound = if bound_us == u64::MAX {
                    "+Inf".to_owned()
                } else {
                    format!("{:?}", bound_us as f64 / 1e6)
                };
                out.sample("_bucket", &[api, ("le", &bound)], count);
            }
            out.count_and_sum(&[api], count, histogram.sum_us);
        }

        out.family("request_errors", "counter", "Responses with an error, by first error code");
        for ((api, error), count) in &self.errors {
            out.sample("_total", &[("api", api.name()), ("error", error)], count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_capped_escaped_and_expired_while_totals_are_kept() {
        let activity = ClientActivity::default();
        let lines = |part: &str| {
            let mut out = Exposition::default();
            activity.render(&mut out);
            out.finish().lines().filter(|line| line.contains(part)).count()
        };
        let connected = activity.for_client("a\"\n", "\\", MonoMs(0));
        connected.record_throttle(Quota::Fetch, 1_500);
        for user in 0..1_000 {
            activity.for_client(&user.to_string(), "c", MonoMs(0)).record_response(ApiKey::Fetch, 1_000, 0);
        }
        assert_eq!(lines("client_request_seconds_count"), 2 * CLIENTS_MAX);
        assert_eq!(lines(r#"count{user="other",client_id="other",api="Fetch"} 601"#), 1);
        for sweep in 1..4 {
            drop(activity.for_client("new", "c", MonoMs(sweep * RETENTION_MS)));
        }
        assert_eq!(lines("client_request_seconds_count"), 0);
        assert_eq!(lines(r#"bucket{api="Fetch",le="0.001"} 1000"#), 1);
        assert_eq!(lines(r#"{user="a\"\n",client_id="\\",quota="consumer_byte_rate"} 1.5"#), 1);
    }
}
