//! Accepts connections on one listening socket.
//!
//! - A connection over the broker's or the listener's `max.connections` waits until another one closes, and
//!   delays all later connections.
//! - A connection over the per-IP limit is closed.
//! - A connection over its IP's creation rate quota is closed after a delay.
//!
//! A failed accept, for example for lack of file descriptors, is logged and retried after a delay. It never
//! ends the loop.

use std::net::IpAddr;
use std::sync::Arc;

use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use super::connection;
use crate::broker::Broker;
use crate::request::limits::connections::{Allowed, ConnectionLimits, ConnectionPermit, Full};
use klamm_host::{Host, Listener};
use klamm_storage::throttle::Throttle;

/// The delay after a failed accept. It is long enough to avoid spinning, and too short for clients to notice.
const ACCEPT_RETRY_MS: u64 = 100;

/// How often a waiting connection checks whether `max.connections` was raised.
const LIMIT_CHECK_INTERVAL_MS: u64 = 1_000;

/// Accepts connections until the broker stops.
pub(crate) async fn accept_loop<H: Host>(
    broker: Arc<Broker<H>>,
    mut socket: H::Listener,
    listener_name: Arc<str>,
    mut stop: watch::Receiver<bool>,
) {
    let own_limits = Arc::default();
    let mut own_beginnings = Throttle::default();
    loop {
        let accepted = tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            accepted = socket.accept() => accepted,
        };
        match accepted {
            Ok((transport, peer)) => {
                let admitted = tokio::select! { biased;
                    _ = stop.wait_for(|stop| *stop) => return,
                    admitted = admit(&broker, &own_limits, &listener_name, peer.ip()) => admitted,
                };
                match admitted {
                    Some(permits) if let Some(until) = throttled_until(&broker, peer.ip()) => {
                        broker.metrics.connections_throttled.inc();
                        tracing::debug!(%peer, "connection rejected: the client's IP exceeds its connection_creation_rate \
                             quota");
                        let pause = broker.host.sleep_until(until);
                        broker.host.spawn("throttled connection", async move {
                            pause.await;
                            drop((transport, permits));
                        });
                    }
                    Some(permits) => {
                        // Charge the rate only for admitted connections, so that rejected ones cannot use it
                        // up.
                        let own_rate = own_limit(&broker, &listener_name, "max.connection.creation.rate");
                        let until = broker.may_begin_at(&listener_name, &mut own_beginnings, own_rate);
                        if until > broker.host.mono() {
                            tokio::select! { biased;
                                _ = stop.wait_for(|stop| *stop) => return,
                                () = broker.host.sleep_until(until) => {}
                            }
                        }
                        broker.metrics.connections_accepted.inc();
                        let task = connection::serve(
                            broker.clone(),
                            transport,
                            peer,
                            listener_name.clone(),
                            stop.clone(),
                            Some(permits),
                        );
                        broker.host.spawn("connection", task);
                    }
                    None => {
                        broker.metrics.connections_refused.inc();
                        tracing::debug!(%peer, "connection rejected: the client's IP has reached max.connections.per.ip");
                    }
                }
            }
            Err(error) => {
                let now: MonoMs = broker.host.mono();
                tracing::warn!(listener = %listener_name, %error, "failed to accept a connection; retrying");
                broker.host.sleep_until(now.plus_ms(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

/// Returns the time until which `ip` is throttled, or `None` if its quota allows another connection. A
/// rejected connection is not charged.
fn throttled_until<H: Host>(broker: &Broker<H>, ip: IpAddr) -> Option<MonoMs> {
    let now = broker.host.mono();
    let bucket = broker.quotas.of_ip(&broker.image.load(), ip, now)?;
    let owed_ms = bucket.spend(1.0, now);
    (owed_ms > 0).then(|| {
        bucket.spend(-1.0, now);
        now.plus_ms(owed_ms.min(broker.quotas.window_ms).into())
    })
}

/// Returns the limit `listener.name.<listener>.<key>`, which applies in addition to the broker-wide `<key>`.
fn own_limit<H: Host>(broker: &Broker<H>, listener: &str, key: &str) -> usize {
    let key = format!("listener.name.{}.{key}", listener.to_lowercase());
    broker.layers.load().text(&key).and_then(|text| text.trim().parse().ok()).unwrap_or(usize::MAX)
}

/// Waits for a permit from both the listener and the broker. Returns `None` if the address has reached its
/// limit.
async fn admit<H: Host>(
    broker: &Broker<H>,
    own: &Arc<ConnectionLimits>,
    listener: &str,
    ip: IpAddr,
) -> Option<[ConnectionPermit; 2]> {
    let here =
        || Allowed { count_max: own_limit(broker, listener, "max.connections"), per_ip_max: usize::MAX };
    let in_all = || broker.allowed_connections(listener, ip);
    Some([
        permit(&broker.host, own, ip, here).await?,
        permit(&broker.host, &broker.limits, ip, in_all).await?,
    ])
}

async fn permit<H: Host>(
    host: &H,
    limits: &Arc<ConnectionLimits>,
    ip: IpAddr,
    allowed: impl Fn() -> Allowed,
) -> Option<ConnectionPermit> {
    loop {
        match limits.admit(ip, allowed()) {
            Ok(permit) => return Some(permit),
            Err(Full::Ip) => return None,
            Err(Full::All) => {}
        }
        let again = host.mono().plus_ms(LIMIT_CHECK_INTERVAL_MS);
        tokio::select! {
            () = limits.freed() => {}
            () = host.sleep_until(again) => {}
        }
    }
}
