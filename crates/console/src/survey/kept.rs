//! A per-user cache of expensive responses. The longer a value took to load, the longer it stays fresh.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use klamm_client::Error;
use tokio::time::Instant;

/// The maximum age of a cached value. A revoked permission takes effect within this time.
const AGE_MAX: Duration = Duration::from_secs(60);
/// A value stays fresh for this many times its load time, so one user keeps a cluster busy for at most 5% of
/// the time.
const FRESH_FACTOR: u32 = 20;
const FRESH_MIN: Duration = Duration::from_secs(1);
/// If the last load took less than this, callers wait for a new value even if a stale one would be allowed.
const UNNOTICED: Duration = Duration::from_millis(50);
const VISITORS_MAX: usize = 32;

/// A shared load of one value. It yields the result, when it finished, and how long it took.
type Making<T> = Shared<BoxFuture<'static, (Result<Arc<T>, Error>, Instant, Duration)>>;
/// For each user, the latest load, and the previous value while that load is in progress.
type Entries<T> = BTreeMap<String, (Making<T>, Option<(Arc<T>, Instant)>)>;

pub(crate) struct Kept<T> {
    entries: Arc<Mutex<Entries<T>>>,
    gives_old: bool,
}

fn lock<T>(entries: &Mutex<Entries<T>>) -> MutexGuard<'_, Entries<T>> {
    entries.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T: Send + Sync + 'static> Kept<T> {
    /// Creates a cache. With `serves_stale`, it returns the previous value immediately while it loads a new
    /// one.
    pub(crate) fn new(gives_old: bool) -> Self {
        Self { entries: Arc::default(), gives_old }
    }

    /// Drops all entries. Call this after changing the cluster.
    pub(crate) fn forget(&self) {
        lock(&self.entries).clear();
    }

    pub(crate) async fn get(
        &self,
        visitor: &str,
        make: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<Arc<T>, Error> {
        let (making, old) = {
            let mut entries = lock(&self.entries);
            let (newest, old) = entries.remove(visitor).unzip();
            let entry = match (newest.as_ref().and_then(Shared::peek).cloned(), newest) {
                (None, Some(making)) => (making, old.flatten()),
                (Some((Ok(_), at, took)), Some(made))
                    if at.elapsed() < FRESH_MIN.max(took * FRESH_FACTOR).min(AGE_MAX / 2) =>
                {
                    (made, None)
                }
                (Some((Ok(old), at, took)), _) if self.gives_old && took > UNNOTICED => {
                    (self.begin(make.boxed()), Some((old, at)))
                }
                _ => (self.begin(make.boxed()), None),
            };
            if entries.len() == VISITORS_MAX {
                entries.pop_first();
            }
            entries.insert(visitor.to_owned(), entry.clone());
            entry
        };
        match old {
            Some((old, at)) if at.elapsed() < AGE_MAX => Ok(old),
            _ => making.await.0,
        }
    }

    fn begin(&self, make: BoxFuture<'static, Result<T, Error>>) -> Making<T> {
        let began = Instant::now();
        let entries = self.entries.clone();
        let making =
            make.map(move |made| (made.map(Arc::new), Instant::now(), began.elapsed())).boxed().shared();
        tokio::spawn(making.clone().map(drop).then(async move |()| {
            tokio::time::sleep(AGE_MAX).await;
            lock(&entries).retain(|_, entry| entry.0.peek().is_none_or(|(_, at, _)| at.elapsed() < AGE_MAX));
        }));
        making
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stale_value_is_served_for_up_to_a_minute_and_only_to_its_user() {
        let kept = Kept::new(true);
        let pause = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
        for (number, (after_seconds, visitor, expected)) in
            [(0, "a", 0), (5, "a", 0), (0, "b", 2), (20, "a", 0), (2, "a", 3), (61, "a", 5)]
                .into_iter()
                .enumerate()
        {
            pause(after_seconds).await;
            assert_eq!(*kept.get(visitor, pause(1).map(move |()| Ok(number))).await.unwrap(), expected);
        }
    }
}
