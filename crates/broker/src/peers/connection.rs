//! A connection to another node. It carries one request at a time, in the newest version that both sides
//! support.
//!
//! **Invariant:** a connection with an outstanding response is never reused, because that response would be
//! mistaken for the next one. To enforce this, [`Peer::send`] consumes the connection and returns it only
//! with the response.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use klamm_host::{Host, OutPart, OutQueue, Pool, Transport};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::api_versions::ApiVersionsRequest;
use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::{DecodeError, EncodeError, Request, decode_response, encode_request};
use klamm_security::sasl::{Login, Mechanism};

use crate::request::framing::{read_frame, send_all};
use crate::security::{Caller, Channel};

/// The ApiVersions version that every node since Kafka 2.4 supports.
const API_VERSIONS_VERSION: i16 = 3;
/// The version of SaslHandshake and SaslAuthenticate that every node since Kafka 2.2 supports.
const SASL_VERSION: i16 = 1;
/// The maximum size of a response: a few batches of the largest size, or one chunk of a snapshot.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The maximum number of pooled connections.
const IDLE_PEERS_MAX: usize = 16;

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
    #[error(
        "authentication failed: {0}; this node's sasl.jaas.config must specify a user that the other node \
         knows"
    )]
    Login(String),
    /// The request timed out.
    #[error("the request timed out")]
    Silent,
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
    NoAnswer,
    /// The request cannot be encoded in the negotiated version.
    #[error(transparent)]
    Unsendable(#[from] EncodeError),
}

/// The minimum and maximum version of each API, by API key.
pub(crate) type ServedVersions = BTreeMap<i16, (i16, i16)>;

/// The host and port at which a node listens.
pub(crate) type Place = (String, u16);

/// A pool of idle connections.
pub(crate) struct IdlePeers<T>(Mutex<Vec<(Place, Peer<T>)>>);

impl<T> Default for IdlePeers<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> IdlePeers<T> {
    /// Takes a connection to `address` from the pool, if there is one.
    pub(crate) fn take(&self, place: &Place) -> Option<Peer<T>> {
        let mut idle = self.0.lock().expect("no code panics while holding this lock");
        let at = idle.iter().position(|(of, _)| of == place)?;
        Some(idle.remove(at).1)
    }

    /// Adds a connection to the pool. If the pool is full, the oldest connection is dropped.
    pub(crate) fn keep(&self, place: Place, peer: Peer<T>) {
        let mut idle = self.0.lock().expect("no code panics while holding this lock");
        if idle.len() == IDLE_PEERS_MAX {
            idle.remove(0);
        }
        idle.push((place, peer));
    }
}

/// An authenticated connection to another node.
pub(crate) struct Peer<T> {
    transport: Channel<T>,
    client_id: String,
    /// The API versions that the peer supports.
    versions: ServedVersions,
    /// The features that the peer supports, each with its finalized level.
    features: BTreeMap<String, i16>,
    correlation_id: i32,
    input: BytesMut,
    /// If the SASL session expires: when to re-authenticate (KIP-368), and the client to do it with.
    renewal: Option<(MonoMs, Box<dyn Prover>)>,
}

/// The parts of a `Host` and a `Caller` that SASL authentication needs, for a connection that does not know
/// its host's type.
trait Prover: Send + Sync {
    fn now(&self) -> MonoMs;
    /// Returns the current credentials and the first SASL message.
    fn first(&self) -> Option<(Login, String)>;
    fn second(&self, login: Login, first: String, answer: Bytes) -> BoxFuture<'_, Option<(String, String)>>;
}

impl<H: Host> Prover for (H, Caller) {
    fn now(&self) -> MonoMs {
        self.0.mono()
    }

    fn first(&self) -> Option<(Login, String)> {
        self.1.security().login.as_ref().map(|login| (login.clone(), login.first(self.0.random())))
    }

    fn second(&self, login: Login, first: String, answer: Bytes) -> BoxFuture<'_, Option<(String, String)>> {
        Box::pin(self.0.offload(Pool::Cpu, move || login.second(&first, &answer)))
    }
}

/// Runs `work` against another node, and fails with [`PeerError::TimedOut`] after `timeout_ms`.
pub(crate) async fn within<H: Host, A>(
    host: &H,
    ms_max: u64,
    work: impl Future<Output = Result<A, PeerError>>,
) -> Result<A, PeerError> {
    tokio::select! { biased;
        done = work => done,
        () = host.sleep_until(host.mono().plus_ms(ms_max)) => Err(PeerError::Silent),
    }
}

impl<T: Transport> Peer<T> {
    /// Returns the authenticated channel, for a caller that sends its own frames.
    pub(crate) fn into_transport(self) -> Channel<T> {
        self.transport
    }

