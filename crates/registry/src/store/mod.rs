//! The topic `_schemas`, by the client: read when somebody asks, and appended to by whichever registry is asked.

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
