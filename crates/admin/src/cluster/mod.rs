//! The state of a cluster's nodes and partitions, and the verdicts that follow from it. It uses only Kafka's admin APIs.

pub mod health;
pub mod nodes;
pub mod quorum;
pub mod state;
pub mod throttles;
pub mod verdicts;
