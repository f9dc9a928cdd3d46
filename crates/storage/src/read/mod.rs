//! The read path: determines what a fetch may read and where that data is.

pub mod buffers;
pub mod plan;
pub mod span;
pub mod tally;
