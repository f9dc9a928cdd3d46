//! Reads what a store holds of tiered topics, without `__remote_log_metadata`.
//!
//! Brokers recover logs with it, and `klamm remote restore` shows with the same code what they will find.

mod store;
mod survey;

pub use store::Archive;
pub use survey::{Survey, Tip, epoch_entries};