    /// Connects, fetches the supported API versions, and authenticates.
    pub(crate) async fn connect<H: Host<Transport = T>>(
        host: &H,
        name: &str,
        port: u16,
        caller: &Caller,
    ) -> Result<Self, PeerError> {
        let mut socket = host.connect(name, port).await?;
        // An abandoned request must not arrive after its retry: a late marker would end the producer's next transaction.
        socket.reset_on_close()?;
        let security = caller.security();
        let transport = Channel::to(host, socket, name, security.client.clone()).await?;
        let mut this = Self {
            transport,
            client_id: caller.client_id.clone(),
            versions: BTreeMap::new(),
            features: BTreeMap::new(),
            correlation_id: 0,
            input: BytesMut::new(),
            renewal: None,
        };
        let request = ApiVersionsRequest {
            client_software_name: "klamm".into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        let served = this.ask_in(&request, API_VERSIONS_VERSION).await?;
        if served.error_code != ErrorCode::None.code() {
            return Err(PeerError::NoCommonVersion { api: ApiKey::ApiVersions });
        }
        let ranges = served.api_keys.iter().map(|api| (api.api_key, (api.min_version, api.max_version)));
        this.versions = ranges.collect_ordered();
        let supported = served.supported_features.iter().map(|feature| (feature.name.to_string(), 0));
        let finalized =
            served.finalized_features.iter().map(|it| (it.name.to_string(), it.max_version_level));
        this.features = supported.chain(finalized).collect_ordered();
        Box::pin(this.log_in(Box::new((host.clone(), caller.clone())))).await?;
        Ok(this)
    }

    async fn log_in(&mut self, prover: Box<dyn Prover>) -> Result<(), PeerError> {
        let Some((login, first)) = prover.first() else { return Ok(()) };
        let mechanism = login.mechanism;
        let agreed =
            self.ask_in(&SaslHandshakeRequest { mechanism: mechanism.name().into() }, SASL_VERSION).await?;
        if agreed.error_code != ErrorCode::None.code() {
            return Err(PeerError::Login(format!(
                "the node does not support {}, only {:?}",
                mechanism.name(),
                agreed.mechanisms
            )));
        }
        let mut answer = self.send_token(first.clone()).await?;
        if mechanism != Mechanism::Plain {
            let (token, expected) =
                prover.second(login, first, answer.auth_bytes).await.ok_or(PeerError::NoAnswer)?;
            answer = self.send_token(token).await?;
            if answer.auth_bytes != expected {
                return Err(PeerError::Login(
                    "the node could not prove that it knows the password".to_owned(),
                ));
            }
        }
        let session_ms = u64::try_from(answer.session_lifetime_ms).ok().filter(|ms| *ms > 0);
        self.renewal = session_ms.map(|ms| (prover.now().plus_ms(ms - ms / 5), prover));
        Ok(())
    }

    async fn send_token(&mut self, token: String) -> Result<SaslAuthenticateResponse, PeerError> {
        let answer = self.ask_in(&SaslAuthenticateRequest { auth_bytes: token.into() }, SASL_VERSION).await?;
        let refused = |error: ErrorCode| {
            PeerError::Login(answer.error_message.as_deref().unwrap_or(error.name()).to_owned())
        };
        ErrorCode::check(answer.error_code).map_err(refused)?;
        Ok(answer)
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
    pub(crate) async fn ask<R: Request>(
        mut self,
        request: &R,
        version_min: i16,
    ) -> Result<(Self, R::Response), PeerError> {
        let api = R::API_KEY;
        let own = api.versions();
        let (least, greatest) = self.versions.get(&api.code()).copied().unwrap_or((0, -1));
        let version = greatest.min(*own.end());
        if version < least.max(*own.start()).max(version_min) {
            return Err(PeerError::NoCommonVersion { api });
        }
        if let Some((_, prover)) = self.renewal.take_if(|(due, prover)| prover.now() >= *due) {
            Box::pin(self.log_in(prover)).await?;
        }
        let response = self.ask_in(request, version).await?;
        Ok((self, response))
    }

    /// Sends `request` in exactly this version, for tests that act as older clients.
    #[cfg(test)]
    pub(crate) async fn ask_in_version<R: Request>(
        mut self,
        request: &R,
        version: i16,
    ) -> Result<(Self, R::Response), PeerError> {
        let response = self.ask_in(request, version).await?;
        Ok((self, response))
    }

    async fn ask_in<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, PeerError> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let frame = encode_request(request, version, self.correlation_id, Some(&self.client_id))?;
        let mut output = OutQueue::default();
        output.push(OutPart::Bytes(frame));
        send_all(&mut self.transport, output).await?;
        let frame = read_frame(&mut self.transport, &mut self.input, ANSWER_BYTES_MAX).await?;
        let frame = frame.ok_or(PeerError::Closed)?;
        let (correlation_id, response) = decode_response(frame.freeze(), R::API_KEY, version)?;
        if correlation_id != self.correlation_id {
            return Err(PeerError::NoAnswer);
        }
        Ok(response)
    }
}
