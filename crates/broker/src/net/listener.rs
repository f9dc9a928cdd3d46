//! Accepts connections on one listening socket.
//!
//! - A connection over the broker's or the listener's `max.connections` waits until another one closes, and
//!   delays all later connections.
//! - A connection over the per-IP limit is closed.
//! - A connection over its IP's creation rate quota is closed after a delay.
//! - A connection that the limit on open files has no room for is accepted on [probation](Probations).
//!
//! A failed accept, for example for lack of file descriptors, is logged and retried after a delay. It never
//! ends the loop.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::ErrorThrottle;
use klamm_util::sync::Poison;
use tokio::sync::watch;

use super::connection;
use crate::broker::Broker;
use crate::request::limits::connections::{
    ConnectionCaps, ConnectionLimits, ConnectionPermit, LimitExceeded,
};
use crate::request::limits::descriptors::{Probation, Probations};
use klamm_host::{Host, Listener, Socket};
use klamm_storage::throttle::Throttle;

/// The delay after a failed accept. It is long enough to avoid spinning, and too short for clients to notice.
const ACCEPT_RETRY_MS: u64 = 100;

/// How often a waiting connection checks whether `max.connections` was raised.
const LIMIT_CHECK_INTERVAL_MS: u64 = 1_000;

/// Accepts connections until the broker stops.
pub(crate) async fn accept_loop(
    broker: Arc<Broker>,
    mut socket: Listener,
    listener_name: Arc<str>,
    mut stop: watch::Receiver<bool>,
) {
    let listener_limits =
        broker.listener_limits.lock().unpoisoned().entry(listener_name.clone()).or_default().clone();
    let mut listener_throttle = Throttle::default();
    let mut probations = Probations::default();
    let log_throttle = ErrorThrottle::default();

    loop {
        let accepted = tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            // A request that is stuck in the disk would keep its client from the new leader until the client's own timeout.
            () = broker.dirs.node.stall_began.notified(), if broker.controller.remote().is_some() => {
                socket.disconnect_all();
                continue;
            }
            accepted = socket.accept() => accepted,
        };
        let (transport, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                let now = broker.host.mono();
                if log_throttle.should_log_error(now) {
                    tracing::warn!(listener = %listener_name, %error, "failed to accept a connection; retrying");
                }
                broker.host.sleep_until(now.plus_ms(ACCEPT_RETRY_MS)).await;
                continue;
            }
        };

        let accepted_us = broker.host.mono_us();
        let admitted = tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            admitted = admit(&broker, &listener_limits, &listener_name, peer.ip()) => admitted,
        };
        let Some(permits) = admitted else {
            broker.metrics.connections_refused.inc();
            tracing::debug!(%peer, "connection rejected: the client's IP has reached max.connections.per.ip");
            continue;
        };
        if let Some(until) = throttled_until(&broker, peer.ip()) {
            close_throttled(&broker, transport, peer, permits, until);
            continue;
        }

        // Charge the rate only for admitted connections, so that rejected ones cannot use it up.
        let listener_rate = broker.listener_setting(&listener_name, "max.connection.creation.rate");
        let until = broker.throttle_new_connection(&listener_name, &mut listener_throttle, listener_rate);
        if until > broker.host.mono() {
            tokio::select! { biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = broker.host.sleep_until(until) => {}
            }
        }
        if let Some(metrics) = &broker.request_metrics {
            metrics.record_blocked(&listener_name, broker.host.mono_us() - accepted_us);
        }

        broker.metrics.connections_accepted.inc();
        let is_short = broker.connection_limits.count() > broker.connections_max() / 2;
        broker.dirs.node.is_short_of_descriptors.store(is_short, Ordering::Relaxed);

        let probation = if has_room(&broker) { None } else { Some(probations.begin(&broker.host).await) };
        let task = connection::serve(
            broker.clone(),
            transport,
            peer,
            listener_name.clone(),
            stop.clone(),
            Some(permits),
            probation.clone(),
        );
        match probation {
            None => broker.host.spawn_isolated("connection", task),
            Some(probation) => broker
                .host
                .spawn_isolated("connection", serve_on_probation(broker.clone(), probation, task.boxed())),
        }
    }
}

/// Holds a connection and its permits until its IP's quota has recovered, and then closes it.
fn close_throttled(
    broker: &Broker,
    transport: Socket,
    peer: SocketAddr,
    permits: [ConnectionPermit; 2],
    until: MonoMs,
) {
    broker.metrics.connections_throttled.inc();
    tracing::debug!(%peer, "connection rejected: the client's IP exceeds its connection_creation_rate quota");

    let pause = broker.host.sleep_until(until);
    broker.host.spawn_isolated("throttled connection", async move {
        pause.await;
        drop((transport, permits));
    });
}

fn has_room(broker: &Broker) -> bool {
    broker.connection_limits.count() <= broker.connections_max()
}

async fn serve_on_probation(broker: Arc<Broker>, probation: Arc<Probation>, serving: BoxFuture<'static, ()>) {
    tokio::select! { biased;
        () = probation.failed(&broker.host, || has_room(&broker)) => drop(broker.metrics.connections_refused.inc()),
        () = serving => {}
    }
}

/// Returns the time until which `ip` is throttled, or `None` if its quota allows another connection. A
/// rejected connection is not charged.
fn throttled_until(broker: &Broker, ip: IpAddr) -> Option<MonoMs> {
    let now = broker.host.mono();
    let bucket = broker.quotas.ip_bucket(&broker.image.load(), ip, now)?;
    let throttle_ms = bucket.spend(1.0, now);
    (throttle_ms > 0).then(|| {
        bucket.spend(-1.0, now);
        now.plus_ms(throttle_ms.min(broker.quotas.window_ms).into())
    })
}

/// Waits for a permit from both the listener and the broker. Returns `None` if the address has reached its
/// limit.
async fn admit(
    broker: &Broker,
    listener_limits: &Arc<ConnectionLimits>,
    listener: &str,
    ip: IpAddr,
) -> Option<[ConnectionPermit; 2]> {
    let listener_caps = || ConnectionCaps {
        count_max: broker.listener_setting(listener, "max.connections"),
        per_ip_max: usize::MAX,
    };
    let broker_caps = || broker.allowed_connections(listener, ip);
    Some([
        acquire_permit(&broker.host, listener_limits, ip, listener_caps).await?,
        acquire_permit(&broker.host, &broker.connection_limits, ip, broker_caps).await?,
    ])
}

async fn acquire_permit(
    host: &Host,
    limits: &Arc<ConnectionLimits>,
    ip: IpAddr,
    caps: impl Fn() -> ConnectionCaps,
) -> Option<ConnectionPermit> {
    loop {
        match limits.admit(ip, caps()) {
            Ok(permit) => return Some(permit),
            Err(LimitExceeded::PerIp) => return None,
            Err(LimitExceeded::Total) => {}
        }
        let recheck_at = host.mono().plus_ms(LIMIT_CHECK_INTERVAL_MS);
        tokio::select! {
            () = limits.freed() => {}
            () = host.sleep_until(recheck_at) => {}
        }
    }
}
