//! A connection to another node: one request at a time, in the newest version that both know.
//!
//! **Invariant:** a connection on which an answer is missing is not used again, since the next one would pass for it:
//! [`Peer::ask`] takes the connection, and gives it back with the answer.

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

/// What every node since Kafka 2.4 answers.
const API_VERSIONS_VERSION: i16 = 3;
/// Of SaslHandshake and SaslAuthenticate, since Kafka 2.2.
const SASL_VERSION: i16 = 1;
/// The largest answer: a few batches of the largest size, or a part of a snapshot.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Connections that are kept.
const IDLE_PEERS_MAX: usize = 16;

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    /// The connection, or who made it, failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other side closed it, or announced an answer of a size that none has.
    #[error("the connection was closed")]
    Closed,
    /// This node is not let in.
    #[error("cannot log in: {0}; this node's sasl.jaas.config must name a user whom the other one has")]
    Login(String),
    /// It took too long.
    #[error("it does not answer")]
    Silent,
    /// No version of the API is known to both.
    #[error("it does not serve {api:?} in a version that is known here")]
    NoCommonVersion {
        /// The API.
        api: ApiKey,
    },
    /// It cannot be reached at all.
    #[error("it has no listener {name}, which inter.broker.listener.name names here")]
    NoListener {
        /// The listener.
        name: String,
    },
    /// What came is no answer.
    #[error("its answer is malformed: {0}")]
    Malformed(#[from] DecodeError),
    /// An answer to something else.
    #[error("what it sends is no answer")]
    NoAnswer,
    /// A request that its version cannot carry.
    #[error(transparent)]
    Unsendable(#[from] EncodeError),
}

/// The least and the greatest version of each API, by its key.
pub(crate) type ServedVersions = BTreeMap<i16, (i16, i16)>;

/// Where a node listens.
pub(crate) type Place = (String, u16);

/// Connections that wait for the next question.
pub(crate) struct IdlePeers<T>(Mutex<Vec<(Place, Peer<T>)>>);

impl<T> Default for IdlePeers<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> IdlePeers<T> {
    /// One to `place`, if there is any.
    pub(crate) fn take(&self, place: &Place) -> Option<Peer<T>> {
        let mut idle = self.0.lock().expect("nothing panics in here");
        let at = idle.iter().position(|(of, _)| of == place)?;
        Some(idle.remove(at).1)
    }

    /// Keeps a connection; the oldest goes if there are too many.
    pub(crate) fn keep(&self, place: Place, peer: Peer<T>) {
        let mut idle = self.0.lock().expect("nothing panics in here");
        if idle.len() == IDLE_PEERS_MAX {
            idle.remove(0);
        }
        idle.push((place, peer));
    }
}

/// The connection.
pub(crate) struct Peer<T> {
    transport: Channel<T>,
    client_id: String,
    /// What the other side serves.
    versions: ServedVersions,
    /// Its features: those that it supports, each with the finalized level.
    features: BTreeMap<String, i16>,
    correlation_id: i32,
    input: BytesMut,
    /// Where the login ends: when to log in again (KIP-368), and by what.
    renewal: Option<(MonoMs, Box<dyn Prover>)>,
}

/// What a login needs of a host and a caller, for a connection that does not know its host's type.
trait Prover: Send + Sync {
    fn now(&self) -> MonoMs;
    /// The login in force, with its first token.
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

/// What `work` with another node gives, unless it takes longer than `ms_max`.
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
    /// The connection, logged in, for who speaks on it by itself.
    pub(crate) fn into_transport(self) -> Channel<T> {
        self.transport
    }

    /// Connects, asks for the versions that are served, and logs in.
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
                "it does not serve {}, but {:?}",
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
                return Err(PeerError::Login("it does not know the password".to_owned()));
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

    /// What the other side serves.
    pub(crate) fn versions(&self) -> &ServedVersions {
        &self.versions
    }

    /// The level of a feature on the other side; `None` if it says nothing of it.
    pub(crate) fn feature_level(&self, name: &str) -> Option<i16> {
        self.features.get(name).copied()
    }

    /// The answer to `request`, in the newest version from `version_min` on.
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

    /// The response to `request` in exactly this version, for tests that act as older clients.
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
