//! Any request in any version, and other worlds to run in: for tests, benchmarks and tools. Outside semver.

use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::metadata::Metadata;
pub use crate::core::parallel::progress::decode as parallel_progress;
pub use crate::driver::connection::Connection;
use crate::driver::dialer::Dialer;
pub use crate::driver::http::Http;
pub use crate::driver::runtime::{BoxFuture, LastWork, Runtime, SocketBuffers, Stream, Tokio};
use crate::error::Error;
#[cfg(feature = "schema-registry")]
pub use crate::schema_registry::recent::Recent;
#[cfg(feature = "schema-registry")]
pub use crate::schema_registry::transport::{RegistryRequest, RegistryResponse, RegistryTransport};

impl Connection {
    /// Connects to the first address, with TLS and a login if the properties say so.
    ///
    /// # Errors
    /// It cannot be reached, or does not let the client in.
    pub async fn open(to: impl Into<Bootstrap>) -> Result<Self, Error> {
        let to = to.into();
        let (values, (runtime, tokens)) = (to.values(Role::Any)?, to.into_world());
        let (address, dialer) = (Metadata::new(&values, 0)?.source, Dialer::new(&values, runtime, tokens)?);
        Ok(dialer.dial(&address, None).await?.connection)
    }
}

/// Where Kafka's default partitioner puts a key, among `count` partitions.
#[must_use]
pub fn partition_of(key: &[u8], count: i32) -> i32 {
    (crate::core::producer::partitioner::murmur2(key) % count.max(1) as u32) as i32
}
