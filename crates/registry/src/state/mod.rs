//! What the registry knows and decides; pure.
//!
//! **Invariants:** a [`State`] changes by `apply` alone, live and on replay. A decision is records and an answer, and
//! holds for the state that it was made on: the store appends it to exactly that, or not at all. What is decided reads
//! the same before and after the topic is compacted.

mod candidate;
mod compatibility;
mod content;
mod contract;
mod deletion;
mod desk;
mod record;
mod registration;
mod settings;
mod subjects;
mod submission;

pub use self::contract::rules;
pub use self::desk::{Decision, Desk, Parsed};
pub use self::record::Record;
pub use self::subjects::{Shown, State, Version, Wanted};
pub use self::submission::{Submission, tags_to_json};
