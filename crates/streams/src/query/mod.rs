//! Reads the stores of a running instance.
//!
//! A store is only ever touched by its worker. A query is therefore sent to the workers that have the store, which run
//! it between two records. Only a global store is read directly.

mod dispatch;
mod handles;

pub(crate) use self::dispatch::{Request, StoreQuery, decode_rows, task_metrics};
pub use self::handles::{KeyValueQuery, SessionQuery, WindowQuery};
