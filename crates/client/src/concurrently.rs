//! Runs futures side by side, with a limit. Every caller shares one compiled scheduler, which keeps the build small.

use std::cell::RefCell;

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};

/// Runs at most `limit` futures at a time, and returns their outputs in the order of the futures.
pub async fn all<T>(limit: usize, futures: impl IntoIterator<Item: Future<Output = T>>) -> Vec<T> {
    let Ok(outputs) = try_all(limit, futures.into_iter().map(|future| future.map(Ok::<_, !>))).await;
    outputs
}

/// Like [`all`], but drops the other futures when one fails.
///
/// # Errors
///
/// Returns the error that occurs first.
pub async fn try_all<T, E>(
    limit: usize,
    futures: impl IntoIterator<Item: Future<Output = Result<T, E>>>,
) -> Result<Vec<T>, E> {
    let outputs = &RefCell::new(Vec::new());
    let failure = &RefCell::new(None);
    let mut steps = futures.into_iter().enumerate().map(|(index, future)| {
        outputs.borrow_mut().push(None);
        let store = move |result| match result {
            Ok(output) => {
                outputs.borrow_mut()[index] = Some(output);
                Ok(())
            }
            Err(error) => {
                failure.replace(Some(error));
                Err(())
            }
        };
        future.map(store).boxed_local()
    });

    run(limit, &mut steps).await;
    failure.take().map_or_else(|| Ok(outputs.take().into_iter().flatten().collect()), Err)
}

fn run<'a, 'b: 'a>(
    limit: usize,
    steps: &'a mut dyn Iterator<Item = LocalBoxFuture<'b, Result<(), ()>>>,
) -> LocalBoxFuture<'a, ()> {
    stream::iter(steps).buffer_unordered(limit.max(1)).try_collect::<()>().map(drop).boxed_local()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn outputs_keep_their_order_and_a_failure_starts_nothing_more() {
        let started = Cell::new(0);
        let step = async |pauses: u32| {
            started.set(started.get() + 1);
            for _ in 0..pauses {
                tokio::task::yield_now().await;
            }
            if pauses == 2 { Err(pauses) } else { Ok(pauses) }
        };
        assert_eq!(try_all(2, [9, 0, 3].map(&step)).await, Ok(vec![9, 0, 3]));
        assert_eq!((try_all(2, [9, 2, 0].map(&step)).await, started.get()), (Err(2), 5));
    }
}
