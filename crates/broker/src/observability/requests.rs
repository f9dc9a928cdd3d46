//! The measurements behind Kafka's metrics for requests and connections. They exist only while those metrics are served.
//!
//! A request's *local* time lasts until its connection has nothing more to do for it. Its *remote* time is the wait that follows:
//! for replicas, a flush, new records or a coordinator. Its *send* time lasts until the socket has taken the response.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};

use klamm_config::Listener;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::exposition::OTHER;
use super::histogram::{BUCKET_COUNT, Buckets, Histogram};
use super::mbeans::{MBeans, mbean};
use crate::request::RequestMeta;

const PHASES: [&str; 4] = ["LocalTimeMs", "RemoteTimeMs", "ResponseSendTimeMs", "TotalTimeMs"];
/// No API has more versions.
const VERSION_COUNT: usize = 32;
/// With more responses than this waiting for the socket, their send time is cut short.
const UNSENT_MAX: usize = 256;
/// The number of pairs of client software and version that a listener reports. Clients choose both.
const SOFTWARE_COUNT_MAX: usize = 100;

/// The name and version of a client's software, once it has reported them.
pub(crate) type ClientSoftware = Arc<OnceLock<[String; 2]>>;

pub(crate) struct RequestMetrics {
    /// By API key. Fetch has only the requests of consumers.
    by_api: Box<[OnceLock<Box<ApiCounts>>]>,
    follower_fetches: ApiCounts,
    listeners: Mutex<BTreeMap<String, ListenerCounts>>,
}

#[derive(Default)]
struct ApiCounts {
    by_version: [AtomicU64; VERSION_COUNT],
    success_count: AtomicU64,
    by_error: Mutex<BTreeMap<&'static str, u64>>,
    phases: [Histogram; PHASES.len()],
}

#[derive(Clone, Default)]
struct ListenerCounts {
    /// By the number of earlier connections.
    open: BTreeMap<u64, ClientSoftware>,
    opened_count: u64,
    blocked_us: u64,
}

impl RequestMetrics {
    pub(crate) fn new(listeners: &[Listener]) -> Arc<Self> {
        let key_max = ApiKey::ALL.iter().map(|api| api.code()).max().unwrap_or(0);
        let listeners = listeners.iter().map(|listener| (listener.name.clone(), ListenerCounts::default()));
        Arc::new(Self {
            by_api: (0..=key_max).map(|_| OnceLock::new()).collect(),
            follower_fetches: ApiCounts::default(),
            listeners: Mutex::new(listeners.collect_ordered()),
        })
    }

    /// Records that a listener has accepted nothing for a while because of a connection limit.
    pub(crate) fn record_blocked(&self, listener: &str, duration_us: u64) {
        self.listeners.lock().unpoisoned().entry(listener.to_owned()).or_default().blocked_us += duration_us;
    }

    /// Counts a connection until the result is dropped.
    pub(crate) fn track(
        self: &Arc<Self>,
        listener: &Arc<str>,
        software: &ClientSoftware,
    ) -> Box<ConnectionTracker> {
        let mut listeners = self.listeners.lock().unpoisoned();
        let counts = listeners.entry(listener.to_string()).or_default();
        let number = counts.opened_count;
        counts.open.insert(number, software.clone());
        counts.opened_count += 1;

        Box::new(ConnectionTracker {
            metrics: self.clone(),
            listener: listener.clone(),
            number,
            turns: VecDeque::new(),
            unsent: Vec::new(),
        })
    }

    pub(crate) fn describe(&self, out: &mut MBeans<'_>) {
        let consumer_fetches = self.counts(ApiKey::Fetch);
        describe_requests(out, "FetchConsumer", &[consumer_fetches]);
        describe_requests(out, "FetchFollower", &[&self.follower_fetches]);
        for &api in ApiKey::ALL {
            // Dashboards expect the first three on an idle broker too.
            let counts = match api {
                ApiKey::Fetch => &[consumer_fetches, &self.follower_fetches][..],
                ApiKey::Produce | ApiKey::Metadata => &[self.counts(api)],
                _ if self.by_api[api.code() as usize].get().is_some() => &[self.counts(api)],
                _ => continue,
            };
            describe_requests(out, api.name(), counts);
            describe_errors(out, api.name(), counts);
        }

        // A connection handles its own requests, so there are no such queues.
        out.gauge(mbean!("kafka.network", "RequestChannel", "RequestQueueSize"), 0);
        out.gauge(mbean!("kafka.network", "RequestChannel", "ResponseQueueSize"), 0);
        out.gauge(mbean!("kafka.network", "RequestChannel", "ResponseQueueSize"; processor = "0"), 0);

        let listeners = self.listeners.lock().unpoisoned().clone();
        listeners.iter().for_each(|(name, counts)| describe_listener(out, name, counts));
    }

    fn counts(&self, api: ApiKey) -> &ApiCounts {
        self.by_api[api.code() as usize].get_or_init(Box::default)
    }
}

/// Times the requests of one connection.
pub(crate) struct ConnectionTracker {
    metrics: Arc<RequestMetrics>,
    listener: Arc<str>,
    number: u64,
    /// The turns that have left a request waiting.
    turns: VecDeque<Turn>,
    /// Requests that arrive together also complete together, so they share an entry and its cost.
    unsent: Vec<(Answered, u64)>,
}

struct Turn {
    started_us: u64,
    ended_us: u64,
}

#[derive(PartialEq, Eq)]
struct Answered {
    api: ApiKey,
    version: i16,
    error_code: i16,
    started_us: u64,
    handled_us: u64,
    ready_us: u64,
}

