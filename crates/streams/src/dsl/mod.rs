//! The typed builders with which an application describes its topology.
//!
//! Each call adds a step, which is planned only by [`StreamsBuilder::build`]. A qualifier such as `named` or `stored`
//! can therefore follow the call that it qualifies, and the generated names still come out in Java's order.

mod aggregation;
mod asynchronous;
mod builder;
mod cogroup;
mod finish;
mod foreign_key_join;
mod global;
mod grouped;
mod grouped_table;
mod merge_repartitions;
mod options;
mod planner;
mod split;
mod stages;
mod steps;
mod stream;
mod stream_join;
mod stream_table_join;
mod table;
mod table_join;

pub use self::builder::StreamsBuilder;
pub use self::cogroup::CogroupedStream;
pub use self::global::GlobalTable;
pub use self::grouped::{GroupedStream, SessionStream, WindowedStream};
pub use self::grouped_table::GroupedTable;
pub use self::options::{Source, Stored, Suppressed};
pub use self::split::Split;
pub use self::stream::{Sink, Stream};
pub use self::stream_join::JoinedStream;
pub use self::table::Table;
