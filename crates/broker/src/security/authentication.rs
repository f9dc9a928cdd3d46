//! Authenticates an accepted socket: first the TLS handshake, then SASL.
//!
//! **Invariants:** before authentication, only ApiVersions, SaslHandshake and SaslAuthenticate are decoded.
//! Authentication takes at most ten seconds, and uses memory from a separate budget.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use klamm_cluster::image::MetadataImage;
use klamm_config::SecurityProtocol;
use klamm_host::{Host, Interest, OutPart, OutQueue, Socket, Transport};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::api_versions::ApiVersionsResponse;
use klamm_protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use klamm_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use klamm_security::acl::ClientIdentity;
use klamm_security::certificate::Certificate;
use klamm_security::rustls::ServerConnection;
use klamm_security::sasl::Mechanism;

use super::channel::Channel;
use super::listener::ListenerSecurity;
use super::node::{NodeSecurity, SecuredListener};
use super::sasl_session::SaslSession;
use crate::request::framing::send_all;
use crate::request::limits::UNCHARGED_BYTES_MAX;
use crate::request::limits::memory::MemoryClaim;
use crate::request::{CloseReason, Frame, HandlerOutcome};

/// Reported in place of a SASL mechanism for authentication by certificate.
const CERTIFICATE: &str = "certificate";
const AUTHENTICATION_MS_MAX: u64 = 10_000;
/// The amount that every connection may send regardless of the budget: enough for a ClientHello, a
/// certificate chain and any SASL exchange.
const GUARANTEED_BYTES: usize = 12 << 10;
const CHUNK_BYTES: usize = 2 << 10;
/// The first byte of a GSSAPI token. No API key begins with it.
const GSSAPI_TOKEN_TAG: u8 = 0x60;

/// The identity of the client on a connection.
#[derive(Clone)]
pub(crate) struct ClientSession {
    pub(crate) identity: Arc<ClientIdentity>,
}

/// An authenticated connection, its client's identity, and its SASL session if it has one.
type Authenticated = (Channel, ClientSession, Option<Box<SaslSession>>);

impl ClientSession {
    /// Returns the name under which this client's connections share a budget: the principal, or the address
    /// of an anonymous client.
    pub(crate) fn owner(&self) -> Arc<str> {
        if self.identity.principal == ClientIdentity::ANONYMOUS {
            self.identity.host().into()
        } else {
            self.identity.principal.as_str().into()
        }
    }

    pub(crate) fn in_process(principal: &str) -> Self {
        Self { identity: Arc::new(ClientIdentity::new(principal.to_owned(), [127, 0, 0, 1].into())) }
    }

    pub(crate) fn anonymous(ip: IpAddr) -> Self {
        Self { identity: Arc::new(ClientIdentity::new(ClientIdentity::ANONYMOUS.to_owned(), ip)) }
    }
}

/// Authenticates one incoming connection on a listener.
pub(crate) struct Authenticator<'a> {
    pub(crate) host: &'a Host,
    pub(crate) security: &'a Arc<NodeSecurity>,
    pub(crate) listener: &'a str,
    pub(crate) peer: IpAddr,
    /// Whether the connection stays inside this process, in which case it skips TLS.
    pub(crate) is_in_process: bool,
    /// Returns the metadata that contains the users. It returns `None` on a controller that has no metadata
    /// yet, which accepts only its own credentials.
    pub(crate) image: &'a (dyn Fn() -> Option<Arc<MetadataImage>> + Sync),
    pub(crate) api_versions: &'a (dyn Fn(Frame) -> HandlerOutcome + Sync),
}

