//! The stream of one viewer.
//!
//! A browser's `EventSource` gives up for good on any status but 200. So a viewer that should come back later gets 200, and
//! a stream that only says when.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse as _, Response};
use klamm_http::{HoldsSlot, SendTime};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use crate::feed::Feed;
use crate::guard::Guard;
use crate::outcome::{Outcome, Refusal};
use crate::ring::{Cursor, Ring};
use crate::signature::query_value;

const VIEWERS_MAX: u64 = 4_096;
/// Proxies close a connection that has been silent for 30 or 60 seconds.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// The time for a ring to reach a viewer that comes from a faster gateway.
const FIRST_HEARTBEAT_DELAY: Duration = Duration::from_secs(1);
/// After this time the viewer reconnects. It also limits how long one that has stopped reading keeps its place.
const STREAM_TIME_MAX: Duration = Duration::from_secs(1_800);
const LAST_ID: &str = "last-event-id";

struct Viewer {
    feed: Arc<Feed>,
    ring: watch::Receiver<Option<Ring>>,
    /// Changes when the gateway stops, or a reload may have locked this viewer out.
    closing: watch::Receiver<()>,
    cursor: Cursor,
    heartbeat: Pin<Box<Sleep>>,
    ends_at: Instant,
    has_ended: bool,
    /// What the next chunk begins with.
    pending: Vec<u8>,
}

pub(crate) fn open(
    guard: &Guard,
    feed: &Arc<Feed>,
    closing: watch::Receiver<()>,
    request: &Parts,
) -> Result<Response, Refusal> {
    let grant = guard.admit(request, &[])?;
    let add_viewer = |count| (count < VIEWERS_MAX).then_some(count + 1);
    feed.status
        .feed()
        .viewers
        .try_update(Relaxed, Relaxed, add_viewer)
        .map_err(|_| Outcome::TooManyViewers)?;

    // A page that opens a new `EventSource` cannot set the header. When that reconnects, the header is the newer one.
    let last_id = request.headers.get(LAST_ID).map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let last_id = last_id.or_else(|| query_value(request.uri.query()?, LAST_ID)).filter(|id| !id.is_empty());
    let ends_at = Instant::now() + grant.time_left.map_or(STREAM_TIME_MAX, |left| left.min(STREAM_TIME_MAX));
    let mut viewer = Viewer {
        feed: feed.clone(),
        ring: feed.ring.subscribe(),
        closing,
        cursor: Cursor::new(last_id.as_deref(), grant.key),
        heartbeat: Box::pin(tokio::time::sleep_until(ends_at.min(Instant::now() + FIRST_HEARTBEAT_DELAY))),
        ends_at,
        has_ended: false,
        pending: b"retry: 1000\n\n".into(),
    };
    // The viewer takes its place before the response begins, so it receives whatever is written after that.
    viewer.read();

    let chunks = futures_util::stream::unfold(Box::new(viewer), async |mut viewer| {
        Some((Ok::<_, !>(viewer.next_chunk().await?), viewer))
    });
    let mut response = stream_response(Body::from_stream(chunks));
    // The number of viewers and the size of a chunk already limit the memory.
    response.extensions_mut().insert(HoldsSlot);
    response.extensions_mut().insert(SendTime(STREAM_TIME_MAX));
    Ok(response)
}

pub(crate) fn retry_later_response(refusal: &Refusal) -> Response {
    stream_response(format!(": {}\nretry: 15000\n\n", refusal.message).into())
}

fn stream_response(body: Body) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store, no-transform"),
        // Without this, nginx holds the events back.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, body).into_response()
}

impl Viewer {
    async fn next_chunk(&mut self) -> Option<Vec<u8>> {
        while self.pending.is_empty() && !self.has_ended {
            if Instant::now() >= self.ends_at || self.closing.has_changed().unwrap_or(true) {
                self.end();
                break;
            }
            self.read();
            if !self.pending.is_empty() && !self.heartbeat.is_elapsed() || self.has_ended {
                break;
            }

            tokio::select! {
                biased;
                () = self.heartbeat.as_mut() => {
                    self.ring.borrow().iter().for_each(|ring| self.cursor.check_lead(ring, &mut self.pending));
                    self.cursor.write_heartbeat(&mut self.pending);
                    self.heartbeat.as_mut().reset(self.ends_at.min(Instant::now() + HEARTBEAT_INTERVAL));
                }
                _ = self.ring.changed() => {}
                _ = self.closing.changed() => self.end(),
            }
        }
        Some(std::mem::take(&mut self.pending)).filter(|chunk| !chunk.is_empty())
    }

    fn read(&mut self) {
        self.has_ended = self.cursor.read(self.ring.borrow_and_update().as_ref(), &mut self.pending).is_err();
        if self.cursor.gap_count > 0 {
            self.feed.status.feed().gaps.fetch_add(std::mem::take(&mut self.cursor.gap_count), Relaxed);
        }
    }

    fn end(&mut self) {
        self.cursor.write_heartbeat(&mut self.pending);
        self.has_ended = true;
    }
}

impl Drop for Viewer {
    fn drop(&mut self) {
        self.feed.status.feed().viewers.fetch_sub(1, Relaxed);
    }
}
