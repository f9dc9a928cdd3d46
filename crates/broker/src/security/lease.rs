//! A connection's SASL session: the authentication exchange, the session lifetime, and re-authentication on
//! the same connection (KIP-368).
//!
//! **Invariants:** the mechanism and the principal never change. No other request is served while
//! authentication is in progress, or after the session has expired.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use klamm_cluster::image::{Incarnation, MetadataImage, ScramCredential};
use klamm_host::Host;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use klamm_protocol::time::MonoMs;
use klamm_security::acl::Asker;
use klamm_security::jwt::Rejection;
use klamm_security::sasl::{Mechanism, Server, Step, Tokens, Users};

use super::listener::ListenerSecurity;
use super::node::{Secured, Security};
use crate::request::{CloseReason, Frame, Handled};

/// The minimum interval between two re-authentications, as in Kafka.
const RENEWAL_INTERVAL_MS_MIN: u64 = 1_000;
/// Caps the grace period, so that a client that is constantly throttled does not stay authenticated forever.
const GRACE_MS_MAX: u64 = 60_000;
/// One year.
const SESSION_MS_MAX: u64 = 365 * 86_400_000;

pub(crate) struct Lease {
    security: Arc<Security>,
    listener: Arc<Secured>,
    peer: IpAddr,
    mechanism: Mechanism,
    /// Set once the first authentication has succeeded.
    holder: Option<Holder>,
    phase: Phase,
    /// The image in which the current authentication looked up its user.
    login_image: Option<Arc<MetadataImage>>,
    may_renew_at: MonoMs,
    /// How much longer the session lasts than the lifetime reported to the client.
    grace_ms: u64,
}

struct Holder {
    /// The key under which the image stores SCRAM users.
    user: (i8, Arc<str>),
    token_id: Option<Arc<str>>,
    /// Distinguishes users that had the same name. It is `None` for a token, and if no metadata was available
    /// during authentication.
    incarnation: Option<Incarnation>,
    /// Identifies the user after a snapshot is loaded, which replaces all incarnations but leaves the
    /// credential unchanged.
    credential: Option<Arc<ScramCredential>>,
}

enum Phase {
    LoggingIn(Box<Server>),
    Until(Option<MonoMs>),
    Failed(String),
}

impl Lease {
    pub(super) fn begin(
        security: Arc<Security>,
        listener: Arc<Secured>,
        peer: IpAddr,
        mechanism: Mechanism,
    ) -> Self {
        let phase = Phase::LoggingIn(Box::new(Server::new(mechanism)));
        Self {
            security,
            listener,
            peer,
            mechanism,
            holder: None,
            phase,
            login_image: None,
            may_renew_at: MonoMs(0),
            grace_ms: 0,
        }
    }

    /// Returns the authenticated identity, or `None` if authentication has not completed.
    pub(super) fn asker(&self) -> Result<Option<Asker>, CloseReason> {
        self.failure().map_or(Ok(()), Err)?;
        Ok(self.holder.as_ref().map(|holder| {
            let mut asker = Asker::new(format!("User:{}", holder.user.1), self.peer);
            asker.is_delegate = holder.token_id.is_some();
            asker
        }))
    }

    pub(crate) fn failure(&self) -> Option<CloseReason> {
        if let Phase::Failed(why) = &self.phase { Some(CloseReason::Refused(why.clone())) } else { None }
    }

    /// Extends the grace period, because throttling may delay requests that were sent before the session
    /// expired.
    pub(crate) fn note_throttle(&mut self, ms: u32) {
        self.grace_ms = (self.grace_ms + u64::from(ms)).min(GRACE_MS_MAX);
    }

    /// Checks that a request of `api` may be served.
    ///
    /// The connection is closed if its user or token has been deleted, even if the name has since been
    /// recreated. Kafka keeps serving such a connection. A password change alone does not close any
    /// connection.
    pub(crate) fn check(
        &self,
        host: &impl Host,
        api: ApiKey,
        image: Option<&MetadataImage>,
    ) -> Result<(), CloseReason> {
        let why = match &self.phase {
            Phase::Failed(why) => why,
            _ if self.is_renewed_by(host, api) => return Ok(()),
            Phase::LoggingIn(_) => "the client sent another request during authentication",
            Phase::Until(Some(end)) if host.mono() >= end.plus_ms(self.grace_ms) => {
                "the SASL session expired without re-authentication"
            }
            Phase::Until(_) if self.is_revoked(host, image) => {
                "the user was deleted or the delegation token expired"
            }
            Phase::Until(_) => return Ok(()),
        };
        Err(CloseReason::Refused(why.to_owned()))
    }

