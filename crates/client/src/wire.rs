//! Low-level interfaces for tests, benchmarks and Klamm's own tools, such as a connection that sends any request in any
//! version.
//!
//! This module is not covered by semantic versioning.

use std::io;
use std::time::Duration;

use klamm_protocol::messages::produce::ProduceRequest;
use klamm_protocol::time::MonoMs;
#[cfg(feature = "tls")]
pub use klamm_security::msk::AwsKeys;

pub use crate::admin::mirroring::{MirroredDeletion, RawFetch, RawFetchLimits};
use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::metadata::Metadata;
pub use crate::core::parallel::progress::decode as parallel_progress;
#[doc(hidden)]
pub use crate::core::producer::partitioner::partition_of;
pub use crate::driver::connection::Connection;
use crate::driver::dialer::Dialer;
pub use crate::driver::http::{HttpClient, HttpResponse};
#[cfg(feature = "tls")]
pub use crate::driver::msk::{AwsKeyRequest, AwsKeySource, set_aws_key_source};
#[cfg(feature = "tls")]
pub use crate::driver::oauth::{TokenProvider, fetch_token};
pub use crate::driver::proxy::Proxies;
use crate::driver::runtime::TokioRuntime;
#[doc(hidden)]
pub use crate::driver::runtime::{BoxFuture, Runtime, SocketBuffers, Stream};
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

    /// The former name of [`Connection::send_without_response`].
    #[deprecated(note = "renamed to `send_without_response`")]
    pub fn tell(
        &self,
        request: &ProduceRequest,
        version: i16,
    ) -> impl Future<Output = Result<(), Error>> + use<> {
        self.send_without_response(request, version)
    }
}

/// The former name of [`HttpClient`].
#[deprecated(note = "renamed to `HttpClient`")]
pub type Http = HttpClient;

/// The former name of [`TokioRuntime`].
#[deprecated(note = "renamed to `runtime::TokioRuntime`")]
pub type Tokio = TokioRuntime;

impl TokioRuntime {
    /// The former name of [`TokioRuntime::with_connector`].
    #[deprecated(note = "renamed to `with_connector`")]
    #[must_use]
    pub fn connecting_by<F>(self, connect: impl Fn(&str, u16) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Box<dyn Stream>>> + Send + 'static,
    {
        self.with_connector(connect)
    }
}

impl dyn Runtime {
    /// The former name of `timeout_at`.
    #[deprecated(note = "renamed to `timeout_at`")]
    pub async fn until<T>(&self, deadline: MonoMs, work: impl Future<Output = T>) -> Option<T> {
        self.timeout_at(deadline, work).await
    }

    /// The former name of `deadline_after`.
    #[deprecated(note = "renamed to `deadline_after`")]
    pub fn after(&self, duration: Duration) -> MonoMs {
        self.deadline_after(duration)
    }
}
