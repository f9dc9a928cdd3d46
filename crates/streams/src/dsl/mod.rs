//! The typed builders with which an application describes its topology.
//!
//! Each call adds a step, which is planned only by [`StreamsBuilder::build`]. A qualifier such as `named` or `stored`
//! can therefore follow the call that it qualifies, and the generated names still come out in Java's order.

mod builder;
mod finish;
mod grouped;
mod options;
mod planner;
mod split;
mod steps;
mod stream;
mod table;
mod table_join;

pub use self::builder::StreamsBuilder;
pub use self::grouped::{GroupedStream, GroupedTable, WindowedStream};
pub use self::options::{Source, Stored, Suppressed};
pub use self::split::Split;
pub use self::stream::{Sink, Stream};
pub use self::table::Table;
