//! Low-level interfaces for tests, benchmarks and tools: a connection that sends any request in any version,
//! and the [`Runtime`] trait for running the client in another environment.
//!
//! This module is not covered by semantic versioning.

use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::metadata::Metadata;
pub use crate::core::parallel::progress::decode as parallel_progress;
pub use crate::driver::connection::Connection;
use crate::driver::dialer::Dialer;
pub use crate::driver::http::HttpClient;
pub use crate::driver::runtime::{BoxFuture, Runtime, ShutdownTask, SocketBuffers, Stream, TokioRuntime};
use crate::error::Error;
#[cfg(feature = "schema-registry")]
pub use crate::schema_registry::cache::GenerationalCache;
#[cfg(feature = "schema-registry")]
pub use crate::schema_registry::transport::{RegistryRequest, RegistryResponse, RegistryTransport};

impl Connection {
    /// Connects to the first bootstrap address, using TLS and authentication if the properties enable them.
    ///
    /// # Errors
    ///
    /// Fails if the broker cannot be reached, or the TLS handshake or authentication fails.
    pub async fn open(to: impl Into<Bootstrap>) -> Result<Self, Error> {
        let to = to.into();
        let values = to.values(Role::Any)?;
        let (runtime, tokens) = to.into_runtime_and_tokens();
        let address = Metadata::new(&values, 0)?.source;
        let dialer = Dialer::new(&values, runtime, tokens)?;
        Ok(dialer.dial(&address, None).await?.connection)
    }
}

/// Returns the partition that Kafka's default partitioner chooses for `key` in a topic with `count`
/// partitions.
#[must_use]
pub fn partition_of(key: &[u8], count: i32) -> i32 {
    (crate::core::producer::partitioner::murmur2(key) % count.max(1) as u32) as i32
}
