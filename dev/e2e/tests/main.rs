//! End-to-end tests that run third-party clients against the real binary.
//!
//! All files in this directory are modules of one executable and must be listed here. The executable is
//! linked only once, and all its tests run in parallel.

mod admin;
mod authorization;
mod backup;
mod bad_input;
mod client;
mod cluster;
mod compaction;
mod compatibility;
mod connect;
mod connecting;
mod console;
mod containers;
mod corruption;
mod defaults;
mod delays;
mod drop_in;
mod dropped_connections;
mod durability;
mod exactly_once;
mod full_disk;
mod gateway;
mod groups;
mod iceberg;
mod identity;
mod java_tools;
mod kafka_directory;
mod kafka_tests;
mod kcat;
mod limits;
mod mirror;
mod mixed_cluster;
mod monitoring;
mod moving;
mod multi_tenancy;
mod observer;
mod operations;
mod package;
mod partitions;
mod produce_and_consume;
mod qualify;
mod queues;
mod recovery;
mod registry;
mod security;
mod shell;
mod startup;
mod stream_processing;
mod streams;
mod test_cluster;
mod tiered;
mod upgrade;
