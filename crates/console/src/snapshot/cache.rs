//! A per-user cache of responses. The more objects a value describes, the longer it stays fresh.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use klamm_client::Error;
use klamm_util::sync::Poison as _;
use tokio::time::Instant;

/// The maximum age of a cached value. A revoked permission takes effect within this time.
const AGE_MAX: Duration = Duration::from_secs(60);
const FRESH_MIN: Duration = Duration::from_secs(1);
/// Loading takes less than a twentieth of this for each partition or group, so one user cannot keep a cluster busy. The time that a
/// load has really taken would also count the wait for a dead broker, when fresh data matters most.
const FRESH_PER_OBJECT: Duration = Duration::from_millis(2);
/// How long after its start a small value's load is still preferred to the previous value.
const WAIT_MAX: Duration = Duration::from_secs(2);
const USERS_MAX: usize = 32;

/// A shared load of one value. It yields the result, and when it finished.
type Load<T> = Shared<BoxFuture<'static, (Result<Arc<T>, Error>, Instant)>>;

struct Entry<T> {
    load: Load<T>,
    /// While the load is in progress: the previous value, when it was loaded, and from when it may be served.
    previous: Option<(Arc<T>, Instant, Instant)>,
}

pub(crate) struct UserCache<T> {
    entries: Arc<Mutex<BTreeMap<String, Entry<T>>>>,
    serves_stale: bool,
    object_count: fn(&T) -> usize,
}

impl<T: Send + Sync + 'static> UserCache<T> {
    /// Creates a cache. With `serves_stale`, it returns the previous value instead of waiting for a slow load.
    pub(crate) fn new(serves_stale: bool, object_count: fn(&T) -> usize) -> Self {
        Self { entries: Arc::default(), serves_stale, object_count }
    }

    /// Drops all entries. Call this after changing the cluster.
    pub(crate) fn clear(&self) {
        self.entries.lock().ignore_poison().clear();
    }

    pub(crate) async fn get(
        &self,
        user: &str,
        loader: BoxFuture<'static, Result<T, Error>>,
    ) -> Result<Arc<T>, Error> {
        let Entry { load, previous } = self.entry(user, loader);
        match previous.filter(|(_, loaded_at, _)| loaded_at.elapsed() < AGE_MAX) {
            Some((value, _, served_from)) => {
                tokio::time::timeout_at(served_from, load).await.map_or(Ok(value), |(loaded, _)| loaded)
            }
            None => load.await.0,
        }
    }

    /// Starts a load unless the user has a fresh value, or a load in progress.
    fn entry(&self, user: &str, loader: BoxFuture<'static, Result<T, Error>>) -> Entry<T> {
        let mut entries = self.entries.lock().ignore_poison();
        let known = entries.remove(user);
        let entry = match (known.as_ref().and_then(|entry| entry.load.peek().cloned()), known) {
            (None, Some(loading)) => loading,
            (Some((Ok(value), loaded_at)), Some(loaded)) => {
                let cost = FRESH_PER_OBJECT.saturating_mul((self.object_count)(&value) as u32);
                if loaded_at.elapsed() < cost.clamp(FRESH_MIN, AGE_MAX / 2) {
                    Entry { previous: None, ..loaded }
                } else {
                    let served_from =
                        Instant::now() + if cost > FRESH_MIN { Duration::ZERO } else { WAIT_MAX };
                    let previous = self.serves_stale.then_some((value, loaded_at, served_from));
                    Entry { load: self.start_load(loader), previous }
                }
            }
            _ => Entry { load: self.start_load(loader), previous: None },
        };

        if entries.len() == USERS_MAX {
            entries.pop_first();
        }
        entries.insert(user.to_owned(), Entry { load: entry.load.clone(), previous: entry.previous.clone() });
        entry
    }

    fn start_load(&self, loader: BoxFuture<'static, Result<T, Error>>) -> Load<T> {
        let entries = self.entries.clone();
        let load = loader.map(move |loaded| (loaded.map(Arc::new), Instant::now())).boxed().shared();
        tokio::spawn(load.clone().map(drop).then(async move |()| {
            tokio::time::sleep(AGE_MAX).await;
            entries.lock().ignore_poison().retain(|_, entry| {
                entry.load.peek().is_none_or(|(_, loaded_at)| loaded_at.elapsed() < AGE_MAX)
            });
        }));
        load
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step is a pause in seconds, a user, and the number of the step whose load that user gets.
    async fn check(cache: UserCache<usize>, load_seconds: u64, steps: &[(u64, &str, usize)]) {
        let pause = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
        for (number, &(after_seconds, user, expected)) in steps.iter().enumerate() {
            pause(after_seconds).await;
            let loader = pause(load_seconds).map(move |()| Ok(number)).boxed();
            assert_eq!(*cache.get(user, loader).await.unwrap(), expected, "step {number}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stale_value_is_served_for_up_to_a_minute_and_only_to_its_user() {
        let steps = [(0, "a", 0), (5, "a", 0), (0, "b", 2), (20, "a", 0), (2, "a", 3), (61, "a", 5)];
        check(UserCache::new(true, |_| 10_000), 1, &steps).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_load_does_not_keep_a_small_value_fresh() {
        check(UserCache::new(true, |_| 1), 1, &[(0, "a", 0), (2, "a", 1)]).await;
        check(UserCache::new(true, |_| 1), 5, &[(0, "a", 0), (2, "a", 0), (3, "a", 1)]).await;
    }
}
