//! The local state of a task.
//!
//! A [`Store`] writes to an overlay in memory, and reads see the overlay before the [`Engine`]. A commit applies the
//! overlay to the engine, together with the changelog offsets that it corresponds to. A failed commit discards it.
//!
//! **Invariant:** An engine holds only committed state, so a crash never makes local state invalid. At worst it is
//! behind, and the end of the changelog is read again.

mod buffer;
mod checkpoint;
mod cursor;
mod definition;
mod disk;
mod engine;
mod filters;
mod keys;
mod lineage;
mod staged;
mod store;
mod task_state;
#[cfg(test)]
mod tests;
mod versioned;

pub(crate) use self::checkpoint::{ChangelogPosition, Checkpoint};
pub(crate) use self::cursor::Cursor;
pub(crate) use self::definition::{JoinRows, StoreDefinition, StoreId, StoreKind};
pub(crate) use self::disk::{DiskEngine, SharedCaches};
pub(crate) use self::engine::{Engine, MemoryEngine};
pub(crate) use self::keys::StoreKey;
pub(crate) use self::lineage::Lineage;
pub(crate) use self::store::{PendingUpdate, Row, Store, UpdateContext, Visibility};
pub(crate) use self::task_state::TaskState;
pub(crate) use self::versioned::Placement;
