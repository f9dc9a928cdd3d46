//! A real broker for your tests, in their process: memory in place of a disk, any free port, up in milliseconds.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use klamm_client::{NewTopic, Producer, Record};
//!
//! let cluster = klamm_testing::Cluster::start().await;
//! cluster.admin().create_topics([NewTopic::new("orders").partitions(3)]).await?.all()?;
//! let producer = Producer::connect(&cluster).await?;
//! cluster.restart(1).await;
//! assert_eq!(producer.send(Record::to("orders").value("o-17")).await?.offset, 0);
//! # Ok(()) }
//! ```
//!
//! Clients of any other library reach it at [`Cluster::address`].
//!
//! In virtual time brokers and `klamm-client` share one thread and a simulated network. Timeouts of minutes take
//! milliseconds, tokio's timers go by the same clock, and one seed gives one history:
//!
//! ```
//! use klamm_client::{Producer, Record};
//!
//! klamm_testing::Cluster::builder().brokers(3).simulate(17, async |cluster| {
//!     let producer = Producer::connect(&cluster).await.unwrap();
//!     producer.send(Record::to("orders").value("before")).await.unwrap();
//!     cluster.cut_power(1);
//!     assert_eq!(producer.send(Record::to("orders").value("after")).await.unwrap().offset, 1);
//! });
//! ```
//!
//! What cannot be set up panics, as a test should.
#![deny(missing_docs)]

mod cluster;
mod line;
mod node;

pub use crate::cluster::{Builder, Cluster};
