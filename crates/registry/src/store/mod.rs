//! Access to the `_schemas` topic through the Kafka client.
//!
//! The topic is read on demand, and whichever registry receives a request appends to it.

mod aside;
mod reader;
#[cfg(test)]
mod tests;
mod topic;
mod writer;

pub use self::aside::Aside;
pub use self::reader::{Reader, View};
pub use self::topic::Topic;
pub use self::writer::Writer;
