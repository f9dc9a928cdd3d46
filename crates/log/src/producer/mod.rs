//! Producer state: the last batches of each producer (KIP-98) and the open transactions.
//!
//! - `entry` holds the state of one producer, and `state` that of all producers.
//! - `check` validates a batch against this state.
//! - `verification` tracks which producers may begin a transaction.
//! - `marker` parses the markers that end transactions.
//! - `snapshot` reads and writes Kafka's `.snapshot` files.
//! - `replay` rebuilds the state from a segment's batches.
//!
//! Only the last three modules access files.

mod check;
mod entry;
mod marker;
mod replay;
mod snapshot;
mod state;
mod verification;

pub use check::AppendOrigin;
pub(crate) use check::{AppendCheck, check_batch};
pub use entry::{BatchMetadata, ProducerEntry};
pub(crate) use marker::read_marker;
pub use marker::{EndMarker, end_marker};
pub(crate) use replay::{replay_batches, walk_headers};
pub(crate) use snapshot::{
    encode as encode_snapshot, has_transactions, intact_snapshot, is_intact_snapshot, list_snapshots,
    only_open_transactions, open_transactions, read_snapshot, snapshot_path, write_snapshot,
};
pub(crate) use state::is_expired;
pub use state::{ProducerState, UnstableTransaction};
pub use verification::{TransactionClaim, VerificationTicket};
pub(crate) use verification::{Verification, Verifications};
