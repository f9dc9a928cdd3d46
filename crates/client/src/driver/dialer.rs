//! Establishes a connection that is ready for requests: opens the socket, performs the TLS handshake,
//! negotiates API versions and authenticates.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::api_versions::ApiVersionsRequest;
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::AnyResponse;
use klamm_util::sync::Poison;

#[cfg(feature = "tls")]
use super::authenticator::Authenticator;
use super::connection::{Connection, ConnectionSettings};
use super::runtime::{BoxFuture, Runtime, SocketBuffers, TokenSource};
#[cfg(not(feature = "tls"))]
use super::tls::Authenticator;
use super::tls::Tls;
use crate::config::{ConfigValues, Key};
use crate::core::api::{
    AnyClientRequest, BrokerVersions, ClientRequest, ResponseStatus, api_versions_request,
};
use crate::core::connection::ConnectionLimits;
use crate::core::metadata::Address;
use crate::core::timing::NEVER;
use crate::error::Error;
use crate::partition::to_wire_str;

/// How long to wait before retrying a broker that has rejected the password. Quick retries can lock a user
/// out, but the rejection may be temporary, for example while the user is being recreated.
const AUTH_FAILURE_BACKOFF_MS: u64 = 30_000;
/// The percentage of a SASL session's lifetime after which the connection re-authenticates.
const REAUTHENTICATE_AT_PERCENT: u64 = 85;
/// Kafka closes a connection that re-authenticates within one second of its last authentication.
const REAUTHENTICATE_INTERVAL_MS_MIN: u64 = 1_000;
pub(crate) struct Dialer {
    runtime: Arc<dyn Runtime>,
    settings: ConnectionSettings,
    buffers: SocketBuffers,
    tls: Option<Tls>,
    authenticator: Option<Authenticator>,
    /// The brokers that have rejected the password, each with its error and the time of the next attempt.
    auth_failures: Mutex<BTreeMap<Address, (Error, MonoMs)>>,
}

/// A connection that has negotiated API versions and authenticated.
#[derive(Clone)]
pub(crate) struct ReadyConnection {
    pub(crate) connection: Connection,
    pub(crate) api_versions: Arc<BrokerVersions>,
    /// The time from which the connection must re-authenticate before it sends another request.
    reauthenticate_at: MonoMs,
}

impl Dialer {
    pub(crate) fn new(
        values: &ConfigValues,
        runtime: Arc<dyn Runtime>,
        tokens: Option<TokenSource>,
    ) -> Result<Self, Error> {
        let protocol = values.text(Key::SecurityProtocol);
        let tls = protocol.ends_with("SSL").then(|| Tls::of(values, runtime.wall())).transpose()?;
        let authenticator =
            protocol.starts_with("SASL").then(|| Authenticator::new(values, tokens, &runtime)).transpose()?;

        let advice = [
            match tls {
                None => {
                    " before any response; if the port uses TLS, set security.protocol to SSL or SASL_SSL"
                }
                Some(_) => {
                    " before any response; if it requires a client certificate, set ssl.keystore.location"
                }
            },
            match authenticator {
                None => {
                    " at the first request; if it requires authentication, set security.protocol to SASL_SSL or SASL_PLAINTEXT"
                }
                Some(_) => "",
            },
        ];

        let get_positive = |key| u64::try_from(values.number::<i64>(key)).ok().filter(|number| *number > 0);
        let limits = ConnectionLimits {
            frame_bytes_max: values.number(Key::ReceiveMessageMaxBytes),
            idle_ms_max: get_positive(Key::ConnectionsMaxIdleMs).unwrap_or(u64::MAX),
        };
        let settings = ConnectionSettings {
            client_id: to_wire_str(values.text(Key::ClientId)),
            timeout_ms: values.number(Key::RequestTimeoutMs),
            limits,
            advice,
        };

        let send_bytes = get_positive(Key::SendBufferBytes).map(|bytes| bytes as u32);
        let receive_bytes = get_positive(Key::ReceiveBufferBytes).map(|bytes| bytes as u32);
        Ok(Self {
            runtime,
            settings,
            buffers: SocketBuffers { send_bytes, receive_bytes },
            tls,
            authenticator,
            auth_failures: Mutex::default(),
        })
    }

