//! A connection's SASL session: the authentication exchange, the session lifetime, and re-authentication on
//! the same connection (KIP-368).
//!
//! **Invariants:** the mechanism and the principal never change. No other request is served while
//! authentication is in progress, or after the session has expired.

use std::future::ready;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use klamm_cluster::image::{Incarnation, MetadataImage, ScramCredential};
use klamm_host::Host;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use klamm_protocol::time::MonoMs;
use klamm_security::acl::ClientIdentity;
use klamm_security::kerberos::KerberosError;
use klamm_security::sasl::{KnownUsers, Mechanism, SaslServer, SaslStep, TokenSettings};
use klamm_util::sync::Poison as _;

use super::issuer::TokenIssuer;
use super::kerberos::{TICKET_BYTES_MAX, TicketExchange};
use super::listener::ListenerSecurity;
use super::node::{NodeSecurity, SecuredListener};
use crate::request::{CloseReason, Frame, HandlerOutcome};

/// The minimum interval between two re-authentications, as in Kafka.
const REAUTH_INTERVAL_MS_MIN: u64 = 1_000;
/// Caps the grace period, so that a client that is constantly throttled does not stay authenticated forever.
const GRACE_MS_MAX: u64 = 60_000;
/// One year.
const SESSION_MS_MAX: u64 = 365 * 86_400_000;

pub(crate) struct SaslSession {
    security: Arc<NodeSecurity>,
    listener: Arc<SecuredListener>,
    peer: IpAddr,
    mechanism: Mechanism,
    /// Set once the first authentication has succeeded.
    authenticated: Option<AuthenticatedPrincipal>,
    phase: Phase,
    /// The image in which the current authentication looked up its user.
    auth_image: Option<Arc<MetadataImage>>,
    may_reauthenticate_at: MonoMs,
    /// How much longer the session lasts than the lifetime reported to the client.
    grace_ms: u64,
}

struct AuthenticatedPrincipal {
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
    Authenticating(Box<SaslServer>),
    AwaitingTicket,
    /// The pending response to a Kerberos ticket stores the outcome here, because it cannot borrow the session.
    TicketReceived(Arc<Mutex<Option<Result<TicketExchange, String>>>>),
    ValidUntil(Option<MonoMs>),
    Failed(String),
}

impl Phase {
    fn start(mechanism: Mechanism) -> Self {
        match mechanism {
            Mechanism::Gssapi => Self::AwaitingTicket,
            _ => Self::Authenticating(Box::new(SaslServer::new(mechanism))),
        }
    }
}

/// Resolves to the response to a token, or to `None` if the token is rejected.
type Verdict = BoxFuture<'static, Result<Option<SaslAuthenticateResponse>, CloseReason>>;

impl SaslSession {
    pub(super) fn begin(
        security: Arc<NodeSecurity>,
        listener: Arc<SecuredListener>,
        peer: IpAddr,
        mechanism: Mechanism,
    ) -> Self {
        let phase = Phase::start(mechanism);
        Self {
            security,
            listener,
            peer,
            mechanism,
            authenticated: None,
            phase,
            auth_image: None,
            may_reauthenticate_at: MonoMs(0),
            grace_ms: 0,
        }
    }

    /// Returns the authenticated identity, or `None` if authentication has not completed.
    pub(super) fn identity(&self) -> Result<Option<ClientIdentity>, CloseReason> {
        if let Some(reason) = self.failure() {
            return Err(reason);
        }
        Ok(self.authenticated.as_ref().map(|principal| {
            let mut identity = ClientIdentity::new(format!("User:{}", principal.user.1), self.peer);
            identity.is_token_authenticated = principal.token_id.is_some();
            identity
        }))
    }

    pub(crate) fn failure(&self) -> Option<CloseReason> {
        let reason = match &self.phase {
            Phase::Failed(reason) => reason.clone(),
            Phase::TicketReceived(outcome) => outcome.lock().unpoisoned().as_ref()?.as_ref().err()?.clone(),
            _ => return None,
        };
        Some(CloseReason::Rejected(reason))
    }

