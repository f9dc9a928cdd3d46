//! Authenticates an accepted socket: first the TLS handshake, then SASL.
//!
//! **Invariants:** before authentication, only ApiVersions, SaslHandshake and SaslAuthenticate are decoded.
//! Authentication takes at most ten seconds, and uses memory from a separate budget.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use klamm_cluster::image::MetadataImage;
use klamm_host::{Host, Interest, OutPart, OutQueue, Transport};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use klamm_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use klamm_security::acl::Asker;
use klamm_security::certificate::Certificate;
use klamm_security::rustls::ServerConnection;
use klamm_security::sasl::Mechanism;

use super::channel::Channel;
use super::lease::Lease;
use super::listener::ListenerSecurity;
use super::node::{Secured, Security};
use crate::config::SecurityProtocol;
use crate::request::framing::send_all;
use crate::request::limits::FREE_BYTES;
use crate::request::limits::memory::MemoryClaim;
use crate::request::{CloseReason, Frame, Handled};

/// Reported in place of a SASL mechanism for authentication by certificate.
const CERTIFICATE: &str = "certificate";
const LOGIN_MS_MAX: u64 = 10_000;
/// The amount that every connection may send regardless of the budget: enough for a ClientHello, a
/// certificate chain and any SASL exchange.
const GRANTED_BYTES: usize = 12 << 10;
const PIECE_BYTES: usize = 2 << 10;

/// The identity of the client on a connection.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) asker: Arc<Asker>,
}

/// An authenticated connection, its client's identity, and its SASL session if it has one.
type Entered<T> = (Channel<T>, Session, Option<Box<Lease>>);

impl Session {
    /// Returns the name under which this client's connections share a budget: the principal, or the address
    /// of an anonymous client.
    pub(crate) fn owner(&self) -> Arc<str> {
        match self.asker.principal == Asker::ANONYMOUS {
            true => self.asker.host().into(),
            false => self.asker.principal.as_str().into(),
        }
    }

    pub(crate) fn within(principal: &str) -> Self {
        Self { asker: Arc::new(Asker::new(principal.to_owned(), [127, 0, 0, 1].into())) }
    }

    pub(crate) fn anonymous(ip: IpAddr) -> Self {
        Self { asker: Arc::new(Asker::new(Asker::ANONYMOUS.to_owned(), ip)) }
    }
}

/// Authenticates one incoming connection on a listener.
pub(crate) struct Entrance<'a, H> {
    pub(crate) host: &'a H,
    pub(crate) security: &'a Arc<Security>,
    pub(crate) listener: &'a str,
    pub(crate) peer: IpAddr,
    /// Whether the connection stays inside this process, in which case it skips TLS.
    pub(crate) is_within: bool,
    /// Returns the metadata that contains the users. It returns `None` on a controller that has no metadata
    /// yet, which accepts only its own credentials.
    pub(crate) image: &'a (dyn Fn() -> Option<Arc<MetadataImage>> + Sync),
    pub(crate) api_versions: &'a (dyn Fn(Frame) -> Handled + Sync),
}

