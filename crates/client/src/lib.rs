//! A client for Klamm and for Apache Kafka 2.1 and later.
//!
#![doc = include_str!("../README.md")]
#![deny(missing_docs, missing_debug_implementations)]

pub mod admin;
#[cfg(feature = "blocking")]
pub mod blocking;
mod bootstrap;
#[cfg(feature = "wire")]
mod concurrently;
mod config;
mod consumer;
mod core;
mod driver;
mod encoding;
mod error;
mod parallel;
mod partition;
mod producer;
mod record;
mod records;
pub mod runtime;
#[cfg(feature = "schema-registry")]
pub mod schema_registry;
mod share;
#[cfg(feature = "streams")]
pub mod streams;
mod transaction;
#[cfg(feature = "wire")]
pub mod wire;

#[doc = include_str!("../PROPERTIES.md")]
pub mod properties {}

pub use crate::admin::{Admin, NewTopic};
pub use crate::bootstrap::Bootstrap;
pub use crate::config::Properties;
pub use crate::consumer::{Commit, Consumer, ConsumerBuilder, ConsumerHandle, StreamRecord};
pub use crate::core::consumer::state::Event;
pub use crate::core::producer::partitioner::partition_of;
pub use crate::core::producer::receipt::{BatchReport, Delivery};
pub use crate::core::share::acknowledgements::Acknowledge;
pub use crate::encoding::{Decode, Encode, EncodingError, Json};
pub use crate::error::{Class, DeliveryError, Error, ErrorCode, FlushError};
pub use crate::parallel::{BatchFailure, Failure, Order, Parallel, Retry};
pub use crate::partition::{CommittedOffset, Offsets, Partitions, Position, TopicPartition};
pub use crate::producer::{Producer, ProducerBuilder, ProducerSink};
pub use crate::record::{EncodedRecord, Header, Record, RecordMetadata};
pub use crate::records::{ConsumedRecord, Iter, OwnedRecord, Records};
pub use crate::share::{ShareConsumer, ShareConsumerBuilder, ShareHandle};
pub use crate::transaction::{CommitError, PendingCommit, Transaction, TransactionalProducer};
