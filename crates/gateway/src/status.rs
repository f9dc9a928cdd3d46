//! What an endpoint reports about itself: its problems and its counters. A status outlives a reload.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use klamm_util::prometheus::{Label, kind_of, write_family, write_sample};
use klamm_util::sync::Poison as _;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::outcome::Outcome;

/// How long a failure with one record counts as a problem. At most one is logged in that time.
const FAILURE_LIFETIME: Duration = Duration::from_secs(60);

pub(crate) struct Status {
    pub(crate) label: String,
    /// What the last check has found, or `None` before the first.
    findings: watch::Sender<Option<Findings>>,
    failure: Mutex<Option<Failure>>,
    requests: [AtomicU64; Outcome::COUNT],
    /// `None` unless the endpoint is a feed.
    feed: Option<FeedCounters>,
}

#[derive(Clone, Default)]
pub(crate) struct Findings {
    pub(crate) problems: Vec<String>,
    /// Whether a problem makes the file unusable.
    pub(crate) is_refused: bool,
}

struct Failure {
    message: String,
    failed_at: Instant,
    logged_at: Instant,
}

#[derive(Default)]
pub(crate) struct FeedCounters {
    pub(crate) viewers: AtomicU64,
    pub(crate) events: AtomicU64,
    pub(crate) skipped: AtomicU64,
    pub(crate) lost: AtomicU64,
    pub(crate) gaps: AtomicU64,
}

/// An endpoint's background task, which ends when this is dropped.
pub(crate) struct Task(AbortHandle);

impl Status {
    pub(crate) fn new(label: String, feed: Option<FeedCounters>) -> Self {
        Self {
            label,
            findings: watch::Sender::default(),
            failure: Mutex::default(),
            requests: Default::default(),
            feed,
        }
    }

    pub(crate) fn feed(&self) -> &FeedCounters {
        self.feed.as_ref().expect("only feeds use these counters")
    }

    pub(crate) fn count(&self, outcome: Outcome) {
        self.requests[outcome as usize].fetch_add(1, Relaxed);
    }

    /// Replaces the findings, and logs what has changed. Whoever waits for the first ones reports those.
    pub(crate) fn set_findings(&self, findings: Findings) {
        let Some(earlier) = self.findings.send_replace(Some(findings.clone())) else { return };
        for problem in findings.problems.iter().filter(|problem| !earlier.problems.contains(problem)) {
            tracing::warn!("[{}] {problem}", self.label);
        }
        if findings.problems.is_empty() && !earlier.problems.is_empty() {
            tracing::warn!("[{}] passes its check again", self.label);
        }
    }

    pub(crate) async fn first_findings(&self) -> Findings {
        let mut findings = self.findings.subscribe();
        let findings = findings.wait_for(Option::is_some).await.ok().and_then(|findings| findings.clone());
        Findings { problems: self.problems(), ..findings.unwrap_or_default() }
    }

    /// Notes that a record could not be stored or shown.
    pub(crate) fn fail(&self, message: String) {
        let now = Instant::now();
        let mut failure = self.failure.lock().ignore_poison();
        let logged_at = failure.as_ref().map(|last| last.logged_at).filter(|at| now - *at < FAILURE_LIFETIME);
        if logged_at.is_none() {
            tracing::warn!("[{}] {message}", self.label);
        }
        *failure = Some(Failure { message, failed_at: now, logged_at: logged_at.unwrap_or(now) });
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let mut problems = self.findings.borrow().clone().unwrap_or_default().problems;
        let failure = self.failure.lock().ignore_poison();
        let recent = failure.as_ref().filter(|failure| failure.failed_at.elapsed() < FAILURE_LIFETIME);
        problems.extend(recent.map(|failure| failure.message.clone()));
        problems
    }
}

impl Task {
    pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(task).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Renders the metrics in Prometheus's text format.
pub(crate) fn render_metrics(statuses: &[&Status], problem_count: usize) -> String {
    type FeedCounter = fn(&FeedCounters) -> &AtomicU64;
    const FEED_FAMILIES: [(&str, &str, FeedCounter); 5] = [
        ("klamm_gateway_viewers", "Open streams.", |feed| &feed.viewers),
        ("klamm_gateway_events_total", "Records that have become events.", |feed| &feed.events),
        ("klamm_gateway_skipped_records_total", "Binary values and tombstones.", |feed| &feed.skipped),
        ("klamm_gateway_lost_records_total", "Records and batches that could not be read.", |feed| {
            &feed.lost
        }),
        ("klamm_gateway_gaps_total", "Gap events that were sent to viewers.", |feed| &feed.gaps),
    ];
    let mut text = String::new();

    write_family(&mut text, "klamm_gateway_problems", "gauge", "The problems that /health lists.");
    write_sample(&mut text, "klamm_gateway_problems", &[], &problem_count);

    write_family(&mut text, "klamm_gateway_requests_total", "counter", "Requests by endpoint and outcome.");
    for status in statuses {
        for outcome in Outcome::all() {
            let code = outcome.status().as_u16();
            let labels: [Label<'_>; 3] =
                [("endpoint", &status.label), ("status", &code), ("outcome", &outcome.name())];
            write_sample(
                &mut text,
                "klamm_gateway_requests_total",
                &labels,
                &status.requests[outcome as usize].load(Relaxed),
            );
        }
    }

    for (name, help, counter) in FEED_FAMILIES {
        write_family(&mut text, name, kind_of(name), help);
        for (status, feed) in statuses.iter().filter_map(|status| Some((status, status.feed.as_ref()?))) {
            write_sample(&mut text, name, &[("endpoint", &status.label)], &counter(feed).load(Relaxed));
        }
    }
    text
}
