//! Tracks when each client may request its subscription and push metrics.
//!
//! **Invariant:** a client whose state has expired, or that moves here from another broker, can continue,
//! because its subscription id is computed rather than stored.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::config::Subscription;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::push_telemetry::PushTelemetryRequest;
use klamm_protocol::records::Codec;
use klamm_protocol::time::MonoMs;

/// The maximum number of tracked clients, as in Kafka.
const CLIENTS_MAX: usize = 16_384;
const KEPT_MS_MIN: u64 = 60_000;
const ALL: &str = "*";

/// The combination of all subscriptions that match one client.
pub(crate) struct Wanted {
    pub(crate) id: i32,
    pub(crate) metrics: BTreeSet<String>,
    pub(crate) interval_ms: u32,
}

impl Wanted {
    pub(super) fn of<'a>(instance: &str, matching: impl Iterator<Item = &'a Subscription>) -> Self {
        let mut metrics = BTreeSet::new();
        let mut interval_ms = Subscription::INTERVAL_MS_DEFAULT;
        for subscription in matching {
            metrics.extend(subscription.metrics.iter().cloned());
            interval_ms = interval_ms.min(subscription.interval_ms);
        }
        if metrics.contains(ALL) {
            metrics.retain(|name| name == ALL);
        }
        let id = xxhash_rust::xxh3::xxh3_64(format!("{instance}{metrics:?}{interval_ms}").as_bytes()) as i32;
        Self { id, metrics, interval_ms }
    }

    pub(crate) fn includes(&self, name: &str) -> bool {
        self.metrics.iter().any(|begin| begin == ALL || name.starts_with(begin))
    }

    /// Returns when a client that was last seen at `now` is considered gone.
    pub(crate) fn forgotten_at(&self, now: MonoMs) -> MonoMs {
        now.plus_ms(KEPT_MS_MIN.max(3 * u64::from(self.interval_ms)))
    }
}

/// The state of each client, by instance id.
#[derive(Default)]
pub(crate) struct Clients {
    by_id: BTreeMap<Uuid, Client>,
    swept: MonoMs,
}

#[derive(Default)]
struct Client {
    subscription_id: i32,
    may_ask_at: MonoMs,
    may_push_at: MonoMs,
    has_terminated: bool,
    forgotten_at: MonoMs,
}

impl Clients {
    pub(crate) fn ask(&mut self, id: Uuid, wanted: &Wanted, now: MonoMs) -> Result<(), ErrorCode> {
        let client = self.client(id, wanted, now);
        if now < client.may_ask_at {
            return Err(ErrorCode::ThrottlingQuotaExceeded);
        }
        // The first push arrives after 0.5 to 1.5 intervals, so it is allowed at any time.
        client.may_ask_at = next(wanted, now);
        client.may_push_at = now;
        Ok(())
    }

    /// Checks that the client may push now, and returns the codec of the push.
    pub(crate) fn push(
        &mut self,
        request: &PushTelemetryRequest,
        wanted: &Wanted,
        now: MonoMs,
    ) -> Result<Codec, ErrorCode> {
        let client = self.client(request.client_instance_id, wanted, now);
        if request.client_instance_id.0 <= 1 || client.has_terminated {
            return Err(ErrorCode::InvalidRequest);
        }
        if now < client.may_push_at && !request.terminating {
            return Err(ErrorCode::ThrottlingQuotaExceeded);
        }
        let codec = match request.subscription_id == wanted.id {
            true => Codec::from_id(request.compression_type.cast_unsigned())
                .ok_or(ErrorCode::UnsupportedCompressionType),
            false => Err(ErrorCode::UnknownSubscriptionId),
        };
        client.has_terminated = request.terminating;
        client.may_push_at = next(wanted, now);
        client.may_ask_at = if codec.is_ok() { client.may_push_at } else { now };
        codec
    }

    fn client(&mut self, id: Uuid, wanted: &Wanted, now: MonoMs) -> &mut Client {
        if now.since_ms(self.swept) >= KEPT_MS_MIN {
            self.by_id.retain(|_, client| client.forgotten_at > now);
            self.swept = now;
        }
        if self.by_id.len() == CLIENTS_MAX && !self.by_id.contains_key(&id) {
            self.by_id.pop_first();
        }
        let client = self.by_id.entry(id).or_default();
        if client.subscription_id != wanted.id {
            *client = Client { subscription_id: wanted.id, ..Client::default() };
        }
        client.forgotten_at = wanted.forgotten_at(now);
        client
    }
}

/// Returns when the next request is allowed. This is 2% early, because a client's clock rounds differently
/// and a rejected push is lost.
fn next(wanted: &Wanted, now: MonoMs) -> MonoMs {
    now.plus_ms((wanted.interval_ms - wanted.interval_ms / 50).into())
}

#[cfg(test)]
mod tests {
    use ErrorCode::{
        InvalidRequest, ThrottlingQuotaExceeded, UnknownSubscriptionId, UnsupportedCompressionType,
    };

    use super::*;

    #[test]
    fn a_client_may_subscribe_and_push_once_per_interval() {
        let both = [[("metrics", "a"), ("interval.ms", "1000")], [("metrics", "b"), ("interval.ms", "9000")]];
        let wanted = Wanted::of("", both.map(|it| Subscription::of(it.into_iter()).unwrap()).iter());
        assert_eq!(["a.x", "b", "c"].map(|name| wanted.includes(name)), [true, true, false]);
        let mut clients = Clients::default();
        let id = Uuid(9);
        let push = |subscription_id, compression_type, terminating| {
            Some(PushTelemetryRequest {
                client_instance_id: id,
                subscription_id,
                compression_type,
                terminating,
                ..Default::default()
            })
        };
        for (at, request, error) in [
            (0, None, None),
            (1, None, Some(ThrottlingQuotaExceeded)),
            (2, push(wanted.id, 0, false), None),
            (900, push(wanted.id, 0, false), Some(ThrottlingQuotaExceeded)),
            (1_002, push(!wanted.id, 0, false), Some(UnknownSubscriptionId)),
            (1_003, None, None),
            (1_004, push(wanted.id, 9, false), Some(UnsupportedCompressionType)),
            (1_005, push(wanted.id, 0, true), None),
            (9_000, push(wanted.id, 0, false), Some(InvalidRequest)),
        ] {
            let got = match request {
                Some(request) => clients.push(&request, &wanted, MonoMs(at)).err(),
                None => clients.ask(id, &wanted, MonoMs(at)).err(),
            };
            assert_eq!(got, error, "at {at}");
        }
    }
}
