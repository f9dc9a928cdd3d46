//! Which quota counts for a client (L2), and how long it has to wait by that (ADR 0024).
//!
//! Deliberately absent: what is counted, and the waiting itself.
//!
//! **Invariant:** who waits as told uses, in any span, no more than its rate, what it had saved, and one request.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use klamm_cluster::config::ConfigLayers;
use klamm_cluster::image::{MetadataImage, QuotaEntity};
use klamm_cluster::quota::{CLIENT_ID, IP, Quota, USER};
use klamm_protocol::time::MonoMs;

/// Under a default each name has a bucket, and clients choose their ids. Beyond so many in use, newcomers share one.
const BUCKETS_MAX: usize = 65_536;
const SWEEP_INTERVAL_MS: u64 = 10_000;
/// Names that agree in so many characters share a bucket.
const NAME_CHARS_MAX: usize = 256;
/// Nobody waits longer: Kafka forgets a client after as long (L9).
const DEBT_MS_MAX: f64 = 3_600_000.0;

/// A token bucket that may be overdrawn.
#[derive(Debug)]
pub struct Bucket {
    rate_per_ms: f64,
    /// For so long the rate may be saved up.
    burst_ms: f64,
    debt_ms_max: f64,
    /// When the bucket is full again; the bits of an `f64`.
    full_at_ms: AtomicU64,
}

impl Bucket {
    /// Takes `amount` out, or puts it back if it is negative; gives the milliseconds until nothing is owed.
    pub fn spend(&self, amount: f64, now: MonoMs) -> u32 {
        let empty_at = now.0 as f64 + self.burst_ms;
        let next = |bits| {
            (f64::from_bits(bits).max(now.0 as f64) + amount / self.rate_per_ms)
                .min(empty_at + self.debt_ms_max)
        };
        let before =
            self.full_at_ms.update(Ordering::Relaxed, Ordering::Relaxed, |bits| next(bits).to_bits());
        (next(before) - empty_at).min(DEBT_MS_MAX) as u32
    }

    /// Whether `amount` can be spent now and put back later. Debts are capped, and what the cap has forgiven must not be
    /// refunded on top, so this leaves half of the cap free.
    #[must_use]
    pub fn is_refundable(&self, amount: f64, now: MonoMs) -> bool {
        self.missing_ms(now) + amount / self.rate_per_ms - self.burst_ms <= self.debt_ms_max / 2.0
    }

    /// What is in it at `at`; below 0 while something is owed.
    #[must_use]
    pub fn credit(&self, at: MonoMs) -> f64 {
        (self.burst_ms - self.missing_ms(at)) * self.rate_per_ms
    }

    fn missing_ms(&self, at: MonoMs) -> f64 {
        (f64::from_bits(self.full_at_ms.load(Ordering::Relaxed)) - at.0 as f64).max(0.0)
    }
}

/// A quota, its rate, and the names of those who share it. A new rate begins without debts.
type Share = (Quota, u64, [Option<String>; 2]);

/// The buckets of one node.
pub struct Quotas {
    /// `quota.window.size.seconds`.
    pub window_ms: u32,
    burst_ms: f64,
    mutations_burst_ms: f64,
    /// With when they were last swept.
    buckets: Mutex<(BTreeMap<Share, Arc<Bucket>>, MonoMs)>,
}

impl Quotas {
    /// With the windows that `layers` set.
    #[must_use]
    pub fn new(layers: &ConfigLayers) -> Self {
        let number = |key| layers.integer(key).unwrap_or(1) as f64;
        let window_ms = 1e3 * number("quota.window.size.seconds");
        Self {
            window_ms: window_ms as u32,
            burst_ms: window_ms * (number("quota.window.num") - 1.0).max(1.0),
            mutations_burst_ms: 1e3
                * number("controller.quota.window.size.seconds")
                * number("controller.quota.window.num"),
            buckets: Mutex::default(),
        }
    }

    /// The bucket of the first entity that has this quota, in Kafka's order. That of requests counts microseconds.
    pub fn of_client(
        &self,
        image: &MetadataImage,
        quota: Quota,
        user: &str,
        client_id: &str,
        now: MonoMs,
    ) -> Option<Arc<Bucket>> {
        if image.quotas().is_empty() {
            return None;
        }
        // By name, by default, not at all.
        let ways = |kind: &str, name: &str| {
            [Some((kind.into(), Some(name.into()))), Some((kind.into(), None)), None]
        };
        for of_user in ways(USER, user) {
            for of_client in ways(CLIENT_ID, client_id) {
                let entity: QuotaEntity = of_client.iter().chain(&of_user).cloned().collect();
                if let Some(rate) = image.quotas().get(&entity).and_then(|rates| rates.get(quota.key())) {
                    return Some(self.bucket(
                        quota,
                        *rate,
                        [of_user.map(|_| user), of_client.map(|_| client_id)],
                        now,
                    ));
                }
            }
        }
        None
    }

    /// The bucket for new connections from `ip`.
    pub fn of_ip(&self, image: &MetadataImage, ip: IpAddr, now: MonoMs) -> Option<Arc<Bucket>> {
        let (ip, default): (_, QuotaEntity) = (ip.to_canonical(), vec![(IP.into(), None)]);
        // An address has many spellings. The default comes first.
        let all = image.quotas().range(default..).take_while(|(entity, _)| &*entity[0].0 == IP);
        let is_it = |name: &str| name.parse().is_ok_and(|it: IpAddr| it.to_canonical() == ip);
        let (_, rates) = all.filter(|(entity, _)| entity[0].1.as_deref().is_none_or(is_it)).last()?;
        Some(self.bucket(
            Quota::Connection,
            *rates.get(Quota::Connection.key())?,
            [Some(&ip.to_string()), None],
            now,
        ))
    }

