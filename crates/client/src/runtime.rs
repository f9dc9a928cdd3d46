//! Runs the client in another environment, such as a simulation, or over another transport than TCP.
//!
//! A client gets time, randomness, tasks and connections from a [`Runtime`]. The default is [`TokioRuntime`]. Pass
//! another one to [`Bootstrap::runtime`](crate::Bootstrap::runtime).
//!
//! # Examples
//!
//! This client reaches every broker through a Unix socket that is named after the broker's port:
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use klamm_client::runtime::{Stream, TokioRuntime};
//! use klamm_client::{Admin, Bootstrap};
//!
//! # #[cfg(unix)]
//! # async fn example() -> Result<(), klamm_client::Error> {
//! let runtime = TokioRuntime::current().with_connector(|_host, port| async move {
//!     let stream = tokio::net::UnixStream::connect(format!("/run/kafka/{port}.sock")).await?;
//!     Ok(Box::new(stream) as Box<dyn Stream>)
//! });
//! let admin = Admin::connect(Bootstrap::from("localhost:9092").runtime(Arc::new(runtime))).await?;
//! # Ok(())
//! # }
//! ```

pub use klamm_protocol::time::{MonoMs, WallMs};

pub use crate::driver::runtime::{BoxFuture, Runtime, ShutdownTask, SocketBuffers, Stream, TokioRuntime};
