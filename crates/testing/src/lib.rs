//! Runs real brokers inside your test process.
//!
//! The brokers keep their data in memory, listen on any free port, and start in milliseconds.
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
//! Clients from any other library can connect to [`Cluster::address`].
//!
//! # Virtual time
//!
//! In a simulation, the brokers and `klamm-client` run on one thread and communicate over a simulated
//! network. Timeouts of several minutes pass in milliseconds, and tokio's timers follow the same virtual
//! clock. The same seed always produces the same run:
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
//! # Panics
//!
//! The functions in this crate panic if the cluster cannot be set up, which fails the test.
#![deny(missing_docs)]

mod cluster;
mod node;
mod proxy;

pub use crate::cluster::{Builder, Cluster};