    fn bucket(&self, quota: Quota, rate: f64, names: [Option<&str>; 2], now: MonoMs) -> Arc<Bucket> {
        let (buckets, swept) = &mut *self.buckets.lock().expect("nothing panics in here");
        if now.since_ms(*swept) >= SWEEP_INTERVAL_MS {
            // A full one is as good as a new one.
            buckets.retain(|_, bucket| Arc::strong_count(bucket) > 1 || bucket.missing_ms(now) > 0.0);
            *swept = now;
        }
        let mut share =
            (quota, rate.to_bits(), names.map(|name| Some(name?.chars().take(NAME_CHARS_MAX).collect())));
        if buckets.len() >= BUCKETS_MAX && !buckets.contains_key(&share) {
            share.2 = [None, None];
        }
        let (rate_per_ms, burst_ms, debt_ms_max) = match quota {
            Quota::Request => (rate * 10.0, self.burst_ms, self.burst_ms),
            // What is put back must have been taken whole.
            Quota::Mutation => (rate / 1e3, self.mutations_burst_ms, f64::MAX),
            _ => (rate / 1e3, self.burst_ms, DEBT_MS_MAX),
        };
        let new = || Arc::new(Bucket { rate_per_ms, burst_ms, debt_ms_max, full_at_ms: AtomicU64::new(0) });
        buckets.entry(share).or_insert_with(new).clone()
    }
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::Offset;
    use klamm_protocol::messages::metadata_records::{ClientQuotaRecord, EntityData};
    use proptest::prelude::*;

    use super::*;

    const NOW: MonoMs = MonoMs(0);

    /// Entities as `type=name`, a default without a name; the last has the rate 1,000, the one before it 2,000.
    fn image(quota: Quota, entities: &[&str]) -> MetadataImage {
        let part = |text: &str| {
            let mut words = text.split('=').map(|word| word.to_owned().into());
            EntityData { entity_type: words.next().unwrap(), entity_name: words.next() }
        };
        let records = entities.iter().rev().zip(1..).map(|(entity, rate)| {
            ClientQuotaRecord {
                entity: entity.split(' ').map(part).collect(),
                key: quota.key().into(),
                value: 1e3 * f64::from(rate),
                remove: false,
            }
            .into()
        });
        klamm_cluster::snapshot::image_of(Offset(0), &records.collect::<Vec<_>>())
    }

    #[test]
    fn l2_the_first_match_counts_and_is_shared_by_whom_it_does_not_tell_apart() {
        let order = [
            "user=u client-id=c",
            "user=u client-id",
            "user=u",
            "user client-id=c",
            "user client-id",
            "user",
            "client-id=c",
            "client-id",
        ];
        let quotas = Quotas::new(&ConfigLayers::default());
        for (place, entity) in order.iter().enumerate() {
            let image = image(Quota::Fetch, &order[place..]);
            let of = |user, client| quotas.of_client(&image, Quota::Fetch, user, client, NOW).unwrap();
            assert_eq!(of("u", "c").rate_per_ms, (8 - place) as f64, "{entity}");
            assert_eq!(Arc::ptr_eq(&of("u", "c"), &of("u", "d")), !entity.contains("client"), "{entity}");
            assert_eq!(Arc::ptr_eq(&of("u", "c"), &of("v", "c")), !entity.contains("user"), "{entity}");
            assert!(quotas.of_client(&image, Quota::Produce, "u", "c", NOW).is_none());
        }
    }

    #[test]
    fn l8_an_address_counts_in_any_spelling_before_the_default() {
        let image = image(Quota::Connection, &["ip=0:0::1", "ip=10.0.0.1", "ip"]);
        let rate = |ip: &str| {
            Quotas::new(&ConfigLayers::default()).of_ip(&image, ip.parse().unwrap(), NOW).unwrap().rate_per_ms
        };
        assert_eq!(["::1", "::ffff:10.0.0.1", "10.0.0.2"].map(rate), [3.0, 2.0, 1.0]);
    }

    #[test]
    fn l9_a_debt_outlives_its_connection_and_buckets_are_bounded() {
        let quotas = Quotas::new(&ConfigLayers::default());
        let of = |name: usize, now| quotas.bucket(Quota::Produce, 1e3, [None, Some(&name.to_string())], now);
        assert_eq!(of(0, NOW).spend(30e3, NOW), 20_000);
        (1..BUCKETS_MAX + 9).for_each(|name| drop(of(name, NOW)));
        assert_eq!(quotas.buckets.lock().unwrap().0.len(), BUCKETS_MAX + 1);
        assert_eq!(of(0, MonoMs(15_000)).credit(MonoMs(15_000)), -5e3);
        assert_eq!(quotas.buckets.lock().unwrap().0.len(), 1);
    }

    proptest! {
        #[test]
        fn l3_a_bucket_is_a_balance_that_grows_by_its_rate(steps in prop::collection::vec((0..20_000_i64, 0..40_000_i64), 0..50)) {
            let bucket = Quotas::new(&ConfigLayers::default()).bucket(Quota::Produce, 2e3, [None; 2], NOW);
            let (mut now, mut balance) = (NOW, 20_000);
            for (pause_ms, amount) in steps {
                (now, balance) = (now.plus_ms(pause_ms as u64), (balance + 2 * pause_ms).min(20_000) - amount);
                prop_assert_eq!(i64::from(bucket.spend(amount as f64, now)), (-balance / 2).max(0));
            }
        }
    }
}
