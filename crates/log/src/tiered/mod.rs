//! The log's part in tiered storage (KIP-405). The broker talks to the store.
//!
//! The start offset of a tiered log can lie below its first segment. The records in between are only in remote storage,
//! but the log still has their leader epochs.

mod export;
mod head;
mod stored;

pub use export::{ExportedIndexes, SegmentExport};
pub use head::RemoteState;
pub use stored::{StoredBatch, StoredHeaderError, decode_aborted, offset_before_timestamp, position_before};
