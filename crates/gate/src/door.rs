//! Authenticates HTTP callers by connecting to a cluster with their credentials.
//!
//! # Invariants
//!
//! - A caller's connection never inherits any of the configured SASL properties.
//! - An IP address can try only one password at a time. After a wrong password it waits for the broker's
//!   failed-authentication delay, even if it disconnects.
//! - A credential that was already accepted from an address is not a guess, so it skips that queue. Callers
//!   that share a proxy therefore cannot delay each other's re-authentication.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use klamm_client::wire::BoxFuture;
use klamm_client::{Admin, Bootstrap, Error, Properties};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::attempts::{Attempt, Attempts};
use crate::credential::{Credential, Seal};
use crate::slots::Slots;

/// How long a successful authentication is cached. This is the longest that an old password keeps working.
const REMEMBERED: Duration = Duration::from_secs(60);
/// The limit on cached users. Each one holds one or a few connections.
const VISITORS_MAX: usize = 256;
/// The timeout for calls to the cluster. It is short because an HTTP caller is waiting for the response.
const CALL_MS_MAX: u64 = 5_000;
/// The text of a 401 response. The CLI of every release uses it to recognize a Klamm port before sending a
/// credential, so it must not change.
pub(crate) const LOGIN_CHALLENGE: &str = "log in as a user of the cluster";
const OAUTHBEARER: &str = "OAUTHBEARER";

/// The authentication that a cluster requires of its clients.
#[derive(Clone, Debug, Default)]
pub struct Wants {
    /// The SASL mechanisms, in the order in which to try them. Empty if the cluster does not use SASL.
    pub mechanisms: Vec<String>,
    /// Whether the cluster requires a client certificate, which an HTTP caller cannot supply.
    pub certificate: bool,
    /// Whether passwords or tokens would cross the network to the cluster unencrypted.
    pub cleartext: bool,
    /// The token claim that holds the user name, if it is known. Defaults to `sub`.
    pub subject_claim: Option<String>,
}

/// Authenticates HTTP callers against one cluster. Clones share the same cache.
#[derive(Clone)]
pub struct Door(Arc<Inner>);

struct Inner {
    wants: Wants,
    way: Box<dyn Fn(IpAddr) -> Bootstrap + Send + Sync>,
    seal: Seal,
    visitors: Mutex<BTreeMap<String, Arc<Visitor>>>,
    attempts: Mutex<Attempts>,
    /// Limit authentication to one attempt at a time per credential, per user name and address, and per
    /// address, in that order.
    turns: [Slots; 3],
}

/// A caller that the cluster has accepted.
pub struct Visitor {
    /// The user name, or `ANONYMOUS` if the cluster does not require authentication.
    pub name: String,
    /// The key under which this caller takes [`Slots`]: the user's principal, or the IP address if the
    /// cluster does not require authentication.
    pub caller: String,
    /// An admin client that acts as this user. Other clients can be created from it.
    pub admin: Admin,
}

