//! Per-client metrics that show who moves the most bytes, and whose requests are slow, rejected or throttled. This module does
//! no I/O.
//!
//! **Invariants:**
//! - The number of series is bounded, whatever names clients use.
//! - A request takes one lock, which it shares only with other connections of the same client.
//! - The totals for each API never decrease.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use klamm_cluster::quota::Quota;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_log_dirs::ClientRates;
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
/// The time over which byte rates are averaged.
const RATE_WINDOW_MS: u64 = 30_000;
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
    last_sample: Option<MonoMs>,
}

/// The statistics of one pair of user and client ID.
#[derive(Default)]
pub(crate) struct ClientCounts {
    counts: Mutex<Counts>,
    /// The bytes that the client has produced, and those that it has fetched.
    bytes: [AtomicU64; 2],
}

#[derive(Clone, Default)]
struct Counts {
    latencies: BTreeMap<ApiKey, LatencyHistogram>,
    errors: BTreeMap<(ApiKey, &'static str), u64>,
    throttled_ms: BTreeMap<Quota, u64>,
    /// Earlier values of [`ClientCounts::bytes`], oldest first.
    samples: VecDeque<(MonoMs, [u64; 2])>,
    /// Whether the client has been looked up or has had a connection since the last sweep.
    is_seen: bool,
}

#[derive(Clone, Default)]
struct LatencyHistogram {
    buckets: [u64; BOUNDS_US.len()],
    sum_us: u64,
}

impl ClientCounts {
    pub(crate) fn record_produced(&self, bytes: u64) {
        self.bytes[0].fetch_add(bytes, Relaxed);
    }

    pub(crate) fn record_fetched(&self, bytes: u64) {
        self.bytes[1].fetch_add(bytes, Relaxed);
    }

    fn bytes(&self) -> [u64; 2] {
        [self.bytes[0].load(Relaxed), self.bytes[1].load(Relaxed)]
    }

    pub(crate) fn record_response(&self, api: ApiKey, elapsed_us: u64, error_code: i16) {
        let mut counts = self.counts.lock().unpoisoned();
        let histogram = counts.latencies.entry(api).or_default();
        histogram.buckets[BOUNDS_US.iter().take_while(|bound| **bound < elapsed_us).count()] += 1;
        histogram.sum_us += elapsed_us;
        if error_code != 0 {
            *counts.errors.entry((api, ErrorCode::of(error_code).name())).or_default() += 1;
        }
    }

    pub(crate) fn record_throttle(&self, quota: Quota, ms: u32) {
        *self.counts.lock().unpoisoned().throttled_ms.entry(quota).or_default() += u64::from(ms);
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
        counts.counts.lock().unpoisoned().is_seen = true;
        counts
    }

    /// Notes each client's bytes for [`Self::rates`]. Call this every few seconds.
    pub(crate) fn sample(&self, now: MonoMs) {
        let mut clients = self.0.lock().unpoisoned();
        let previous = clients.last_sample.replace(now);
        for client in clients.by_name.values() {
            let samples = &mut client.counts.lock().unpoisoned().samples;
            if samples.is_empty() {
                samples.extend(previous.map(|time| (time, [0; 2])));
            }
            while samples.pop_front_if(|(time, _)| now.since_ms(*time) > RATE_WINDOW_MS).is_some() {}
            samples.push_back((now, client.bytes()));
        }
    }

    /// Returns the clients that have recently produced or fetched records.
    pub(crate) fn rates(&self, now: MonoMs) -> Vec<ClientRates> {
        let clients = self.0.lock().unpoisoned();
        let mut rates = Vec::new();
        for ([user, client_id], client) in &clients.by_name {
            let oldest = client.counts.lock().unpoisoned().samples.front().copied();
            let Some((since, before)) = oldest.or(clients.last_sample.map(|time| (time, [0; 2]))) else {
                continue;
            };

            let bytes = client.bytes();
            let rate = |index: usize| {
                ((bytes[index] - before[index]) * 1_000)
                    .div_ceil(now.since_ms(since).max(1_000))
                    .cast_signed()
            };
            if bytes != before {
                rates.push(ClientRates {
                    user: user.clone().into(),
                    client_id: client_id.clone().into(),
                    produced_bytes_per_second: rate(0),
                    fetched_bytes_per_second: rate(1),
                });
            }
        }
        rates
    }

    pub(crate) fn render(&self, out: &mut Exposition) {
        let (mut totals, per_client) = {
            let clients = self.0.lock().unpoisoned();
            clients.render_bytes(out);
            let per_client = clients
                .by_name
                .iter()
                .map(|(name, counts)| (name.clone(), counts.counts.lock().unpoisoned().clone()));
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
    fn render_bytes(&self, out: &mut Exposition) {
        let families = [
            ("client_produced_bytes", "Size of Produce requests, by client"),
            ("client_fetched_bytes", "Size of the records sent to consumers, by client"),
        ];
        for (index, (name, help)) in families.into_iter().enumerate() {
            out.family(name, "counter", help);
            for ([user, client_id], client) in &self.by_name {
                out.sample("_total", &[("user", user), ("client_id", client_id)], client.bytes()[index]);
            }
        }
    }

    fn sweep(&mut self, now: MonoMs) {
        if now.since_ms(self.last_sweep) < RETENTION_MS {
            return;
        }
        self.last_sweep = now;
        self.by_name.retain(|_, client| {
            let mut counts = client.counts.lock().unpoisoned();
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
    fn rates_rank_clients_by_their_recent_bytes() {
        let activity = ClientActivity::default();
        activity.sample(MonoMs(0));
        let [large, chatty] = ["large", "chatty"].map(|id| activity.for_client("u", id, MonoMs(0)));
        let rates_at = |ms| {
            let rates = activity.rates(MonoMs(ms)).into_iter();
            Vec::from_iter(rates.map(|rate| (rate.produced_bytes_per_second, rate.fetched_bytes_per_second)))
        };

        large.record_produced(20_000_000);
        assert_eq!(rates_at(4_000), [(5_000_000, 0)]);
        for step in 1..=8 {
            chatty.record_fetched(500);
            activity.sample(MonoMs(step * 5_000));
        }
        assert_eq!(rates_at(40_000), [(0, 100)]);
    }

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
