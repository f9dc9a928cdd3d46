//! The read side of a log, which all code except the appender uses.
//!
//! - `view` holds the published state and finds batches by offset.
//! - `timestamps` finds batches by timestamp.
//! - `verify` checks the data that is read from disk.
//! - `aborted` determines which transactions a reader must skip.
//! - `direct_io` reads old segments without evicting other data from the page cache.

mod aborted;
mod direct_io;
mod expiry;
mod timestamps;
mod verify;
mod view;

pub(crate) use aborted::replay_to;
pub(crate) use direct_io::BufferedBytes;
pub use direct_io::ReadBuffer;
pub use timestamps::TimestampOffset;
pub(crate) use timestamps::{first_record_in, largest_timestamp_in};
pub use verify::{CheckedRead, Corruption};
pub use view::{PartitionView, Segments};
