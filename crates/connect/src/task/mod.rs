//! The traits that connectors implement, and the two loops that move records between a connector and Kafka.
//!
//! One call of a loop is one attempt. After a transient error, the worker builds everything again and starts from the
//! committed offsets, so no connector has its own code for reconnecting.

mod connector;
mod dead_letters;
mod pipeline;
mod positions;
mod progress;
mod sink;
mod source;
mod topic_creation;

pub use self::connector::{
    Backlog, Batch, Connector, Environment, Findings, GAP_NOTICE, PartitionOffsets, SKIPS_KEY, Sink,
    SinkBuffer, SinkPosition, SinkPositions, Skips, Source, SourceOutput, TableReport, TableStatus,
};
pub use self::pipeline::Pipeline;
pub use self::progress::{Attempt, Phase, Progress, Stop};
pub use self::sink::{SinkSettings, run_sink};
pub use self::source::{SourceSettings, run_source};