impl Authenticator<'_> {
    /// Authenticates `socket`, and returns the connection with its client's identity.
    pub(crate) async fn authenticate(&self, socket: Socket) -> Result<Authenticated, CloseReason> {
        let listener = &self.security.listeners[self.listener];
        if listener.usage.protocol == SecurityProtocol::Plaintext {
            return Ok((Channel::plain(socket), ClientSession::anonymous(self.peer), None));
        }
        tokio::select! { biased;
            // Box the future, so that an established connection does not keep its memory.
            result = Box::pin(self.handshake(listener, socket)) => result,
            () = self.host.sleep_until(self.host.mono().plus_ms(AUTHENTICATION_MS_MAX)) => Err(CloseReason::Idle),
        }
    }

    /// Logs why a connection was closed, if the reason indicates a mistake that an operator should see.
    pub(crate) fn log_close(&self, reason: &CloseReason) {
        let warn = |message| self.security.warn_closed(self.listener, self.peer, self.host.mono(), message);
        match reason {
            CloseReason::Rejected(_) | CloseReason::Evicted | CloseReason::Unsupported(_) => warn(reason),
            // A TLS handshake record starts with the bytes 0x16 and 0x03.
            CloseReason::FrameLength(length) if length >> 16 == 0x1603 => {
                warn(&"the peer is using TLS, but this listener is plaintext")
            }
            _ => {}
        }
    }

    async fn handshake(
        &self,
        listener: &Arc<SecuredListener>,
        socket: Socket,
    ) -> Result<Authenticated, CloseReason> {
        let settings = listener.current.load_full();
        let mut allowance =
            Allowance { claim: MemoryClaim::new(self.security.unauthenticated_memory.clone()), bytes: 0 };

        let tls =
            if self.is_in_process { None } else { settings.server.clone().zip(settings.identity.as_ref()) };
        let channel = match tls {
            None => Channel::plain(socket),
            Some((server, identity)) => {
                let connection =
                    ServerConnection::new(server).map_err(|error| CloseReason::Io(error.to_string()))?;
                Channel::handshake(
                    self.host,
                    socket,
                    connection.into(),
                    identity.is_signing_slow(),
                    |bytes| allowance.charge(bytes),
                )
                .await?
            }
        };

        let session = |identity| ClientSession { identity: Arc::new(identity) };
        if listener.usage.protocol.has_sasl() {
            let mut connection =
                Unauthenticated { channel, allowance, frame_bytes_max: settings.frame_bytes_max };
            let (identity, sasl_session) =
                self.authenticate_sasl(listener, &settings, &mut connection).await?;
            return Ok((connection.channel, session(identity), Some(Box::new(sasl_session))));
        }

        let Some((der, rules)) = channel.certificate().zip(settings.principal_rules.as_ref()) else {
            return Ok((channel, ClientSession::anonymous(self.peer), None));
        };
        let subject = Certificate::parse(der).map(|certificate| certificate.subject);
        match subject.as_ref().and_then(|subject| rules.user_name(subject)) {
            Some(name) => {
                let identity = ClientIdentity::new(format!("User:{name}"), self.peer);
                listener.record_authentication(CERTIFICATE, self.peer, "ok", Ok(&identity.principal));
                Ok((channel, session(identity), None))
            }
            None => {
                let reason = format!(
                    "no rule in ssl.principal.mapping.rules matches {:?}",
                    subject.unwrap_or_default()
                );
                listener.record_authentication(CERTIFICATE, self.peer, "failed", Err(&reason));
                Err(CloseReason::Rejected(reason))
            }
        }
    }

    /// Performs the SASL handshake. Returns the mechanism that the client selected, and true if its tokens
    /// arrive in SaslAuthenticate requests rather than as raw frames.
    async fn negotiate_mechanism(
        &self,
        settings: &ListenerSecurity,
        connection: &mut Unauthenticated,
    ) -> Result<(Mechanism, bool), CloseReason> {
        let mut expected = &[ApiKey::ApiVersions, ApiKey::SaslHandshake][..];
        let mut frame = loop {
            let frame = connection.read_request(expected).await?;
            if frame.api == ApiKey::SaslHandshake {
                break frame;
            }
            if frame.api.versions().contains(&frame.header.api_version) {
                expected = &expected[1..];
            }
            connection.respond((self.api_versions)(frame)).await?;
        };
        let request: SaslHandshakeRequest = frame.decode()?;
        let mechanism = Mechanism::from_name(&request.mechanism)
            .filter(|mechanism| settings.mechanisms.contains(mechanism));
        let error_code = mechanism.map_or(ErrorCode::UnsupportedSaslMechanism.code(), |_| 0);
        let mechanisms = settings.mechanisms.iter().map(|mechanism| mechanism.name().into()).collect();
        connection.respond(frame.meta().reply(&SaslHandshakeResponse { error_code, mechanisms })).await?;
        let rejection = || {
            CloseReason::Rejected("the requested SASL mechanism is not in sasl.enabled.mechanisms".to_owned())
        };
        Ok((mechanism.ok_or_else(rejection)?, frame.header.api_version > 0))
    }

    async fn authenticate_sasl(
        &self,
        listener: &Arc<SecuredListener>,
        settings: &ListenerSecurity,
        connection: &mut Unauthenticated,
    ) -> Result<(ClientIdentity, SaslSession), CloseReason> {
        let (mechanism, has_requests) = self.negotiate_mechanism(settings, connection).await?;
        let mut sasl_session =
            SaslSession::begin(self.security.clone(), listener.clone(), self.peer, mechanism);
        loop {
            let (meta, token) = if has_requests {
                let mut frame = connection.read_sasl_request().await?;
                (Some(frame.meta()), frame.decode::<SaslAuthenticateRequest>()?.auth_bytes)
            } else {
                (None, connection.read_frame().await?)
            };

            if let Some(issuer) = sasl_session.token_issuer() {
                issuer.wait_for_key(self.host, &token).await;
            }
            let response = sasl_session.step(self.host, &token, (self.image)()).await?;
            let identity = sasl_session.identity();
            match meta {
                Some(meta) => connection.respond(meta.reply(&response)).await?,
                // GSSAPI has no final message, and a raw client would take an empty one for its first response.
                None if mechanism == Mechanism::Gssapi && matches!(identity, Ok(Some(_))) => {}
                None if response.error_code == 0 => {
                    let length = (response.auth_bytes.len() as u32).to_be_bytes();
                    connection
                        .send(vec![OutPart::Bytes([&length, &response.auth_bytes[..]].concat().into())])
                        .await?;
                }
                None => {}
            }

            if let Some(identity) = identity? {
                return Ok((identity, sasl_session));
            }
        }
    }
}