    /// Opens a new connection, or re-authenticates `old` if it is still open.
    pub(crate) fn dial<'a>(
        &'a self,
        address: &'a Address,
        old: Option<ReadyConnection>,
    ) -> BoxFuture<'a, Result<ReadyConnection, Error>> {
        Box::pin(async move {
            if let Some((error, until)) = self.auth_failures.lock().ignore_poison().get(address)
                && self.runtime.mono() < *until
            {
                return Err(error.clone());
            }

            let old = old.filter(|old| old.connection.is_open());
            let is_reauthentication = old.is_some();
            let mut ready = match old {
                Some(old) => old,
                None => self.open(address).await?,
            };

            if let Some(authenticator) = &self.authenticator {
                let started_at = self.runtime.mono();
                let lifetime_ms = authenticator
                    .authenticate(&ready.connection, &address.host, &ready.api_versions, &*self.runtime)
                    .await;
                if lifetime_ms.is_err() && is_reauthentication && authenticator.may_change_principal() {
                    return self.dial(address, None).await;
                }
                if let Err(error) = &lifetime_ms
                    && !error.is_retriable()
                    && authenticator.uses_password()
                {
                    let until = self.runtime.mono().plus_ms(AUTH_FAILURE_BACKOFF_MS);
                    self.auth_failures.lock().ignore_poison().insert(address.clone(), (error.clone(), until));
                }

                ready.reauthenticate_at = lifetime_ms?.map_or(NEVER, |ms| {
                    let due_at = started_at.plus_ms(ms / 100 * REAUTHENTICATE_AT_PERCENT);
                    let earliest = self.runtime.mono().plus_ms(REAUTHENTICATE_INTERVAL_MS_MIN);
                    due_at.max(earliest)
                });
            }
            Ok(ready)
        })
    }

    async fn open(&self, address: &Address) -> Result<ReadyConnection, Error> {
        let stream = self.runtime.connect(&address.host, address.port, self.buffers).await;
        let mut stream = stream.map_err(|error| Error::Network {
            address: address.to_string(),
            reason: format!("cannot be reached: {error}"),
        })?;
        if let Some(tls) = &self.tls {
            stream = tls
                .wrap(
                    stream,
                    address,
                    "check bootstrap.servers, and set security.protocol to PLAINTEXT or SASL_PLAINTEXT",
                )
                .await?;
        }
        let connection = Connection::spawn(stream, &self.runtime, address.to_string(), self.settings.clone());

        // `ApiVersions` v5 only adds fields for a client that knows which node it is connecting to, and it
        // would cost an extra round trip with every older broker.
        let mut version = 4;
        loop {
            let request = api_versions_request();
            let extra_timeout_ms = 0;
            let expects_response = true;
            let frame = connection
                .send(&request, version, extra_timeout_ms, expects_response)?
                .wait()
                .await
                .clone()?;

            // The error code follows the four bytes of the correlation ID.
            let is_unsupported = frame.get(4..6) == Some(&Code::UnsupportedVersion.code().to_be_bytes());
            if version == 0 || !is_unsupported {
                let response = connection.decode::<ApiVersionsRequest>(frame, version)?;
                Error::check(response.error_code, address, None)?;
                connection.set_stalled(response.is_stalled);
                return Ok(ReadyConnection {
                    connection,
                    api_versions: Arc::new(BrokerVersions::from_response(&response)),
                    reauthenticate_at: NEVER,
                });
            }

            // The error response is encoded in version 0. Since Kafka 2.4 it lists the highest supported
            // version (KIP-511).
            let supported = connection.decode::<ApiVersionsRequest>(frame, 0)?.api_keys;
            let range = supported.iter().find(|api| api.api_key == ApiKey::ApiVersions.code());
            version = range.map_or(0, |range| range.max_version.clamp(0, version - 1));
        }
    }
}

/// The limits of a single request.
#[derive(Clone, Copy)]
pub(crate) struct RequestLimits {
    pub(crate) version_max: i16,
    /// The time that the response may take in addition to `request.timeout.ms`.
    pub(crate) extra_timeout_ms: u64,
}

impl RequestLimits {
    /// Any version, and the configured timeout.
    pub(crate) const NONE: Self = Self::up_to(i16::MAX);

    pub(crate) const fn up_to(version_max: i16) -> Self {
        Self { version_max, extra_timeout_ms: 0 }
    }
}

impl ReadyConnection {
    pub(crate) fn is_ready(&self, now: MonoMs) -> bool {
        now < self.reauthenticate_at && self.connection.is_open()
    }

    /// Sends `request` immediately, in the highest version that both sides support and `limits` allows.
    pub(crate) fn send<R: ClientRequest>(
        &self,
        mut request: R,
        limits: RequestLimits,
    ) -> impl Future<Output = Result<R::Response, Error>> + use<R> {
        let response = self.send_any(&mut request, limits);
        async move { response.await.map(|(response, _)| response.into_typed::<R>()) }
    }

    pub(crate) fn send_any(
        &self,
        request: &mut dyn AnyClientRequest,
        limits: RequestLimits,
    ) -> impl Future<Output = Result<(AnyResponse, ResponseStatus), Error>> + use<> {
        let connection = self.connection.clone();
        let sent = request.prepare(&self.api_versions, limits.version_max).map(|prepared| {
            let extra_timeout_ms = prepared.extra_timeout_ms.max(0) as u64 + limits.extra_timeout_ms;
            (connection.call_any(request, prepared.version, extra_timeout_ms), prepared)
        });

        async move {
            let (response, prepared) = sent?;
            let mut response = response.await?;
            let status = (prepared.upgrade)(&mut response, prepared.version);
            if let Ok(ms @ 1..) = u64::try_from(status.throttle_ms) {
                connection.throttle(ms);
            }
            Ok((response, status))
        }
    }
}
