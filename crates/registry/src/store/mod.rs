//! Access to the `_schemas` topic through the Kafka client.
//!
//! The topic is read on demand, and whichever registry receives a request appends to it.

mod blocking_pool;
mod reader;
#[cfg(test)]
mod tests;
mod topic;
mod writer;

pub use self::blocking_pool::BlockingPool;
pub use self::reader::{Reader, View};
pub use self::topic::Topic;
pub use self::writer::Writer;
