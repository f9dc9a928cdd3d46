//! Tests of leaders and followers: individually, against recorded Kafka traffic, and together in a fault
//! simulation.

mod followers;
mod leaders;
mod model_log;
mod recorded;
mod replicas;
mod simulation;