/// Accounts for the bytes that a connection sends before it is authenticated.
struct Allowance {
    claim: MemoryClaim,
    bytes: usize,
}

impl Allowance {
    fn charge(&mut self, bytes: usize) -> io::Result<()> {
        self.bytes += bytes;
        if self.claim.resize(self.bytes.saturating_sub(GUARANTEED_BYTES)) {
            Ok(())
        } else {
            Err(ErrorKind::OutOfMemory.into())
        }
    }
}

/// A connection that has not authenticated yet.
struct Unauthenticated {
    channel: Channel,
    allowance: Allowance,
    frame_bytes_max: usize,
}

impl Unauthenticated {
    /// Reads a SaslAuthenticate request. As in Kafka, ApiVersions gets an error before the connection closes.
    async fn read_sasl_request(&mut self) -> Result<Frame, CloseReason> {
        let frame = self.read_request(&[ApiKey::SaslAuthenticate, ApiKey::ApiVersions]).await?;
        if frame.api == ApiKey::SaslAuthenticate {
            return Ok(frame);
        }

        let error_code = ErrorCode::IllegalSaslState.code();
        self.respond(frame.meta().reply(&ApiVersionsResponse { error_code, ..Default::default() })).await?;
        Err(CloseReason::Rejected("the client sent ApiVersions during authentication".to_owned()))
    }

    async fn read_request(&mut self, expected: &[ApiKey]) -> Result<Frame, CloseReason> {
        let frame = self.read_frame().await?;
        if frame.first() == Some(&GSSAPI_TOKEN_TAG) {
            let reason = "the client sent a Kerberos ticket without a SASL handshake, which Kafka 4 \
                          rejects too; upgrade the client";
            return Err(CloseReason::Rejected(reason.to_owned()));
        }

        Frame::parse(frame, expected, UNCHARGED_BYTES_MAX).map_err(|reason| match reason {
            CloseReason::Unsupported(api_name) => CloseReason::Rejected(format!(
                "the client sent {api_name} without authenticating, but this listener requires SASL"
            )),
            other => other,
        })
    }

    async fn read_frame(&mut self) -> Result<Bytes, CloseReason> {
        let length = self.read_exact(4).await?.get_i32();
        let bytes = usize::try_from(length).ok().filter(|bytes| *bytes <= self.frame_bytes_max);
        self.read_exact(bytes.ok_or(CloseReason::FrameLength(length))?).await
    }

    /// Reads exactly `bytes` bytes, because anything after the authentication must be left for the
    /// connection's normal reader.
    async fn read_exact(&mut self, bytes: usize) -> Result<Bytes, CloseReason> {
        let mut received = Vec::new();
        while received.len() < bytes {
            let mut chunk = BytesMut::with_capacity((bytes - received.len()).min(CHUNK_BYTES));
            match self.channel.try_read(&mut chunk) {
                Ok(0) => return Err(CloseReason::PeerClosed),
                Ok(count) => {
                    self.allowance.charge(count)?;
                    received.extend_from_slice(&chunk);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    drop(chunk);
                    self.channel.ready(Interest { read: true, write: false }).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(received.into())
    }

    async fn respond(&mut self, outcome: HandlerOutcome) -> Result<(), CloseReason> {
        self.send(outcome.finish().await?.parts).await
    }

    async fn send(&mut self, parts: Vec<OutPart>) -> Result<(), CloseReason> {
        let mut output = OutQueue::default();
        for part in parts {
            output.push(part);
        }
        Ok(send_all(&mut self.channel, output).await?)
    }
}