impl ConnectionTracker {
    /// Records that the requests which were read at `started_us` and have no response yet are waiting from now on.
    pub(crate) fn begin_waiting(&mut self, started_us: u64, now_us: u64) {
        if self.turns.len() < UNSENT_MAX {
            self.turns.push_back(Turn { started_us, ended_us: now_us });
        }
    }

    /// Records a response. `ready_us` is `None` for a request that gets none.
    pub(crate) fn record(&mut self, meta: &RequestMeta, error_code: i16, ready_us: Option<u64>) {
        let RequestMeta { api, version, started_us, .. } = *meta;
        let ready_us = ready_us.unwrap_or(u64::MAX);
        while self.turns.pop_front_if(|turn| turn.started_us < started_us).is_some() {}
        let own_turn = self.turns.front().filter(|turn| turn.started_us == started_us);

        let answered = Answered {
            api,
            version,
            error_code,
            started_us,
            handled_us: own_turn.map_or(ready_us, |turn| turn.ended_us),
            ready_us,
        };
        match self.unsent.last_mut() {
            Some((last, count)) if *last == answered => *count += 1,
            _ => self.unsent.push((answered, 1)),
        }
    }

    /// Returns whether [`Self::finish`] is due.
    pub(crate) fn has_finished(&self, is_all_sent: bool) -> bool {
        self.unsent.len() > if is_all_sent { 0 } else { UNSENT_MAX }
    }

    /// Adds the recorded responses to the metrics, as sent at `now_us`.
    pub(crate) fn finish(&mut self, now_us: u64, is_node: bool) {
        for (request, count) in self.unsent.drain(..) {
            let is_follower = is_node && request.api == ApiKey::Fetch;
            let counts =
                if is_follower { &self.metrics.follower_fetches } else { self.metrics.counts(request.api) };

            // ApiVersions is answered whatever its version is.
            counts.by_version[(request.version as usize).min(VERSION_COUNT - 1)].fetch_add(count, Relaxed);
            match request.error_code {
                0 => drop(counts.success_count.fetch_add(count, Relaxed)),
                code => {
                    *counts.by_error.lock().unpoisoned().entry(ErrorCode::of(code).name()).or_default() +=
                        count
                }
            }

            let ready_us = request.ready_us.min(now_us);
            let handled_us = request.handled_us.min(ready_us);
            let started_us = request.started_us.min(handled_us);
            let durations =
                [handled_us - started_us, ready_us - handled_us, now_us - ready_us, now_us - started_us];
            for (phase, duration_us) in counts.phases.iter().zip(durations) {
                phase.record(duration_us, count);
            }
        }
    }
}

impl Drop for ConnectionTracker {
    fn drop(&mut self) {
        if let Some(counts) = self.metrics.listeners.lock().unpoisoned().get_mut(&*self.listener) {
            counts.open.remove(&self.number);
        }
    }
}

fn describe_requests(out: &mut MBeans<'_>, request: &str, parts: &[&ApiCounts]) {
    let mut without_wait: Buckets = [0; BUCKET_COUNT];
    for version in 0..VERSION_COUNT {
        let count = parts.iter().map(|counts| counts.by_version[version].load(Relaxed)).sum();
        without_wait[0] += count;
        if count > 0 {
            let version = &version.to_string();
            out.meter(mbean!("kafka.network", "RequestMetrics", "RequestsPerSec"; request = request, version = version), count);
        }
    }

    for (phase, name) in PHASES.into_iter().enumerate() {
        let buckets = Vec::from_iter(parts.iter().map(|counts| counts.phases[phase].buckets()));
        let sums = std::array::from_fn(|bucket| buckets.iter().map(|part| part[bucket]).sum());
        out.histogram(mbean!("kafka.network", "RequestMetrics", name; request = request), &sums);
    }
    for name in ["RequestQueueTimeMs", "ResponseQueueTimeMs"] {
        out.histogram(mbean!("kafka.network", "RequestMetrics", name; request = request), &without_wait);
    }
}

fn describe_errors(out: &mut MBeans<'_>, request: &str, parts: &[&ApiCounts]) {
    let mut by_error = BTreeMap::new();
    for counts in parts {
        *by_error.entry("NONE").or_default() += counts.success_count.load(Relaxed);
        for (error, count) in counts.by_error.lock().unpoisoned().iter() {
            *by_error.entry(*error).or_default() += *count;
        }
    }
    for (error, count) in by_error {
        out.meter(
            mbean!("kafka.network", "RequestMetrics", "ErrorsPerSec"; request = request, error = error),
            count,
        );
    }
}

fn describe_listener(out: &mut MBeans<'_>, name: &str, counts: &ListenerCounts) {
    const TYPE: &str = "socket-server-metrics";
    let bean = mbean!("kafka.server", TYPE; listener = name, networkProcessor = "0");
    out.float(bean, "connection-count", counts.open.len() as f64);
    out.rate_and_total(bean, "connection-creation", counts.opened_count);
    out.rate_and_total(bean, "connection-close", counts.opened_count - counts.open.len() as u64);
    out.time_meter(
        mbean!("kafka.network", "Acceptor", "AcceptorBlockedPercent"; listener = name),
        counts.blocked_us * 1_000,
    );

    let mut by_software: BTreeMap<[&str; 2], u64> = BTreeMap::new();
    for software in counts.open.values() {
        let software =
            software.get().map_or(["unknown"; 2], |reported| reported.each_ref().map(String::as_str));
        let has_room = by_software.len() < SOFTWARE_COUNT_MAX || by_software.contains_key(&software);
        *by_software.entry(if has_room { software } else { [OTHER; 2] }).or_default() += 1;
    }
    for ([software, version], count) in by_software {
        let bean = mbean!(
            "kafka.server", TYPE;
            clientSoftwareName = software, clientSoftwareVersion = version, listener = name, networkProcessor = "0"
        );
        out.integer(bean, "connections", count);
    }
}
