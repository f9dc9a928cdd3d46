//! Low-level interfaces for tests, benchmarks and Klamm's own tools, such as a connection that sends any request in any
//! version.
//!
//! This module is not covered by semantic versioning.

#[cfg(feature = "tls")]
pub use klamm_security::msk::AwsKeys;

use crate::admin::Admin;
pub use crate::admin::mirroring::{MirroredDeletion, RawFetch, RawFetchLimits};
use crate::bootstrap::Bootstrap;
pub use crate::concurrently::{all, try_all};
use crate::config::Role;
use crate::core::metadata::Metadata;
pub use crate::core::parallel::progress::decode as parallel_progress;
pub use crate::core::producer::partitioner::partition_by;
pub use crate::driver::connection::Connection;
use crate::driver::dialer::Dialer;
pub use crate::driver::http::{HttpClient, HttpResponse};
#[cfg(feature = "tls")]
pub use crate::driver::msk::{AwsKeyRequest, AwsKeySource, set_aws_key_source};
#[cfg(feature = "tls")]
pub use crate::driver::oauth::{TokenProvider, fetch_token};
pub use crate::driver::proxy::Proxies;
use crate::error::Error;
pub use crate::producer::isolate_refusals;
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

/// Logs in again on a new connection, at the broker that `admin` is using, or at the others if that does not decide.
///
/// # Errors
///
/// Fails if a broker rejects the login, or none can be reached.
pub async fn log_in_again(admin: &Admin) -> Result<(), Error> {
    const HEAD_START_MS: u64 = 250;

    let cluster = &admin.cluster;
    let source = cluster.source();
    let view = cluster.view();
    let others = view.brokers.values().filter(|address| **address != source);
    let attempts = std::iter::once(&source).chain(others).zip(0..).map(|(address, index)| {
        let to = Bootstrap::from(admin).set("bootstrap.servers", address);
        let start = cluster.runtime.sleep_until(cluster.runtime.mono().plus_ms(index * HEAD_START_MS));
        Box::pin(async move {
            start.await;
            match Connection::open(to).await.map(drop) {
                Err(error) if !error.is_authentication_failure() => Err(error),
                verdict => Ok(verdict),
            }
        })
    });
    futures_util::future::select_ok(attempts).await?.0
}
