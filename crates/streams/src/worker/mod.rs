//! The workers, which connect tasks to the cluster and to the disk. This is the only module that does network I/O.
//!
//! A worker has a consumer in the application's group, a second consumer for restoring, and a producer. It runs on its
//! own thread, while the clients' background tasks stay on the caller's runtime, so a slow closure stops no
//! heartbeat. In a simulation, the worker is a task of the runtime too.
//!
//! Each task goes through these phases:
//!
//! 1. It waits for its committed offsets, which are known once any transaction of its previous owner has ended.
//! 2. It looks up the ends of its changelogs, opens its local state, and restores up to those ends.
//! 3. It runs.
//!
//! A standby task skips the first phase, and never leaves the second.
//!
//! When a commit fails, the worker discards all uncommitted work, replaces its producer, and returns every task to the
//! first phase. Local state is kept.

mod assignor;
mod calls;
mod classic_group;
mod commit;
mod directory;
mod global;
mod group;
mod instance;
mod interrupt;
mod ledger;
mod limits;
mod lookup;
mod maintenance;
mod matches;
mod missing;
mod processing;
mod queries;
mod report;
mod reset;
mod restore;
mod retention;
mod run;
mod sender;
mod slot;
mod standby;
mod streams_group;
mod subscription;
mod surveys;
mod threads;
mod topics;
mod upkeep;
mod watch;

pub(crate) use self::instance::{Control, Counter, Instance, Query, StateListener, TaskView, WorkerReport};
pub use self::instance::{State, StateChange};
pub(crate) use self::run::{Started, start};
