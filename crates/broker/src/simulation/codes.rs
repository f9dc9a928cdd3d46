//! The protocol's numbers that the tests send. They are deliberately not shared with the handlers, so that a wrong
//! number there fails a test.

// The types of config resources.
pub(super) const TOPIC_RESOURCE: i8 = 2;
pub(super) const BROKER_RESOURCE: i8 = 4;
pub(super) const CLIENT_METRICS_RESOURCE: i8 = 16;
pub(super) const GROUP_RESOURCE: i8 = 32;

/// The isolation level that hides open and aborted transactions.
pub(super) const READ_COMMITTED: i8 = 1;

pub(super) use klamm_protocol::offset_times::*;