    /// Returns whether a request of `api` must be passed to [`SaslSession::reauthenticate`].
    pub(crate) fn is_renewed_by(&self, host: &impl Host, api: ApiKey) -> bool {
        match (&self.phase, api) {
            (Phase::Until(Some(_)), ApiKey::SaslHandshake) => host.mono() >= self.may_renew_at,
            (Phase::LoggingIn(_), ApiKey::SaslAuthenticate) => true,
            _ => false,
        }
    }

    pub(crate) fn renew<H: Host>(
        &mut self,
        host: &H,
        mut frame: Frame,
        image: Option<Arc<MetadataImage>>,
    ) -> Result<Handled, CloseReason> {
        let meta = frame.meta();
        if frame.api == ApiKey::SaslAuthenticate {
            let answer = self.step(host, &frame.decode::<SaslAuthenticateRequest>()?.auth_bytes, image);
            return Ok(Handled::Later(Box::pin(async move { meta.reply(&answer.await) })));
        }
        let is_same = *frame.decode::<SaslHandshakeRequest>()?.mechanism == *self.mechanism.name();
        let error = if is_same && self.listener.in_force.load().mechanisms.contains(&self.mechanism) {
            self.phase = Phase::LoggingIn(Box::new(Server::new(self.mechanism)));
            ErrorCode::None
        } else {
            self.fail("the client re-authenticated with a different or disabled mechanism".to_owned());
            ErrorCode::UnsupportedSaslMechanism
        };
        Ok(meta.reply(&SaslHandshakeResponse {
            error_code: error.code(),
            mechanisms: vec![self.mechanism.name().into()],
        }))
    }