impl<H: Host> Entrance<'_, H> {
    /// Authenticates `socket`, and returns the connection with its client's identity.
    pub(crate) async fn enter(&self, socket: H::Transport) -> Result<Entered<H::Transport>, CloseReason> {
        let listener = &self.security.listeners[self.listener];
        if listener.uses.protocol == SecurityProtocol::Plaintext {
            return Ok((Channel::plain(socket), Session::anonymous(self.peer), None));
        }
        tokio::select! { biased;
            // Box the future, so that an established connection does not keep its memory.
            entered = Box::pin(self.admit(listener, socket)) => entered,
            () = self.host.sleep_until(self.host.mono().plus_ms(LOGIN_MS_MAX)) => Err(CloseReason::Idle),
        }
    }

    /// Logs why a connection was closed, if the reason indicates a mistake that an operator should see.
    pub(crate) fn tell(&self, reason: &CloseReason) {
        let complain = |what| self.security.complain(self.listener, self.peer, self.host.mono(), what);
        match reason {
            CloseReason::Refused(_) | CloseReason::Evicted => complain(reason),
            CloseReason::FrameLength(length) if length >> 16 == 0x1603 => {
                complain(&"the peer is using TLS, but this listener is plaintext")
            }
            _ => {}
        }
    }

    async fn admit(
        &self,
        listener: &Arc<Secured>,
        socket: H::Transport,
    ) -> Result<Entered<H::Transport>, CloseReason> {
        let settings = listener.in_force.load_full();
        let mut allowance =
            Allowance { claim: MemoryClaim::new(self.security.strangers_memory.clone()), bytes: 0 };
        let channel =
            match settings.server.clone().zip(settings.identity.as_ref()).filter(|_| !self.is_within) {
                None => Channel::plain(socket),
                Some((server, identity)) => {
                    let connection =
                        ServerConnection::new(server).map_err(|error| CloseReason::Io(error.to_string()))?;
                    Channel::secure(self.host, socket, connection.into(), identity.is_slow(), |bytes| {
                        allowance.take(bytes)
                    })
                    .await?
                }
            };
        let session = |asker| Session { asker: Arc::new(asker) };
        if listener.uses.protocol.has_sasl() {
            let mut stranger = Stranger { channel, allowance, frame_bytes_max: settings.frame_bytes_max };
            let (asker, lease) = self.log_in(listener, &settings, &mut stranger).await?;
            return Ok((stranger.channel, session(asker), Some(Box::new(lease))));
        }
        let Some((der, rules)) = channel.certificate().zip(settings.rules.as_ref()) else {
            return Ok((channel, Session::anonymous(self.peer), None));
        };
        let subject = Certificate::parse(der).map(|certificate| certificate.subject);
        match subject.as_ref().and_then(|subject| rules.name_of(subject)) {
            Some(name) => {
                let asker = Asker::new(format!("User:{name}"), self.peer);
                listener.note_login(CERTIFICATE, self.peer, "ok", Ok(&asker.principal));
                Ok((channel, session(asker), None))
            }
            None => {
                let why = format!(
                    "no rule in ssl.principal.mapping.rules matches {:?}",
                    subject.unwrap_or_default()
                );
                listener.note_login(CERTIFICATE, self.peer, "failed", Err(&why));
                Err(CloseReason::Refused(why))
            }
        }
    }

    /// Performs the SASL handshake. Returns the mechanism that the client selected, and true if its tokens
    /// arrive in SaslAuthenticate requests rather than as raw frames.
    async fn agree(
        &self,
        settings: &ListenerSecurity,
        stranger: &mut Stranger<H::Transport>,
    ) -> Result<(Mechanism, bool), CloseReason> {
        let mut expected = &[ApiKey::ApiVersions, ApiKey::SaslHandshake][..];
        let mut frame = loop {
            let frame = stranger.request(expected).await?;
            if frame.api == ApiKey::SaslHandshake {
                break frame;
            }
            if frame.api.versions().contains(&frame.header.api_version) {
                expected = &expected[1..];
            }
            stranger.answer((self.api_versions)(frame)).await?;
        };
        let asked: SaslHandshakeRequest = frame.decode()?;
        let mechanism =
            Mechanism::named(&asked.mechanism).filter(|mechanism| settings.mechanisms.contains(mechanism));
        let error_code = mechanism.map_or(ErrorCode::UnsupportedSaslMechanism.code(), |_| 0);
        let mechanisms = settings.mechanisms.iter().map(|mechanism| mechanism.name().into()).collect();
        stranger.answer(frame.meta().reply(&SaslHandshakeResponse { error_code, mechanisms })).await?;
        let refused = || {
            CloseReason::Refused("the requested SASL mechanism is not in sasl.enabled.mechanisms".to_owned())
        };
        Ok((mechanism.ok_or_else(refused)?, frame.header.api_version > 0))
    }

    async fn log_in(
        &self,
        listener: &Arc<Secured>,
        settings: &ListenerSecurity,
        stranger: &mut Stranger<H::Transport>,
    ) -> Result<(Asker, Lease), CloseReason> {
        let (mechanism, has_requests) = self.agree(settings, stranger).await?;
        let mut lease = Lease::begin(self.security.clone(), listener.clone(), self.peer, mechanism);
        loop {
            let (meta, token) = if has_requests {
                let mut frame = stranger.request(&[ApiKey::SaslAuthenticate]).await?;
                (Some(frame.meta()), frame.decode::<SaslAuthenticateRequest>()?.auth_bytes)
            } else {
                (None, stranger.frame().await?)
            };
            let answer = lease.step(self.host, &token, (self.image)()).await;
            match meta {
                Some(meta) => stranger.answer(meta.reply(&answer)).await?,
                None if answer.error_code == 0 => {
                    let length = (answer.auth_bytes.len() as u32).to_be_bytes();
                    stranger
                        .send(vec![OutPart::Bytes([&length, &answer.auth_bytes[..]].concat().into())])
                        .await?;
                }
                None => {}
            }
            if let Some(asker) = lease.asker()? {
                return Ok((asker, lease));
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
    fn take(&mut self, bytes: usize) -> io::Result<()> {
        self.bytes += bytes;
        if self.claim.resize(self.bytes.saturating_sub(GRANTED_BYTES)) {
            Ok(())
        } else {
            Err(ErrorKind::OutOfMemory.into())
        }
    }
}

/// A connection that has not authenticated yet.
struct Stranger<T> {
    channel: Channel<T>,
    allowance: Allowance,
    frame_bytes_max: usize,
}

impl<T: Transport> Stranger<T> {
    async fn request(&mut self, expected: &[ApiKey]) -> Result<Frame, CloseReason> {
        Frame::parse(self.frame().await?, expected, FREE_BYTES).map_err(|reason| match reason {
            CloseReason::NotServed(what) => CloseReason::Refused(format!(
                "the client sent {what} without authenticating, but this listener requires SASL"
            )),
            other => other,
        })
    }

    async fn frame(&mut self) -> Result<Bytes, CloseReason> {
        let length = self.read(4).await?.get_i32();
        let bytes = usize::try_from(length).ok().filter(|bytes| *bytes <= self.frame_bytes_max);
        self.read(bytes.ok_or(CloseReason::FrameLength(length))?).await
    }

    /// Reads exactly `bytes` bytes, because anything after the authentication must be left for the
    /// connection's normal reader.
    async fn read(&mut self, bytes: usize) -> Result<Bytes, CloseReason> {
        let mut all = Vec::new();
        while all.len() < bytes {
            let mut piece = BytesMut::with_capacity((bytes - all.len()).min(PIECE_BYTES));
            match self.channel.try_read(&mut piece) {
                Ok(0) => return Err(CloseReason::PeerClosed),
                Ok(count) => {
                    self.allowance.take(count)?;
                    all.extend_from_slice(&piece);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    drop(piece);
                    self.channel.ready(Interest { read: true, write: false }).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(all.into())
    }

    async fn answer(&mut self, handled: Handled) -> Result<(), CloseReason> {
        self.send(handled.finish().await?.parts).await
    }

    async fn send(&mut self, parts: Vec<OutPart>) -> Result<(), CloseReason> {
        let mut output = OutQueue::default();
        parts.into_iter().for_each(|part: OutPart| output.push(part));
        Ok(send_all(&mut self.channel, output).await?)
    }
}