    /// Extends the grace period, because throttling may delay requests that were sent before the session
    /// expired.
    pub(crate) fn record_throttle(&mut self, ms: u32) {
        self.grace_ms = (self.grace_ms + u64::from(ms)).min(GRACE_MS_MAX);
    }

    /// Checks that a request of `api` may be served.
    ///
    /// The connection is closed if its user or token has been deleted, even if the name has since been
    /// recreated. Kafka keeps serving such a connection. A password change alone does not close any
    /// connection.
    pub(crate) fn check(
        &self,
        host: &Host,
        api: ApiKey,
        image: Option<&MetadataImage>,
    ) -> Result<(), CloseReason> {
        let reason = match &self.phase {
            Phase::Failed(reason) => reason,
            _ if self.is_reauthentication(host, api) => return Ok(()),
            Phase::Authenticating(_) | Phase::AwaitingTicket | Phase::TicketReceived(_) => {
                "the client sent another request during authentication"
            }
            Phase::ValidUntil(Some(end)) if host.mono() >= end.plus_ms(self.grace_ms) => {
                "the SASL session expired without re-authentication"
            }
            Phase::ValidUntil(_) if self.is_revoked(host, image) => {
                "the user was deleted or the delegation token expired"
            }
            Phase::ValidUntil(_) => return Ok(()),
        };
        Err(CloseReason::Rejected(reason.to_owned()))
    }

    /// Returns whether a request of `api` must be passed to [`SaslSession::reauthenticate`].
    pub(crate) fn is_reauthentication(&self, host: &Host, api: ApiKey) -> bool {
        match (&self.phase, api) {
            (Phase::ValidUntil(Some(_)), ApiKey::SaslHandshake) => host.mono() >= self.may_reauthenticate_at,
            (
                Phase::Authenticating(_) | Phase::AwaitingTicket | Phase::TicketReceived(_),
                ApiKey::SaslAuthenticate,
            ) => true,
            _ => false,
        }
    }