    /// Processes the client's next SASL token. The response to an invalid token is delayed.
    pub(super) fn step<H: Host>(
        &mut self,
        host: &H,
        token: &[u8],
        image: Option<Arc<MetadataImage>>,
    ) -> impl Future<Output = SaslAuthenticateResponse> + use<H> {
        let answer = self.try_step(host, token, image);
        let pause =
            answer.is_none().then(|| host.sleep_until(host.mono().plus_ms(self.security.failure_delay_ms)));
        let pause = pause.map(|pause| Box::pin(pause) as BoxFuture<'static, ()>);
        let error_code = ErrorCode::SaslAuthenticationFailed.code();
        let mechanism = self.mechanism;
        async move {
            if let Some(pause) = pause {
                pause.await;
            }
            answer.unwrap_or_else(|| SaslAuthenticateResponse {
                error_code,
                error_message: Some(mechanism.failure().into()),
                ..Default::default()
            })
        }
    }

    fn try_step(
        &mut self,
        host: &impl Host,
        token: &[u8],
        image: Option<Arc<MetadataImage>>,
    ) -> Option<SaslAuthenticateResponse> {
        let Phase::LoggingIn(mut server) = std::mem::replace(&mut self.phase, Phase::Failed(String::new()))
        else {
            return None;
        };
        let settings = self.listener.in_force.load_full();
        let issuer = self.listener.issuer.clone();
        let own =
            settings.login.as_ref().filter(|login| image.is_none() && login.mechanism == self.mechanism);
        let extra = own.map(|login| login.user.as_str()).zip(settings.own_credential.as_ref());
        self.login_image = self.login_image.take().or_else(|| image.clone());
        let users = Users { plain: &settings.plain_users, image: &image.unwrap_or_default(), extra };
        let signed = issuer.as_ref().map(|issuer| (issuer.keys.load_full(), issuer.expected.clone()));
        server.tokens = Tokens { signed, delegated: self.security.token_key.clone(), now: host.wall() };
        let step = if token.len() > settings.frame_bytes_max {
            Step::Failed
        } else {
            server.step(token, users, host.random())
        };
        let (token, session_ms) = match (step, server.rejection) {
            (Step::Done(user, token), _) => (token, self.grant(host, &user, &server, &settings)?),
            (Step::More(token), rejection) => {
                // Report the failure in this round, because some clients disconnect before the next.
                rejection.into_iter().for_each(|why| self.fail(why.to_string()));
                if let (Some(Rejection::UnknownKey), Some(issuer)) = (rejection, issuer) {
                    issuer.lacks_key.store(true, Ordering::Relaxed);
                }
                self.phase = Phase::LoggingIn(server);
                (token, 0)
            }
            (Step::Failed, Some(why)) => {
                self.phase = Phase::Failed(why.to_string());
                return None;
            }
            (Step::Failed, None) => {
                self.fail(format!("wrong user or password for {}", self.mechanism.name()));
                return None;
            }
        };
        Some(SaslAuthenticateResponse {
            auth_bytes: token.into(),
            session_lifetime_ms: session_ms.cast_signed(),
            ..Default::default()
        })
    }

    /// Completes a successful authentication, and returns the session lifetime in milliseconds. 0 means that
    /// the session does not expire.
    fn grant(
        &mut self,
        host: &impl Host,
        user: &str,
        server: &Server,
        settings: &ListenerSecurity,
    ) -> Option<u64> {
        if self
            .holder
            .as_ref()
            .is_some_and(|it| *it.user.1 != *user || it.token_id.is_some() != server.token_id.is_some())
        {
            self.fail("the client re-authenticated as a different principal".to_owned());
            return None;
        }
        let name = self.mechanism.name();
        let is_again = self.holder.is_some();
        let of_token = server.end.map(|end| end.0.saturating_sub(server.tokens.now.0).max(1).cast_unsigned());
        let session_ms =
            self.listener.in_force.load().session_ms_max.get(name).copied().into_iter().chain(of_token).min();
        // Clients count in nanoseconds, which the lifetime of a token that never expires would overflow.
        let session_ms = session_ms.map(|ms| ms.min(SESSION_MS_MAX));
        self.grace_ms = 0;
        self.phase = Phase::Until(session_ms.map(|ms| host.mono().plus_ms(ms)));
        if is_again {
            // A token that is about to expire gives a short session, and its client must be able to
            // re-authenticate within it.
            self.may_renew_at = host.mono().plus_ms(RENEWAL_INTERVAL_MS_MIN.min(session_ms.unwrap_or(0) / 2));
        }
        let hash = if let Mechanism::Scram(hash) = self.mechanism { hash as i8 } else { 0 };
        let key = (hash, user.into());
        let image = self.login_image.take().unwrap_or_default();
        let incarnation = match self.mechanism {
            Mechanism::Plain => settings.plain_incarnations.get(user),
            _ => image.scram_incarnation(&key),
        };
        self.holder = Some(Holder {
            incarnation: incarnation.cloned(),
            credential: image.scram().get(&key).cloned(),
            user: key,
            token_id: server.token_id.clone(),
        });
        let way = if server.token_id.is_some() { "delegation token" } else { name };
        self.listener.note_login(
            way,
            self.peer,
            if is_again { "again" } else { "ok" },
            Ok(&format!("User:{user}")),
        );
        Some(session_ms.unwrap_or(0))
    }

    fn fail(&mut self, why: String) {
        self.security.failed_logins.inc();
        self.listener.note_login(self.mechanism.name(), self.peer, "failed", Err(&why));
        self.phase = Phase::Failed(why);
    }

    /// Returns true if the user or token is no longer valid. A controller that has no metadata yet sees no
    /// revocations.
    fn is_revoked(&self, host: &impl Host, image: Option<&MetadataImage>) -> bool {
        let Some(Holder { user, token_id, incarnation, credential }) = &self.holder else { return true };
        let is_same = |current: Option<&Incarnation>| {
            current.is_some_and(|current| incarnation.as_ref().is_none_or(|own| own.is(current)))
        };
        match (self.mechanism, token_id, image) {
            (Mechanism::Plain, ..) => {
                !is_same(self.listener.in_force.load().plain_incarnations.get(&*user.1))
            }
            (Mechanism::OAuthBearer, ..) | (.., None) => false,
            (_, Some(id), Some(image)) => {
                image.tokens().get(id).is_none_or(|token| token.has_expired(host.wall()))
            }
            (_, None, Some(image)) => {
                !is_same(image.scram_incarnation(user))
                    && (credential.is_none() || image.scram().get(user) != credential.as_ref())
            }
        }
    }
}
