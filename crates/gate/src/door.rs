//! Logs in to one cluster as whoever asks.
//!
//! **Invariants:** no part of a configured SASL login is left in a visitor's; an address tries one password at a time, and
//! waits out the broker's pause for a wrong one even if it hangs up. A credential that was accepted from that address
//! before is no guess and does not queue, so callers behind one proxy cannot hold up each other's renewals.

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

/// Then the login is made anew: an old password counts for so long at most.
const REMEMBERED: Duration = Duration::from_secs(60);
/// Each has a connection or a few.
const VISITORS_MAX: usize = 256;
/// Somebody waits for the answer.
const CALL_MS_MAX: u64 = 5_000;
/// Commands of every release recognize a Klamm port by this text before they send a credential, so it must not change.
pub(crate) const LOGIN_CHALLENGE: &str = "log in as a user of the cluster";
const OAUTHBEARER: &str = "OAUTHBEARER";

/// What a cluster wants of its clients.
#[derive(Clone, Debug, Default)]
pub struct Wants {
    /// Of SASL, in the order in which they are tried; none where nobody logs in.
    pub mechanisms: Vec<String>,
    /// A client certificate, which no caller can bring along.
    pub certificate: bool,
    /// Passwords or tokens as they are, over a network.
    pub cleartext: bool,
    /// The claim of a token that names its user, if that is known; else `sub` is taken.
    pub subject_claim: Option<String>,
}

/// The way into one cluster. Clones share what they remember.
#[derive(Clone)]
pub struct Door(Arc<Inner>);

struct Inner {
    wants: Wants,
    way: Box<dyn Fn(IpAddr) -> Bootstrap + Send + Sync>,
    seal: Seal,
    visitors: Mutex<BTreeMap<String, Arc<Visitor>>>,
    attempts: Mutex<Attempts>,
    /// One login at a time for each credential, for each user name from an address, and for each address.
    turns: [Slots; 3],
}

/// Somebody whom the cluster has let in.
pub struct Visitor {
    /// The user; `ANONYMOUS` without a login.
    pub name: String,
    /// The name under which they share [`Slots`]: the user, or the address where nobody logs in.
    pub caller: String,
    /// Acts as them. Other clients can be made from it.
    pub admin: Admin,
}

/// Why somebody is not let in.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// A login is needed, and none was brought.
    #[error("{LOGIN_CHALLENGE}")]
    Missing,
    /// The cluster has refused it.
    #[error("the user or the password is wrong")]
    Wrong,
    /// The cluster has not said.
    #[error("the cluster cannot be reached: {0}")]
    Unreachable(Error),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Door {
    /// `way` gives all but the login, for a caller at that address; it is called on the caller's runtime.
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

    /// To the cluster of a client's properties, with their addresses, TLS and mechanism.
    ///
    /// # Errors
    /// A property is wrong.
    pub fn to(properties: &Properties) -> Result<Self, Error> {
        let properties = Bootstrap::from(properties).common()?;
        let get = |key| properties.get(key).unwrap_or_default();
        let (protocol, mechanism) = (get("security.protocol"), get("sasl.mechanism").to_uppercase());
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

    /// What its cluster wants.
    #[must_use]
    pub fn wants(&self) -> &Wants {
        &self.0.wants
    }

    /// Whether nobody comes in without a credential.
    #[must_use]
    pub fn needs_login(&self) -> bool {
        !self.0.wants.mechanisms.is_empty()
    }

    /// Whether that is a token rather than a password.
    #[must_use]
    pub fn needs_token(&self) -> bool {
        self.0.wants.mechanisms == [OAUTHBEARER]
    }

    /// Logs in, or remembers that it has. Where nobody logs in, a credential is passed over.
    ///
    /// # Errors
    /// [`Refusal`].
    pub async fn enter(&self, credential: Option<&Credential>, ip: IpAddr) -> Result<Arc<Visitor>, Refusal> {
        let (credential, address) = (credential.filter(|_| self.needs_login()), ip.to_string());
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
        let (this, credential) = (self.clone(), credential.cloned());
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
            // These separate the fields of a login.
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

/// The name or address in `HOST` or `HOST:PORT`.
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
