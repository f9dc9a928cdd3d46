//! Logs the conditions that no single event reports: a wrong clock, limits that clients are using up, and scheduled records
//! that are held up. This task also frees unused fetch sessions and read buffers, samples the clients' bytes, and drives the
//! [`LoneClock`] of a standalone node.

use std::sync::Arc;

use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use super::lone_clock::LoneClock;
use crate::broker::Broker;

const CHECK_INTERVAL_MS: u64 = 5_000;
const REPEAT_MS: u64 = 3_600_000;

/// Runs until the broker stops.
pub(super) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    let mut logged_kinds = Vec::new();
    let mut repeat_at = MonoMs(0);
    let mut clock = LoneClock::new(&broker.host, &broker.config);
    loop {
        broker.activity.sample(broker.host.mono());
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.host.sleep_until(broker.host.mono().plus_ms(CHECK_INTERVAL_MS)) => {}
        }

        broker.fetch_sessions.expire(broker.host.mono());
        broker.read_buffers.free_if_unused();
        if broker.accepts_clock_jumps() {
            clock.check(&broker).await;
        }

        let conditions: Vec<_> = broker
            .limit_conditions()
            .chain(broker.clock_condition())
            .chain(broker.schedule_conditions())
            .collect();
        let kinds: Vec<_> = conditions.iter().map(|condition| condition.kind).collect();
        if kinds != logged_kinds || broker.host.mono() >= repeat_at {
            conditions.iter().for_each(|condition| tracing::warn!("{}", condition.message));
            logged_kinds = kinds;
            repeat_at = broker.host.mono().plus_ms(REPEAT_MS);
        }
    }
}
