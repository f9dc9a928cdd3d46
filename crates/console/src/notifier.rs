//! Sends incidents to a webhook, one at a time.
//!
//! The URL contains a token, so messages never show more of it than the host.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use klamm_client::runtime::Runtime;
use klamm_util::sync::Poison as _;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::api::burrow;
use crate::lag::cluster::ClusterLag;
use crate::lag::incident::Notification;
use crate::page::link::Base;
use crate::settings::{Webhook, WebhookFormat};

const QUEUE_MAX: usize = 1_000;
const PARTITIONS_MAX: usize = 50;
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const ATTEMPT_MS_MAX: u64 = 5_000;
/// The delay before each attempt.
const BACKOFF_MS: [u64; 3] = [0, 1_000, 5_000];
const YEAR_MS: i64 = 365 * 86_400_000;

pub(crate) struct Notifier {
    webhook: Webhook,
    /// The console's URL, as `http://host:port`.
    base_url: Option<String>,
    repeat_ms: i64,
    queue: Mutex<VecDeque<String>>,
    queued: Notify,
}

#[derive(Debug, thiserror::Error)]
enum DeliveryError {
    #[error("the server responded with status {status}")]
    Rejected { status: u16 },
    #[error(transparent)]
    Unreachable(klamm_client::Error),
    #[error("no response within {ATTEMPT_MS_MAX} ms")]
    TimedOut,
}

impl Notifier {
    pub(crate) fn new(webhook: Webhook, base_url: Option<String>, repeat_ms: i64) -> Self {
        Self { webhook, base_url, repeat_ms, queue: Mutex::default(), queued: Notify::new() }
    }

    pub(crate) fn enqueue(
        &self,
        cluster: &str,
        lag: &ClusterLag,
        notification: &Notification,
        failed: &AtomicU64,
    ) {
        let body = self.body(cluster, lag, notification).to_string();
        let mut queue = self.queue.lock().unpoisoned();
        if queue.len() == QUEUE_MAX {
            queue.pop_front();
            failed.fetch_add(1, Relaxed);
        }
        queue.push_back(body);
        self.queued.notify_one();
    }

    fn body(
        &self,
        cluster: &str,
        lag: &ClusterLag,
        Notification { id, group, since, is_open }: &Notification,
    ) -> Value {
        let details = burrow::status(cluster, group, lag.group(group), false);
        let status = details.status.as_str().unwrap_or_default();
        let reason = &details.reason;
        let url = self
            .base_url
            .as_ref()
            .map(|base| format!("{base}{}", Base::default().link(["c", cluster, "groups", group]).as_str()));
        let summary = format!("{status}: group {group} in {cluster}");
        let state = if *is_open { "open" } else { "closed" };
        let time = |ms| jiff::Timestamp::from_millisecond(ms).unwrap_or_default().to_string();

        match self.webhook.format {
            WebhookFormat::Json => json!({
                "id": id, "state": state, "cluster": cluster, "group": group, "status": status, "since": since,
                "lag": details.lag, "lag_seconds": details.lag_seconds, "reason": reason, "url": url,
                "partitions": Vec::from_iter(details.partitions.iter().take(PARTITIONS_MAX)),
            }),
            // A group name is untrusted text, so escape it to prevent mentions such as `<!channel>`.
            WebhookFormat::Slack => {
                let text = format!("{summary}: {reason} (incident {id}, {state})");
                json!({"text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"), "mrkdwn": false})
            }
            WebhookFormat::Alertmanager => {
                // Alertmanager resolves an alert after five minutes unless it has an explicit end time.
                let lasts_ms =
                    if self.repeat_ms > 0 { 3 * self.repeat_ms.max(lag.timing.interval_ms) } else { YEAR_MS };
                json!([{
                    "labels": {"alertname": "ConsumerLag", "cluster": cluster, "group": group},
                    "annotations": {"summary": summary, "description": reason, "incident": id},
                    "startsAt": time(*since),
                    "endsAt": time(lag.time + if *is_open { lasts_ms } else { 0 }),
                    "generatorURL": url.unwrap_or_default(),
                }])
            }
        }
    }

    pub(crate) async fn run(&self, runtime: &dyn Runtime, failed: &AtomicU64) {
        loop {
            self.queued.notified().await;
            self.drain(runtime, failed).await;
        }
    }

    /// Sends all queued notifications. A notification stays in the queue while it is being sent, so that
    /// shutdown can send it again if the attempt is cancelled.
    pub(crate) async fn drain(&self, runtime: &dyn Runtime, failed: &AtomicU64) {
        let queue = || self.queue.lock().unpoisoned();
        while let Some(body) = { queue().front().cloned() } {
            if let Err(failure) = self.send(runtime, &body).await {
                failed.fetch_add(1, Relaxed);
                tracing::warn!("failed to send a notification to klamm.lag.notify.url: {failure}");
            }
            queue().pop_front_if(|first| *first == body);
        }
    }

    async fn send(&self, runtime: &dyn Runtime, body: &str) -> Result<(), DeliveryError> {
        let configured = self.webhook.headers.iter().map(|(name, value)| (&**name, &**value));
        // Notifications are rare, so the connection is not kept.
        let fixed = [("content-type", "application/json"), ("connection", "close")];
        let headers = Vec::from_iter(fixed.into_iter().chain(configured));

        let mut failure = DeliveryError::TimedOut;
        for pause_ms in BACKOFF_MS {
            runtime.sleep_until(runtime.mono().plus_ms(pause_ms)).await;

            let call = self.webhook.http.call(runtime, &headers, Some(body), RESPONSE_BYTES_MAX);
            failure = match runtime.timeout_at(runtime.mono().plus_ms(ATTEMPT_MS_MAX), call).await {
                Some(Ok((200..300, _))) => return Ok(()),
                Some(Ok((status, _))) => DeliveryError::Rejected { status },
                Some(Err(error)) => DeliveryError::Unreachable(error),
                None => DeliveryError::TimedOut,
            };
        }
        Err(failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slack_names_are_escaped_and_alertmanager_alerts_last_until_closed() {
        let body = |format, is_open| {
            let http = klamm_http::HttpClient::new("http://localhost", &Default::default()).unwrap();
            let notification =
                Notification { id: "7".to_owned(), group: "<!channel>".to_owned(), since: 0, is_open };
            Notifier::new(Webhook { http, format, headers: vec![] }, None, 3_600_000).body(
                "c",
                &ClusterLag::default(),
                &notification,
            )
        };
        assert!(
            body(WebhookFormat::Slack, true)["text"]
                .as_str()
                .unwrap()
                .contains("group &lt;!channel&gt; in c")
        );
        assert_eq!(
            [true, false].map(|is_open| body(WebhookFormat::Alertmanager, is_open)[0]["endsAt"].take()),
            ["1970-01-01T03:00:00Z", "1970-01-01T00:00:00Z"]
        );
    }
}
