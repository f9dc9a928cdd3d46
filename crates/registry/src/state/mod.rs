//! The registry's state and its decisions. This module does no I/O.
//!
//! # Invariants
//!
//! - A [`State`] changes only through `apply`, both for new records and during replay.
//! - A decision consists of records and a response, and is valid only for the state that it was made on. The
//!   store appends it to exactly that state, or not at all.
//! - The records of a decision produce the same state before and after the topic is compacted.

mod candidate;
mod compatibility;
mod content;
mod contract;
mod deletion;
mod ids;
mod record;
mod registration;
mod resolver;
mod settings;
mod subjects;
mod submission;

pub use self::content::ContentFields;
pub use self::contract::has_rule_of_type;
pub use self::ids::UsedIds;
pub use self::record::Record;
pub use self::resolver::{Decision, SchemaCache, SchemaResolver};
pub use self::subjects::{DeletedFilter, State, Version, VersionSelector};
pub use self::submission::{Submission, tags_to_json};
