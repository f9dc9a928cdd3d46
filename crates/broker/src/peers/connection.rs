//! A connection to another node. It carries one request at a time, in the newest version that both sides
//! support.
//!
//! **Invariant:** a connection with an outstanding response is never reused, because that response would be
//! mistaken for the next one. To enforce this, [`Peer::send`] consumes the connection and returns it only
//! with the response.

use std::collections::BTreeMap;
use std::io;

use bytes::{Bytes, BytesMut};
use klamm_host::{Host, OutPart, OutQueue, Pool, Transport};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::api_versions::ApiVersionsRequest;
use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::{
    AnyRequest, AnyResponse, DecodeError, EncodeError, Request, decode_response_with, encode_request,
};
use klamm_security::sasl::{ClientStep, SaslClient};
use klamm_util::ordered::CollectOrdered;

use crate::request::framing::{read_frame, send_all};
use crate::security::{Channel, OutboundIdentity};

/// The ApiVersions version that every node since Kafka 2.4 supports.
const API_VERSIONS_VERSION: i16 = 3;
/// The version of SaslHandshake and SaslAuthenticate that every node since Kafka 2.2 supports.
const SASL_VERSION: i16 = 1;
/// The maximum size of a response. It ends a connection to a port that speaks another protocol.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// A Fetch response has at least one batch, which may be as large as the protocol allows. The buffer grows only as
/// bytes arrive.
const FETCH_RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// A buffer is given up after this many responses in a row have needed at most a quarter of it.
const SMALL_RESPONSES_MAX: u32 = 16;

