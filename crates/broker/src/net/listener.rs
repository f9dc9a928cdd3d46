//! Accepts connections on one listening socket.
//!
//! A connection over `max.connections`, the broker's or its listener's, waits, and with it whoever comes next, until
//! another one ends; one over the limit of its address is closed, and one over its quota after a pause (L8).
//! A failed accept (out of file descriptors, say) is logged
//! and tried again after a pause; it never ends the loop.

use std::net::IpAddr;
use std::sync::Arc;

use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use super::connection;
use crate::broker::Broker;
use crate::request::limits::connections::{Allowed, ConnectionLimits, ConnectionPermit, Full};
use klamm_host::{Host, Listener};
use klamm_storage::throttle::Throttle;

/// The pause after a failed accept: long enough not to spin, short enough not to be noticed.
const ACCEPT_RETRY_MS: u64 = 100;

/// How often a connection that waits looks whether `max.connections` was raised.
const LIMIT_CHECK_INTERVAL_MS: u64 = 1_000;

/// Runs until the broker stops.
pub(crate) async fn accept_loop<H: Host>(
    broker: Arc<Broker<H>>,
    mut socket: H::Listener,
    listener_name: Arc<str>,
    mut stop: watch::Receiver<bool>,
) {
    let (own_limits, mut own_beginnings) = (Arc::default(), Throttle::default());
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
                        tracing::debug!(%peer, "connection refused: connection_creation_rate");
                        let pause = broker.host.sleep_until(until);
                        broker.host.spawn("throttled connection", async move {
                            pause.await;
                            drop((transport, permits));
                        });
                    }
                    Some(permits) => {
                        // Only here: who is turned away would use up the rate of all others.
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
                        tracing::debug!(%peer, "connection refused: max.connections.per.ip");
                    }
                }
            }
            Err(error) => {
                let now: MonoMs = broker.host.mono();
                tracing::warn!(listener = %listener_name, %error, "cannot accept a connection; trying again");
                broker.host.sleep_until(now.plus_ms(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

/// `None` if the quota of `ip` has room for one more. Who is turned away does not count.
fn throttled_until<H: Host>(broker: &Broker<H>, ip: IpAddr) -> Option<MonoMs> {
    let now = broker.host.mono();
    let bucket = broker.quotas.of_ip(&broker.image.load(), ip, now)?;
    let owed_ms = bucket.spend(1.0, now);
    (owed_ms > 0).then(|| {
        bucket.spend(-1.0, now);
        now.plus_ms(owed_ms.min(broker.quotas.window_ms).into())
    })
}

/// What `listener.name.NAME.key` says, which counts beside the plain key.
fn own_limit<H: Host>(broker: &Broker<H>, listener: &str, key: &str) -> usize {
    let key = format!("listener.name.{}.{key}", listener.to_lowercase());
    broker.layers.load().text(&key).and_then(|text| text.trim().parse().ok()).unwrap_or(usize::MAX)
}

/// The listener's permit and the broker's, once there are both; `None` if the address has its share.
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