    pub(crate) fn reauthenticate(
        &mut self,
        host: &Host,
        mut frame: Frame,
        image: Option<Arc<MetadataImage>>,
    ) -> Result<HandlerOutcome, CloseReason> {
        let meta = frame.meta();
        if frame.api == ApiKey::SaslAuthenticate {
            let response = self.step(host, &frame.decode::<SaslAuthenticateRequest>()?.auth_bytes, image);
            return Ok(HandlerOutcome::Pending(Box::pin(async move {
                response.await.map_or_else(HandlerOutcome::Close, |response| meta.reply(&response))
            })));
        }
        let is_same = *frame.decode::<SaslHandshakeRequest>()?.mechanism == *self.mechanism.name();
        let error = if is_same && self.listener.current.load().mechanisms.contains(&self.mechanism) {
            self.phase = Phase::start(self.mechanism);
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
    pub(super) fn step(
        &mut self,
        host: &Host,
        token: &[u8],
        image: Option<Arc<MetadataImage>>,
    ) -> BoxFuture<'static, Result<SaslAuthenticateResponse, CloseReason>> {
        let verdict = match &self.phase {
            Phase::AwaitingTicket => self.verify_ticket(host.clone(), token),
            Phase::TicketReceived(outcome) => {
                let exchange = outcome.lock().unpoisoned().take().and_then(Result::ok);
                Box::pin(ready(Ok(self.continue_exchange(host, exchange, token))))
            }
            // Clients retry after a closed connection, but may give up after a rejection.
            _ if self.token_issuer().is_some_and(|issuer| issuer.awaits_key(host, token)) => {
                let reason = "the token has a new key, and the issuer's keys have not been fetched again yet"
                    .to_owned();
                self.fail(reason.clone());
                Box::pin(ready(Err(CloseReason::Rejected(reason))))
            }
            _ => Box::pin(ready(Ok(self.try_step(host, token, image)))),
        };

        let host = host.clone();
        let failure_at = host.mono().plus_ms(self.security.failure_delay_ms);
        let mechanism = self.mechanism;
        Box::pin(async move {
            if let Some(response) = verdict.await? {
                return Ok(response);
            }
            host.sleep_until(failure_at).await;
            Ok(SaslAuthenticateResponse {
                error_code: ErrorCode::SaslAuthenticationFailed.code(),
                error_message: Some(mechanism.failure_message().into()),
                ..Default::default()
            })
        })
    }

    /// Returns the listener's token issuer, if the mechanism is OAUTHBEARER.
    pub(super) fn token_issuer(&self) -> Option<&TokenIssuer> {
        self.listener.issuer.as_deref().filter(|_| self.mechanism == Mechanism::OAuthBearer)
    }

    fn verify_ticket(&mut self, host: Host, token: &[u8]) -> Verdict {
        let service = match self.listener.current.load().kerberos.clone() {
            _ if token.len() > TICKET_BYTES_MAX => Err("the Kerberos ticket is larger than 64 KiB"),
            service => service.ok_or("GSSAPI has been disabled"),
        };
        let Ok(service) = service.map_err(|reason| self.fail(reason.to_owned())) else {
            return Box::pin(ready(Ok(None)));
        };

        let outcome = Arc::new(Mutex::new(None));
        self.phase = Phase::TicketReceived(outcome.clone());
        let report_failure = self.failure_reporter();
        let token = token.to_vec();
        Box::pin(async move {
            match service.accept(&host, token).await {
                Ok((exchange, challenge)) => {
                    *outcome.lock().unpoisoned() = Some(Ok(exchange));
                    Ok(Some(SaslAuthenticateResponse { auth_bytes: challenge.into(), ..Default::default() }))
                }
                Err(error) => {
                    let reason = error.to_string();
                    report_failure(&reason);
                    *outcome.lock().unpoisoned() = Some(Err(reason.clone()));
                    // Clients retry after a closed connection, but may give up after a rejection.
                    if error.is_transient() { Err(CloseReason::Rejected(reason)) } else { Ok(None) }
                }
            }
        })
    }

    fn continue_exchange(
        &mut self,
        host: &Host,
        exchange: Option<TicketExchange>,
        token: &[u8],
    ) -> Option<SaslAuthenticateResponse> {
        let Some(mut exchange) = exchange.filter(|_| token.len() <= TICKET_BYTES_MAX) else {
            self.fail(KerberosError::UnexpectedMessage.to_string());
            return None;
        };

        let mut response = SaslAuthenticateResponse::default();
        match exchange.server.step(token).map_err(|error| self.fail(error.to_string())).ok()? {
            Some(challenge) => {
                self.phase = Phase::TicketReceived(Arc::new(Mutex::new(Some(Ok(exchange)))));
                response.auth_bytes = challenge.into();
            }
            None => {
                let settings = self.listener.current.load_full();
                response.session_lifetime_ms =
                    self.grant(host, &exchange.user, None, &settings)?.cast_signed();
            }
        }
        Some(response)
    }

    fn try_step(
        &mut self,
        host: &Host,
        token: &[u8],
        image: Option<Arc<MetadataImage>>,
    ) -> Option<SaslAuthenticateResponse> {
        let Phase::Authenticating(mut server) =
            std::mem::replace(&mut self.phase, Phase::Failed(String::new()))
        else {
            return None;
        };

        let settings = self.listener.current.load_full();
        let issuer = self.listener.issuer.clone();
        let own_credentials = settings
            .credentials
            .as_ref()
            .filter(|credentials| image.is_none() && credentials.mechanism == self.mechanism);
        let extra = own_credentials
            .map(|credentials| credentials.user.as_str())
            .zip(settings.own_credential.as_ref());
        self.auth_image = self.auth_image.take().or_else(|| image.clone());
        let users = KnownUsers { plain: &settings.plain_users, image: &image.unwrap_or_default(), extra };
        let signed = issuer.as_ref().map(|issuer| (issuer.keys.load_full(), issuer.expected.clone()));
        server.tokens =
            TokenSettings { signed, delegated: self.security.token_key.clone(), now: host.wall() };

        let step = if token.len() > settings.frame_bytes_max {
            SaslStep::Failed
        } else {
            server.step(token, users, host.random())
        };
        let (token, session_ms) = match (step, server.rejection) {
            (SaslStep::Done(user, token), _) => (token, self.grant(host, &user, Some(&server), &settings)?),
            (SaslStep::Continue(token), rejection) => {
                // Report the failure in this round, because some clients disconnect before the next.
                if let Some(reason) = rejection {
                    self.fail(reason.to_string());
                }
                self.phase = Phase::Authenticating(server);
                (token, 0)
            }
            (SaslStep::Failed, Some(reason)) => {
                self.phase = Phase::Failed(reason.to_string());
                return None;
            }
            (SaslStep::Failed, None) => {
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
        host: &Host,
        user: &str,
        server: Option<&SaslServer>,
        settings: &ListenerSecurity,
    ) -> Option<u64> {
        let token_id = server.and_then(|server| server.token_id.as_ref());
        if self.authenticated.as_ref().is_some_and(|previous| {
            *previous.user.1 != *user || previous.token_id.is_some() != token_id.is_some()
        }) {
            self.fail("the client re-authenticated as a different principal".to_owned());
            return None;
        }

        let name = self.mechanism.name();
        let is_reauthentication = self.authenticated.is_some();
        let token_lifetime_ms = server.and_then(|server| {
            Some(server.token_expiry?.0.saturating_sub(server.tokens.now.0).max(1).cast_unsigned())
        });
        let session_ms = self
            .listener
            .current
            .load()
            .session_ms_max
            .get(name)
            .copied()
            .into_iter()
            .chain(token_lifetime_ms)
            .min();
        // Clients count in nanoseconds, which the lifetime of a token that never expires would overflow.
        let session_ms = session_ms.map(|ms| ms.min(SESSION_MS_MAX));

        self.grace_ms = 0;
        self.phase = Phase::ValidUntil(session_ms.map(|ms| host.mono().plus_ms(ms)));
        if is_reauthentication {
            // A token that is about to expire gives a short session, and its client must be able to
            // re-authenticate within it.
            self.may_reauthenticate_at =
                host.mono().plus_ms(REAUTH_INTERVAL_MS_MIN.min(session_ms.unwrap_or(0) / 2));
        }

        let hash = if let Mechanism::Scram(hash) = self.mechanism { hash as i8 } else { 0 };
        let key = (hash, user.into());
        let image = self.auth_image.take().unwrap_or_default();
        let incarnation = match self.mechanism {
            Mechanism::Plain => settings.plain_incarnations.get(user),
            _ => image.scram_incarnation(&key),
        };
        self.authenticated = Some(AuthenticatedPrincipal {
            incarnation: incarnation.cloned(),
            credential: image.scram().get(&key).cloned(),
            user: key,
            token_id: token_id.cloned(),
        });

        let method = if token_id.is_some() { "delegation token" } else { name };
        self.listener.record_authentication(
            method,
            self.peer,
            if is_reauthentication { "again" } else { "ok" },
            Ok(&format!("User:{user}")),
        );
        Some(session_ms.unwrap_or(0))
    }

    fn fail(&mut self, reason: String) {
        self.failure_reporter()(&reason);
        self.phase = Phase::Failed(reason);
    }

    fn failure_reporter(&self) -> impl Fn(&str) + use<> {
        let Self { mechanism, peer, .. } = *self;
        let failed_logins = self.security.failed_logins.clone();
        let listener = self.listener.clone();
        move |reason| {
            failed_logins.inc();
            listener.record_authentication(mechanism.name(), peer, "failed", Err(reason));
        }
    }

    /// Returns true if the user or token is no longer valid. A controller that has no metadata yet sees no
    /// revocations.
    fn is_revoked(&self, host: &Host, image: Option<&MetadataImage>) -> bool {
        let Some(AuthenticatedPrincipal { user, token_id, incarnation, credential }) = &self.authenticated
        else {
            return true;
        };
        let is_same = |current: Option<&Incarnation>| {
            current
                .is_some_and(|current| incarnation.as_ref().is_none_or(|original| original.is_same(current)))
        };
        match (self.mechanism, token_id, image) {
            (Mechanism::Plain, ..) => !is_same(self.listener.current.load().plain_incarnations.get(&*user.1)),
            (Mechanism::OAuthBearer | Mechanism::Gssapi, ..) | (.., None) => false,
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
