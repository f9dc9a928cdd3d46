//! What a fetch may read, and where it lies.

pub mod buffers;
pub mod plan;
pub mod span;
