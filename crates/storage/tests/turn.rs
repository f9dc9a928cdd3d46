//! A loom model of `CombiningLock`, which runs every interleaving of a few threads.
//!
//! Each thread submits work to a state that records the work done. At the end, every item has been done or
//! rejected exactly once, and each thread's items were done in order.

use loom::sync::{self, Arc};
use loom::thread;
use turn::{CombiningLock, TakeResult};

#[path = "../src/turn.rs"]
mod turn;

/// A work item: the thread's index and the item's sequence number within that thread.
type Work = (usize, usize);

/// The work items that have been done.
type Done = Vec<Work>;

type SharedLock = Arc<CombiningLock<Done, Work>>;

/// Does `work`, or queues it for the holder. Returns false if the lock is closed.
fn do_or_enqueue(lock: &SharedLock, work: Work, end: fn(&SharedLock, Done)) -> bool {
    match lock.take() {
        TakeResult::Free(mut done) => {
            done.push(work);
            end(lock, done);
        }
        TakeResult::Taken(queued) => queued.push(work),
        TakeResult::Closed => return false,
    }
    true
}

/// Does all queued work, then releases the state.
fn drain_and_release(lock: &SharedLock, mut done: Done) {
    while let Some((state, queued)) = lock.release(done) {
        done = state;
        done.extend(queued);
    }
}

/// Like `drain_and_release`, but does one item at a time and requeues the rest.
fn drain_one_at_a_time(lock: &SharedLock, mut done: Done) {
    while let Some((state, mut queued)) = lock.release(done) {
        done = state;
        done.extend(queued.pop_front());
        lock.requeue(queued);
    }
}

/// Closes the lock and reopens it.
fn close_and_reopen(lock: &SharedLock, mut done: Done) {
    done.extend(lock.close());
    assert!(lock.is_closed());
    assert!(lock.release(done).is_none(), "work was queued while the lock was closed");
}

/// Runs one thread for each entry of `counts`, which submits that many items. A thread that gets the state
/// finishes with `end`. Returns the lock and the rejected items.
fn contend(
    lock: CombiningLock<Done, Work>,
    counts: &[usize],
    end: fn(&SharedLock, Done),
) -> (SharedLock, Done) {
    let lock = Arc::new(lock);
    let thread_body = |(thread, count): (usize, &usize)| {
        let lock = lock.clone();
        let count = *count;
        move || {
            let items = (0..count).map(|work| (thread, work));
            items.filter(|work| !do_or_enqueue(&lock, *work, end)).collect::<Done>()
        }
    };
    let mut threads = counts.iter().enumerate().map(thread_body);
    let first = threads.next().expect("a thread");
    let others: Vec<_> = threads.map(thread::spawn).collect();
    let mut rejected = first();
    for other in others {
        rejected.extend(other.join().expect("no panic"));
    }
    (lock, rejected)
}

fn assert_all_once(counts: &[usize], mut done: Done) {
    done.sort_unstable();
    let all =
        counts.iter().enumerate().flat_map(|(thread, count)| (0..*count).map(move |work| (thread, work)));
    assert_eq!(done, all.collect::<Done>(), "every item is handled exactly once");
}

fn assert_in_order(done: &Done) {
    for thread in done.iter().map(|work| work.0) {
        assert!(done.iter().filter(|work| work.0 == thread).is_sorted(), "{done:?}");
    }
}

fn take_free_state(lock: &SharedLock) -> Done {
    match lock.take() {
        TakeResult::Free(done) => done,
        TakeResult::Taken(_) | TakeResult::Closed => {
            panic!("the state should be free after all threads have finished")
        }
    }
}

/// The items per thread: two threads with several items, and three threads that contend.
const COUNTS: [&[usize]; 3] = [&[2, 2], &[1, 3], &[1, 1, 1]];

fn explore(end: fn(&SharedLock, Done)) {
    for counts in COUNTS {
        loom::model(move || {
            let (lock, rejected) = contend(CombiningLock::new(Done::new()), counts, end);
            let mut done = take_free_state(&lock);
            assert_in_order(&done);
            done.extend(rejected);
            assert_all_once(counts, done);
        });
    }
}

#[test]
fn no_queued_work_is_lost() {
    explore(drain_and_release);
}

#[test]
fn requeued_work_is_done_in_order() {
    explore(drain_one_at_a_time);
}

#[test]
#[ignore = "slow"]
fn a_closed_lock_rejects_work_until_the_state_is_released() {
    explore(close_and_reopen);
}

/// A coordinator reloads when it finds its lock closed, so it would get a second state.
#[test]
fn a_state_that_comes_with_work_opens_the_lock() {
    loom::model(|| {
        let lock = Arc::new(CombiningLock::closed());
        lock.requeue([(0, 0)].into());
        let (mut done, queued) = lock.release(Done::new()).expect("the work is returned");

        assert!(!lock.is_closed());
        assert!(do_or_enqueue(&lock, (0, 1), drain_and_release));
        done.extend(queued);
        drain_and_release(&lock, done);
        assert_eq!(take_free_state(&lock), [(0, 0), (0, 1)]);
    });
}

#[test]
fn an_opened_lock_queues_work_for_the_coming_state() {
    loom::model(|| {
        let lock = Arc::new(CombiningLock::closed());
        lock.open();
        assert!(do_or_enqueue(&lock, (0, 0), drain_and_release));

        drain_and_release(&lock, Done::new());
        assert_eq!(take_free_state(&lock), [(0, 0)]);
    });
}

#[test]
fn work_is_rejected_until_there_is_a_state() {
    loom::model(|| {
        let lock = Arc::new(CombiningLock::closed());
        let others = [0, 1].map(|thread| {
            let lock = lock.clone();
            thread::spawn(move || do_or_enqueue(&lock, (thread, 0), drain_and_release))
        });
        drain_and_release(&lock, Done::new());
        let taken = others.map(|other| other.join().expect("no panic"));
        assert_eq!(take_free_state(&lock).len(), taken.iter().filter(|is_taken| **is_taken).count());
    });
}
