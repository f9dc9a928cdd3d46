//! Incidents as webhooks, one after the other. The URL holds a token, so no message shows more of it than its host.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use klamm_client::wire::Runtime;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::api::burrow;
use crate::lag::cluster::ClusterLag;
use crate::lag::incident::Notice;
use crate::page::link::Link;
use crate::settings::{Format, Webhook};

const QUEUE_MAX: usize = 1_000;
const PARTITIONS_MAX: usize = 50;
const ANSWER_BYTES_MAX: usize = 64 << 10;
const TRY_MS_MAX: u64 = 5_000;
/// Before each try.
const PAUSES_MS: [u64; 3] = [0, 1_000, 5_000];
const YEAR_MS: i64 = 365 * 86_400_000;

pub(crate) struct Notifier {
    webhook: Webhook,
    /// Where the routes are, as `http://host:port`.
    base_url: Option<String>,
    repeat_ms: i64,
    queue: Mutex<VecDeque<String>>,
    more: Notify,
}

impl Notifier {
    pub(crate) fn new(webhook: Webhook, base_url: Option<String>, repeat_ms: i64) -> Self {
        Self { webhook, base_url, repeat_ms, queue: Mutex::default(), more: Notify::new() }
    }

    pub(crate) fn tell(&self, cluster: &str, lag: &ClusterLag, notice: &Notice, failed: &AtomicU64) {
        let (body, mut queue) =
            (self.body(cluster, lag, notice).to_string(), self.queue.lock().expect("no holder panics"));
        if queue.len() == QUEUE_MAX {
            queue.pop_front();
            failed.fetch_add(1, Relaxed);
        }
        queue.push_back(body);
        self.more.notify_one();
    }

    fn body(&self, cluster: &str, lag: &ClusterLag, Notice { id, group, since, is_open }: &Notice) -> Value {
        let of = burrow::status(cluster, group, lag.group(group), false);
        let [status, reason] = ["status", "reason"].map(|key| of[key].as_str().unwrap_or_default());
        let url = self
            .base_url
            .as_ref()
            .map(|base| format!("{base}{}", Link::to(["c", cluster, "groups", group]).as_str()));
        let (summary, state) =
            (format!("{status}: group {group} in {cluster}"), if *is_open { "open" } else { "closed" });
        let time = |ms| jiff::Timestamp::from_millisecond(ms).unwrap_or_default().to_string();
        match self.webhook.format {
            Format::Json => json!({
                "id": id, "state": state, "cluster": cluster, "group": group, "status": status, "since": since,
                "lag": of["totallag"], "lag_seconds": of["lag_seconds"], "reason": reason, "url": url,
                "partitions": Vec::from_iter(of["partitions"].as_array().into_iter().flatten().take(PARTITIONS_MAX)),
            }),
            // A group's name is anybody's text, and must call no channel.
            Format::Slack => {
                let text = format!("{summary}: {reason} (incident {id}, {state})");
                json!({"text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"), "mrkdwn": false})
            }
            Format::Alertmanager => {
                // Without an end of its own an alert is taken for resolved after five minutes.
                let lasts_ms =
                    if self.repeat_ms > 0 { 3 * self.repeat_ms.max(lag.grain.interval_ms) } else { YEAR_MS };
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
            self.more.notified().await;
            self.drain(runtime, failed).await;
        }
    }

    /// A notice stays in the queue while it is under way, so that a stop in between can still send it.
    pub(crate) async fn drain(&self, runtime: &dyn Runtime, failed: &AtomicU64) {
        let queue = || self.queue.lock().expect("no holder panics");
        while let Some(body) = { queue().front().cloned() } {
            if let Err(why) = self.send(runtime, &body).await {
                failed.fetch_add(1, Relaxed);
                tracing::warn!("a notice did not reach klamm.lag.notify.url: {why}");
            }
            queue().pop_front_if(|first| *first == body);
        }
    }

    async fn send(&self, runtime: &dyn Runtime, body: &str) -> Result<(), String> {
        let own = self.webhook.headers.iter().map(|(name, value)| (&**name, &**value));
        let (headers, mut why) =
            (Vec::from_iter([("content-type", "application/json")].into_iter().chain(own)), String::new());
        for pause_ms in PAUSES_MS {
            runtime.sleep_until(runtime.mono().plus_ms(pause_ms)).await;
            why = match runtime
                .until(
                    runtime.mono().plus_ms(TRY_MS_MAX),
                    self.webhook.http.call(runtime, &headers, Some(body), ANSWER_BYTES_MAX),
                )
                .await
            {
                Some(Ok((200..300, _))) => return Ok(()),
                Some(Ok((status, _))) => format!("it answers with status {status}"),
                Some(Err(error)) => error.to_string(),
                None => format!("no answer within {TRY_MS_MAX} ms"),
            };
        }
        Err(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_text_in_slack_and_an_alert_lasts_until_it_is_closed() {
        let body = |format, is_open| {
            let http = klamm_client::wire::Http::new("http://localhost", &Default::default()).unwrap();
            let notice = Notice { id: "7".to_owned(), group: "<!channel>".to_owned(), since: 0, is_open };
            Notifier::new(Webhook { http, format, headers: vec![] }, None, 3_600_000).body(
                "c",
                &ClusterLag::default(),
                &notice,
            )
        };
        assert!(body(Format::Slack, true)["text"].as_str().unwrap().contains("group &lt;!channel&gt; in c"));
        assert_eq!(
            [true, false].map(|is_open| body(Format::Alertmanager, is_open)[0]["endsAt"].take()),
            ["1970-01-01T03:00:00Z", "1970-01-01T00:00:00Z"]
        );
    }
}
