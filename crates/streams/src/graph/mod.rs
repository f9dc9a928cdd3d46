//! The graph of operators, and the context in which they run.
//!
//! A [`Graph`] is immutable, and all tasks share it. Its operators are closures without state of their own: whatever
//! changes belongs to a task, and they reach it through a [`NodeContext`]. Records pass between nodes as `dyn Any`,
//! so only the closures themselves are generic. This module does no I/O, other than reading from stores.

mod application;
mod context;
mod deferred;
mod node;
mod output;
mod pattern;
mod schedules;
mod subscriptions;
mod tables;
mod time;
mod watermarks;

pub(crate) use self::application::{Application, Limits};
pub(crate) use self::context::{
    Call, NodeContext, NodeTimes, ProcessorInstance, StoreCounts, TaskData, Work,
};
pub(crate) use self::deferred::{CallId, Deferred, PendingCall};
pub(crate) use self::node::{
    BranchCondition, Emitter, Graph, Node, NodeId, Operator, Optimizations, Role, RowReader, SourceSettings,
    Subtopology, TimestampExtractor, Topic, TopicId, TopicKind, check_name, operator, take_record,
};
pub(crate) use self::output::{Output, OutputRecord, Provenance, Route, TopicLimits};
pub(crate) use self::pattern::Pattern;
pub use self::schedules::{Clock, Schedule};
pub(crate) use self::subscriptions::{RowId, SentSubscription};
pub(crate) use self::tables::Fold;
pub(crate) use self::time::Lateness;
pub(crate) use self::watermarks::{
    Gate, RepartitionTime, SENDER_TIME_HEADER, Watermark, WatermarkId, WatermarkKind,
};