/// The reason why a request to another node got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    /// Connecting, reading or writing failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The peer closed the connection, or announced a response with an invalid size.
    #[error("the connection was closed")]
    Closed,
    /// This node could not authenticate with the peer.
    #[error("authentication failed: {0}")]
    Authentication(String),
    /// The request timed out.
    #[error("the request timed out")]
    TimedOut,
    /// The two nodes have no version of the API in common.
    #[error("the node does not support any version of {api:?} that this node supports")]
    NoCommonVersion {
        /// The API.
        api: ApiKey,
    },
    /// The peer does not advertise the inter-broker listener.
    #[error("the node has no listener {name}, which is this node's inter.broker.listener.name")]
    NoListener {
        /// The listener.
        name: String,
    },
    /// The response could not be decoded.
    #[error("the response is malformed: {0}")]
    Malformed(#[from] DecodeError),
    /// The response does not belong to the request.
    #[error("the response does not match the request")]
    UnexpectedResponse,
    /// The request cannot be encoded in the negotiated version.
    #[error(transparent)]
    Encode(#[from] EncodeError),
}

/// The minimum and maximum version of each API, by API key.
pub(crate) type ServedVersions = BTreeMap<i16, (i16, i16)>;

/// A pool of idle connections to other nodes.
pub(crate) type IdlePeers = super::pool::Pool<Peer>;

/// An authenticated connection to another node.
pub(crate) struct Peer {
    transport: Channel,
    client_id: String,
    /// The API versions that the peer supports.
    versions: ServedVersions,
    /// The features that the peer supports, each with its finalized level.
    features: BTreeMap<String, i16>,
    correlation_id: i32,
    input: BytesMut,
    /// The largest response since `input` was allocated, and how many in a row have been much smaller.
    largest_response_bytes: usize,
    small_response_count: u32,
    /// The traffic since the owner has last reset these counts.
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
    /// If the SASL session expires: when to re-authenticate (KIP-368), and the client to do it with.
    reauthentication: Option<(MonoMs, Box<Login>)>,
}

/// What a connection needs to authenticate with SASL.
struct Login {
    host: Host,
    identity: OutboundIdentity,
    /// The other node's host name, which is part of its Kerberos principal.
    peer: String,
}

impl Login {
    async fn step(&self, client: SaslClient, response: Bytes) -> ClientStep {
        let is_slow = client.is_slow();
        let step = move || client.step(&response);
        if is_slow { self.host.offload(Pool::Cpu, step).await } else { step() }
    }

    fn rejection(&self, reason: String) -> PeerError {
        PeerError::Authentication(format!("{reason}; {}", self.identity.handle_rejection()))
    }
}

/// Runs `work` against another node, and fails with [`PeerError::TimedOut`] after `timeout_ms`.
pub(crate) async fn with_timeout<A>(
    host: &Host,
    timeout_ms: u64,
    work: impl Future<Output = Result<A, PeerError>>,
) -> Result<A, PeerError> {
    tokio::select! { biased;
        done = work => done,
        () = host.sleep_until(host.mono().plus_ms(timeout_ms)) => Err(PeerError::TimedOut),
    }
}

impl Peer {
    /// Returns the authenticated channel, for a caller that sends its own frames.
    pub(crate) fn into_transport(self) -> Channel {
        self.transport
    }

    /// Returns the time from which the connection must re-authenticate, if its session expires.
    pub(crate) fn reauthentication_due(&self) -> Option<MonoMs> {
        self.reauthentication.as_ref().map(|(due, _)| *due)
    }

    /// Connects, fetches the supported API versions, and authenticates.
    pub(crate) async fn connect(
        host: &Host,
        name: &str,
        port: u16,
        caller: &OutboundIdentity,
    ) -> Result<Self, PeerError> {
        let mut socket = host.connect(name, port).await?;
        // An abandoned request must not arrive after its retry: a late marker would end the producer's next transaction.
        socket.reset_on_close()?;
        let security = caller.security();
        let transport = Channel::client(host, socket, name, security.client.clone()).await?;
        let mut this = Self {
            transport,
            client_id: caller.client_id.clone(),
            versions: BTreeMap::new(),
            features: BTreeMap::new(),
            correlation_id: 0,
            input: BytesMut::new(),
            largest_response_bytes: 0,
            small_response_count: 0,
            sent_bytes: 0,
            received_bytes: 0,
            reauthentication: None,
        };

        let request = ApiVersionsRequest {
            client_software_name: "klamm".into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        let served = this.round_trip(&request, API_VERSIONS_VERSION).await?;
        if served.error_code != ErrorCode::None.code() {
            return Err(PeerError::NoCommonVersion { api: ApiKey::ApiVersions });
        }

        let ranges = served.api_keys.iter().map(|api| (api.api_key, (api.min_version, api.max_version)));
        this.versions = ranges.collect_ordered();
        let supported = served.supported_features.iter().map(|feature| (feature.name.to_string(), 0));
        let finalized = served
            .finalized_features
            .iter()
            .map(|feature| (feature.name.to_string(), feature.max_version_level));
        this.features = supported.chain(finalized).collect_ordered();

        let login = Login { host: host.clone(), identity: caller.clone(), peer: name.to_owned() };
        Box::pin(this.authenticate(Box::new(login))).await?;
        Ok(this)
    }

    async fn authenticate(&mut self, login: Box<Login>) -> Result<(), PeerError> {
        let client = login.identity.start_sasl(&login.host, &login.peer).await;
        let client = client.map_err(|error| PeerError::Authentication(error.to_string()))?;
        let Some(mut client) = client else { return Ok(()) };
        let mechanism = client.mechanism();
        let handshake = self
            .round_trip(&SaslHandshakeRequest { mechanism: mechanism.name().into() }, SASL_VERSION)
            .await?;
        if handshake.error_code != ErrorCode::None.code() {
            return Err(PeerError::Authentication(format!(
                "the node does not support {}, only {:?}",
                mechanism.name(),
                handshake.mechanisms
            )));
        }

        let session_ms = loop {
            let response = self.send_token(client.message()).await?;
            ErrorCode::check(response.error_code).map_err(|error| {
                login.rejection(response.error_message.as_deref().unwrap_or(error.name()).to_owned())
            })?;
            client = match login.step(client, response.auth_bytes).await {
                ClientStep::Continue(next) => next,
                ClientStep::Done => {
                    break u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0);
                }
                ClientStep::Failed { error, farewell } => {
                    let error = login.rejection(error.to_string());
                    if let Some(message) = farewell {
                        let _ = self.send_token(message).await;
                    }
                    return Err(error);
                }
            };
        };
        self.reauthentication = session_ms.map(|ms| (login.host.mono().plus_ms(ms - ms / 5), login));
        Ok(())
    }

    async fn send_token(&mut self, token: Vec<u8>) -> Result<SaslAuthenticateResponse, PeerError> {
        self.round_trip(&SaslAuthenticateRequest { auth_bytes: token.into() }, SASL_VERSION).await
    }

    /// Returns the API versions that the peer supports.
    pub(crate) fn versions(&self) -> &ServedVersions {
        &self.versions
    }

    /// Returns the peer's level of a feature, or `None` if the peer does not report the feature.
    pub(crate) fn feature_level(&self, name: &str) -> Option<i16> {
        self.features.get(name).copied()
    }

    /// Sends `request` in the newest common version, which must be at least `version_min`, and returns the
    /// response.
    pub(crate) async fn send<R: Request>(
        self,
        request: &R,
        version_min: i16,
    ) -> Result<(Self, R::Response), PeerError> {
        let (this, response) = self.send_any(request, version_min).await?;
        Ok((this, response.into_typed::<R>()))
    }

    /// Like [`Peer::send`], for a caller that handles all requests alike.
    pub(crate) async fn send_any(
        mut self,
        request: &dyn AnyRequest,
        version_min: i16,
    ) -> Result<(Self, AnyResponse), PeerError> {
        let api = request.api();
        let supported = api.versions();
        let (peer_min, peer_max) = self.versions.get(&api.code()).copied().unwrap_or((0, -1));
        let version = peer_max.min(*supported.end());
        if version < peer_min.max(*supported.start()).max(version_min) {
            return Err(PeerError::NoCommonVersion { api });
        }
        if let Some((_, login)) = self.reauthentication.take_if(|(due, login)| login.host.mono() >= *due) {
            Box::pin(self.authenticate(login)).await?;
        }
        let response = self.round_trip_any(request, version).await?;
        Ok((self, response))
    }

    /// Sends `request` in exactly this version, for tests that act as older clients.
    #[cfg(test)]
    pub(crate) async fn send_in_version<R: Request>(
        mut self,
        request: &R,
        version: i16,
    ) -> Result<(Self, R::Response), PeerError> {
        let response = self.round_trip(request, version).await?;
        Ok((self, response))
    }

    async fn round_trip<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, PeerError> {
        self.round_trip_any(request, version).await.map(AnyResponse::into_typed::<R>)
    }

    async fn round_trip_any(
        &mut self,
        request: &dyn AnyRequest,
        version: i16,
    ) -> Result<AnyResponse, PeerError> {
        let api = request.api();
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let frame = encode_request(request, version, self.correlation_id, Some(&self.client_id))?;
        self.sent_bytes += frame.len() as u64;
        let mut output = OutQueue::default();
        output.push(OutPart::Bytes(frame));
        send_all(&mut self.transport, output).await?;

        let bytes_max = if api == ApiKey::Fetch { FETCH_RESPONSE_BYTES_MAX } else { RESPONSE_BYTES_MAX };
        let frame = read_frame(&mut self.transport, &mut self.input, bytes_max).await?;
        let frame = frame.ok_or(PeerError::Closed)?;
        self.received_bytes += (size_of::<i32>() + frame.len()) as u64;
        self.release_idle_buffer(frame.len());

        let (correlation_id, response) =
            decode_response_with(frame.freeze(), api, version, request.response_decoder())?;
        if correlation_id != self.correlation_id {
            return Err(PeerError::UnexpectedResponse);
        }
        Ok(response)
    }

    /// A busy follower reuses its buffer, but one that has caught up must not keep the largest that it ever needed.
    fn release_idle_buffer(&mut self, response_bytes: usize) {
        self.largest_response_bytes = self.largest_response_bytes.max(response_bytes);
        let is_small = response_bytes <= self.largest_response_bytes / 4;
        self.small_response_count = if is_small { self.small_response_count + 1 } else { 0 };

        if self.small_response_count == SMALL_RESPONSES_MAX {
            self.input = BytesMut::from(&self.input[..]);
            (self.largest_response_bytes, self.small_response_count) = (0, 0);
        }
    }
}
