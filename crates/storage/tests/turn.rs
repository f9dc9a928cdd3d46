//! A loom model of `CombiningLock`, which runs every interleaving of a few threads.
//!
//! Each thread submits work to a state that records the work done. At the end, every item has been done or
//! rejected exactly once, and each thread's items were done in order.

use loom::sync::{self, Arc};
use loom::thread;
use turn::{Found, Turn};

#[path = "../src/turn.rs"]
mod turn;

/// A work item: the thread's index and the item's sequence number within that thread.
type Work = (usize, usize);

/// The work items that have been done.
type Done = Vec<Work>;

type OfThreads = Arc<Turn<Done, Work>>;

/// Does `work`, or queues it for the holder. Returns false if the lock is closed.
fn do_or_leave(turn: &OfThreads, work: Work, end: fn(&OfThreads, Done)) -> bool {
    match turn.take() {
        Found::Free(mut done) => {
            done.push(work);
            end(turn, done);
        }
        Found::Taken(left) => left.push(work),
        Found::Closed => return false,
    }
    true
}

/// Does all queued work, then releases the state.
fn give_back(turn: &OfThreads, mut done: Done) {
    while let Some((state, left)) = turn.give_back(done) {
        done = state;
        done.extend(left);
    }
}

/// Like `drain_and_release`, but does one item at a time and requeues the rest.
fn give_back_slowly(turn: &OfThreads, mut done: Done) {
    while let Some((state, mut left)) = turn.give_back(done) {
        done = state;
        done.extend(left.pop_front());
        turn.put_back(left);
    }
}

/// Closes the lock and reopens it.
fn close_for_a_while(turn: &OfThreads, mut done: Done) {
    done.extend(turn.close());
    assert!(turn.is_closed());
    assert!(turn.give_back(done).is_none(), "work was queued while the lock was closed");
}

/// Runs one thread for each entry of `counts`, which submits that many items. A thread that gets the state
/// finishes with `end`. Returns the lock and the rejected items.
fn contend(turn: Turn<Done, Work>, counts: &[usize], end: fn(&OfThreads, Done)) -> (OfThreads, Done) {
    let turn = Arc::new(turn);
    let of_thread = |(thread, count): (usize, &usize)| {
        let turn = turn.clone();
        let count = *count;
        move || {
            let works = (0..count).map(|work| (thread, work));
            works.filter(|work| !do_or_leave(&turn, *work, end)).collect::<Done>()
        }
    };
    let mut threads = counts.iter().enumerate().map(of_thread);
    let first = threads.next().expect("a thread");
    let others: Vec<_> = threads.map(thread::spawn).collect();
    let mut refused = first();
    for other in others {
        refused.extend(other.join().expect("no panic"));
    }
    (turn, refused)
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

fn free(turn: &OfThreads) -> Done {
    match turn.take() {
        Found::Free(done) => done,
        Found::Taken(_) | Found::Closed => panic!("the state should be free after all threads have finished"),
    }
}

/// The items per thread: two threads with several items, and three threads that contend.
const COUNTS: [&[usize]; 3] = [&[2, 2], &[1, 3], &[1, 1, 1]];

fn explore(end: fn(&OfThreads, Done)) {
    for counts in COUNTS {
        loom::model(move || {
            let (turn, refused) = contend(Turn::new(Done::new()), counts, end);
            let mut done = free(&turn);
            assert_in_order(&done);
            done.extend(refused);
            assert_all_once(counts, done);
        });
    }
}

#[test]
fn no_queued_work_is_lost() {
    explore(give_back);
}

#[test]
fn requeued_work_is_done_in_order() {
    explore(give_back_slowly);
}

#[test]
fn a_closed_lock_rejects_work_until_the_state_is_released() {
    explore(close_for_a_while);
}

#[test]
fn work_is_rejected_until_there_is_a_state() {
    loom::model(|| {
        let turn = Arc::new(Turn::closed());
        let others = [0, 1].map(|thread| {
            let turn = turn.clone();
            thread::spawn(move || do_or_leave(&turn, (thread, 0), give_back))
        });
        give_back(&turn, Done::new());
        let taken = others.map(|other| other.join().expect("no panic"));
        assert_eq!(free(&turn).len(), taken.iter().filter(|is_taken| **is_taken).count());
    });
}