/// The reason why a caller could not be authenticated.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The cluster requires authentication, and the request has no credential.
    #[error("{LOGIN_CHALLENGE}")]
    Missing,
    /// The cluster rejected the credential.
    #[error("wrong user name or password")]
    Wrong,
    /// The cluster did not respond, so the credential could not be checked.
    #[error("the cluster cannot be reached: {0}")]
    Unreachable(Error),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Door {
    /// Creates an authenticator.
    ///
    /// `bootstrap_for` returns every connection setting except the credential, for a caller at the given IP
    /// address. It is called on the caller's runtime.
    pub fn new(wants: Wants, way: impl Fn(IpAddr) -> Bootstrap + Send + Sync + 'static) -> Self {
        Self(Arc::new(Inner {
            wants,
            way: Box::new(way),
            seal: Seal::default(),
            visitors: Mutex::default(),
            attempts: Mutex::default(),
            turns: [(); 3].map(|()| Slots::new(Semaphore::MAX_PERMITS, 1)),
        }))
    }

    /// Creates an authenticator that uses the addresses, TLS settings and SASL mechanism in a client's
    /// properties.
    ///
    /// # Errors
    /// Fails if a property is invalid.
    pub fn to(properties: &Properties) -> Result<Self, Error> {
        let properties = Bootstrap::from(properties).common()?;
        let get = |key| properties.get(key).unwrap_or_default();
        let protocol = get("security.protocol");
        let mechanism = get("sasl.mechanism").to_uppercase();
        let is_local = get("bootstrap.servers").split(',').all(|address| names_loopback(address.trim()));
        let wants = Wants {
            certificate: protocol.ends_with("SSL")
                && properties.iter().any(|(key, value)| {
                    !value.is_empty()
                        && ["ssl.keystore.location", "ssl.keystore.key", "ssl.key.location"].contains(&key)
                }),
            cleartext: protocol == "SASL_PLAINTEXT" && !mechanism.starts_with("SCRAM") && !is_local,
            mechanisms: Vec::from_iter(protocol.starts_with("SASL").then_some(mechanism)),
            subject_claim: None,
        };
        let others = properties.iter().filter(|(key, _)| !key.starts_with("sasl."));
        let others = others.fold(Properties::new(), |all, (key, value)| all.set_verbatim(key, value));
        Ok(Self::new(wants, move |_| Bootstrap::from(&others)))
    }

    /// Returns the authentication that the cluster requires.
    #[must_use]
    pub fn wants(&self) -> &Wants {
        &self.0.wants
    }

    /// Returns whether callers must supply a credential.
    #[must_use]
    pub fn needs_login(&self) -> bool {
        !self.0.wants.mechanisms.is_empty()
    }

    /// Returns whether the credential must be a token rather than a password.
    #[must_use]
    pub fn needs_token(&self) -> bool {
        self.0.wants.mechanisms == [OAUTHBEARER]
    }

    /// Authenticates a caller, or returns the cached outcome of a recent attempt. The credential is ignored
    /// if the cluster does not require one.
    ///
    /// # Errors
    /// Returns an [`AuthError`] if the credential is missing or rejected, or if the cluster cannot be
    /// reached.
    pub async fn enter(&self, credential: Option<&Credential>, ip: IpAddr) -> Result<Arc<Visitor>, Refusal> {
        let credential = credential.filter(|_| self.needs_login());
        let address = ip.to_string();
        let key = match credential {
            None if self.needs_login() => return Err(Refusal::Missing),
            None => address.clone(),
            Some(Credential::Password(user, password)) => self.0.seal.of(&[&address, user, password]),
            Some(Credential::Token(token)) => self.0.seal.of(&[&address, token]),
        };
        if let Some(outcome) = self.remembered(&key) {
            return outcome;
        }
        let claim = self.0.wants.subject_claim.as_deref().unwrap_or("sub");
        let name = credential.map_or("ANONYMOUS".to_owned(), |it| it.name(claim));
        let caller = credential.map_or(address.clone(), |_| format!("User:{name}"));
        let [of_credential, of_user, of_address] = &self.0.turns;
        let mut turns = vec![of_credential.take(&key).await];
        if let Some(outcome) = self.remembered(&key) {
            return outcome;
        }
        let was_accepted = lock(&self.0.attempts).last(&key, Instant::now()) == Some(Attempt::Accepted);
        if !was_accepted {
            turns.push(of_user.take(&self.0.seal.of(&[&address, &name])).await);
            turns.push(of_address.take(&address).await);
        }
        let this = self.clone();
        let credential = credential.cloned();
        let entering = tokio::spawn(async move {
            let _turns = turns;
            let outcome = this.log_in(credential, ip).await;
            match outcome {
                Ok(_) => lock(&this.0.attempts).note(key.clone(), Attempt::Accepted, Instant::now()),
                Err(Refusal::Wrong) => {
                    lock(&this.0.attempts).note(key.clone(), Attempt::Refused, Instant::now())
                }
                Err(_) => {}
            }
            Ok(this.remember(key, Arc::new(Visitor { name, caller, admin: outcome? })))
        });
        entering.await.unwrap_or(Err(Refusal::Unreachable(Error::Closed)))
    }

    fn remembered(&self, key: &str) -> Option<Result<Arc<Visitor>, Refusal>> {
        if let Some(visitor) = lock(&self.0.visitors).get(key) {
            return Some(Ok(visitor.clone()));
        }
        let was_refused = lock(&self.0.attempts).last(key, Instant::now()) == Some(Attempt::Refused);
        was_refused.then_some(Err(Refusal::Wrong))
    }

    fn log_in(&self, credential: Option<Credential>, ip: IpAddr) -> BoxFuture<'_, Result<Admin, Refusal>> {
        Box::pin(async move {
            let limits =
                ["default.api.timeout.ms", "request.timeout.ms", "socket.connection.setup.timeout.ms"];
            let to = limits
                .into_iter()
                .fold((self.0.way)(ip), |to, key| to.set(key, CALL_MS_MAX))
                .set("client.id", "klamm-http");
            // These characters separate the fields of a SASL message.
            let is_word = |text: &str| !text.is_empty() && !text.contains(['\0', '\x01']);
            let mechanisms = self.0.wants.mechanisms.iter();
            let tries = match credential {
                None => return Admin::connect(to).await.map_err(Refusal::Unreachable),
                Some(Credential::Token(token)) if is_word(&token) => {
                    vec![to.tokens(move || std::future::ready(Ok(token.clone())))]
                }
                Some(Credential::Password(user, password)) if is_word(&user) && is_word(&password) => {
                    let to = to.and(
                        &Properties::new()
                            .set_verbatim("sasl.username", user)
                            .set_verbatim("sasl.password", password),
                    );
                    mechanisms
                        .filter(|it| *it != OAUTHBEARER)
                        .map(|it| to.clone().set("sasl.mechanism", it))
                        .collect()
                }
                Some(_) => Vec::new(),
            };
            for to in tries {
                match Admin::connect(to).await {
                    Err(Error::NotLetIn { .. }) => {}
                    connected => return connected.map_err(Refusal::Unreachable),
                }
            }
            tracing::info!(target: "klamm::audit", host = %ip, "a login over HTTP was refused");
            Err(Refusal::Wrong)
        })
    }

    fn remember(self, key: String, visitor: Arc<Visitor>) -> Arc<Visitor> {
        let mut visitors = lock(&self.0.visitors);
        if visitors.len() == VISITORS_MAX {
            visitors.pop_first();
        }
        visitors.insert(key.clone(), visitor.clone());
        drop(visitors);
        tokio::spawn(async move {
            tokio::time::sleep(REMEMBERED).await;
            lock(&self.0.visitors).remove(&key);
        });
        visitor
    }
}

/// Returns the host name or IP address in `HOST` or `HOST:PORT`.
pub(crate) fn without_port(host: &str) -> &str {
    host.rsplit_once(':')
        .filter(|_| !host.ends_with(']'))
        .map_or(host, |(name, _)| name)
        .trim_matches(['[', ']'])
}

pub(crate) fn names_loopback(host: &str) -> bool {
    let name = without_port(host);
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
