//! Authenticates HTTP callers by connecting to a cluster with their credentials.
//!
//! # Invariants
//!
//! - A caller's credential is never combined with the configured SASL properties, and a password is never tried with a
//!   mechanism that would use the process's own ticket or keys instead.
//! - An IP address can try only one password at a time. After a wrong password it waits for the broker's
//!   failed-authentication delay, even if it disconnects.
//! - A credential that was already accepted from an address is not a guess, so it skips that queue. Callers
//!   that share a proxy therefore cannot delay each other's re-authentication.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use klamm_client::runtime::BoxFuture;
use klamm_client::wire::log_in_again;
use klamm_client::{Admin, Bootstrap, Error, Properties};
use klamm_security::sasl::Mechanism;
use klamm_util::sync::Poison as _;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::attempts::{Attempt, Attempts};
use crate::credential::{Credential, Signer};
use crate::slots::Slots;

/// How long a user's connections are kept.
const USER_TTL: Duration = Duration::from_secs(60);
/// How long a password counts as correct without asking the cluster, and how long a request waits for that check.
const PASSWORD_TTL: Duration = Duration::from_secs(1);
/// The limit on cached users. Each one holds one or a few connections.
const CACHED_USERS_MAX: usize = 256;
/// The timeout for calls to the cluster. It is short because an HTTP caller is waiting for the response.
const CALL_MS_MAX: u64 = 5_000;
/// The text of a 401 response. The CLI of every release uses it to recognize a Klamm port before sending a
/// credential, so it must not change.
pub(crate) const LOGIN_CHALLENGE: &str = "log in as a user of the cluster";
const OAUTHBEARER: &str = "OAUTHBEARER";

/// The authentication that a cluster requires of its clients.
#[derive(Clone, Debug, Default)]
pub struct AuthRequirements {
    /// The SASL mechanisms, in the order in which to try them. Empty if the cluster does not use SASL.
    pub mechanisms: Vec<String>,
    /// Whether the cluster requires a client certificate, a Kerberos ticket or an IAM identity. An HTTP caller cannot
    /// supply these, and would act with the configured one.
    pub configured_identity: bool,
    /// Whether passwords or tokens would cross the network to the cluster unencrypted.
    pub cleartext: bool,
    /// The token claim that holds the user name, if it is known. Defaults to `sub`.
    pub subject_claim: Option<String>,
}

/// Authenticates HTTP callers against one cluster. Clones share the same cache.
#[derive(Clone)]
pub struct Authenticator(Arc<Inner>);

struct Inner {
    requirements: AuthRequirements,
    bootstrap_for: Box<dyn Fn(IpAddr) -> Bootstrap + Send + Sync>,
    signer: Signer,
    users: Mutex<BTreeMap<String, Arc<AuthenticatedUser>>>,
    attempts: Mutex<Attempts>,
    /// Limit authentication to one attempt at a time per credential, per user name and address, and per
    /// address, in that order.
    queues: [Slots; 3],
}

/// A caller that the cluster has accepted.
pub struct AuthenticatedUser {
    /// The user name, or `ANONYMOUS` if the cluster does not require authentication.
    pub name: String,
    /// The key under which this caller takes [`Slots`]: the user's principal, or the IP address if the
    /// cluster does not require authentication.
    pub caller: String,
    /// An admin client that acts as this user. Other clients can be created from it.
    pub admin: Admin,
    /// When the cluster was last asked about the user's password, and whether it is still accepted.
    last_check: tokio::sync::Mutex<(Instant, bool)>,
}

impl AuthenticatedUser {
    /// Returns `false` once the cluster has rejected the password. Open connections would outlive its change.
    async fn is_still_accepted(&self) -> bool {
        let mut last_check = self.last_check.lock().await;
        let (checked_at, is_accepted) = *last_check;
        if is_accepted && checked_at.elapsed() >= PASSWORD_TTL {
            // A cluster that does not respond must not lock its operator out.
            let login = tokio::time::timeout(PASSWORD_TTL, log_in_again(&self.admin)).await;
            *last_check = (Instant::now(), !matches!(login, Ok(Err(Error::NotLetIn { .. }))));
        }
        last_check.1
    }
}

/// The reason why a caller could not be authenticated.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// The cluster requires authentication, and the request has no credential.
    #[error("{LOGIN_CHALLENGE}")]
    MissingCredential,
    /// The cluster rejected the credential.
    #[error("wrong user name or password")]
    InvalidCredential,
    /// The cluster did not respond, so the credential could not be checked.
    #[error("the cluster cannot be reached: {0}")]
    Unreachable(Error),
}

impl Authenticator {
    /// Creates an authenticator.
    ///
    /// `bootstrap_for` returns every connection setting except the credential, for a caller at the given IP
    /// address. It is called on the caller's runtime.
    pub fn new(
        requirements: AuthRequirements,
        bootstrap_for: impl Fn(IpAddr) -> Bootstrap + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Inner {
            requirements,
            bootstrap_for: Box::new(bootstrap_for),
            signer: Signer::default(),
            users: Mutex::default(),
            attempts: Mutex::default(),
            queues: [(); 3].map(|()| Slots::new(Semaphore::MAX_PERMITS, 1)),
        }))
    }

    /// Creates an authenticator that uses the addresses, TLS settings and SASL mechanism in a client's
    /// properties.
    ///
    /// # Errors
    /// Fails if a property is invalid.
    pub fn from_properties(properties: &Properties) -> Result<Self, Error> {
        let properties = Bootstrap::from(properties).common()?;
        let get = |key| properties.get(key).unwrap_or_default();
        let protocol = get("security.protocol");
        let mechanism = get("sasl.mechanism").to_uppercase();
        let is_local = get("bootstrap.servers").split(',').all(|address| is_loopback_host(address.trim()));
        let is_msk = mechanism == "AWS_MSK_IAM"
            || mechanism == OAUTHBEARER && get("sasl.login.callback.handler.class") == "msk-iam";
        let has_process_login =
            protocol.starts_with("SASL") && (is_msk || ["", "GSSAPI"].contains(&&*mechanism));
        if has_process_login {
            let requirements = AuthRequirements { configured_identity: true, ..AuthRequirements::default() };
            return Ok(Self::new(requirements, move |_| Bootstrap::from(&properties)));
        }

        let requirements = AuthRequirements {
            configured_identity: protocol.ends_with("SSL")
                && properties.iter().any(|(key, value)| {
                    !value.is_empty()
                        && ["ssl.keystore.location", "ssl.keystore.key", "ssl.key.location"].contains(&key)
                }),
            cleartext: protocol == "SASL_PLAINTEXT" && !mechanism.starts_with("SCRAM") && !is_local,
            mechanisms: Vec::from_iter(protocol.starts_with("SASL").then_some(mechanism)),
            subject_claim: properties.get("sasl.oauthbearer.sub.claim.name").map(str::to_owned),
        };
        let without_sasl = properties.iter().filter(|(key, _)| !key.starts_with("sasl."));
        let without_sasl =
            without_sasl.fold(Properties::new(), |kept, (key, value)| kept.set_verbatim(key, value));
        Ok(Self::new(requirements, move |_| Bootstrap::from(&without_sasl)))
    }

    /// Returns the authentication that the cluster requires.
    #[must_use]
    pub fn requirements(&self) -> &AuthRequirements {
        &self.0.requirements
    }

    /// Returns whether callers must supply a credential.
    #[must_use]
    pub fn requires_credential(&self) -> bool {
        !self.0.requirements.mechanisms.is_empty()
    }

    /// Returns whether the credential must be a token rather than a password.
    #[must_use]
    pub fn requires_token(&self) -> bool {
        self.accepts_token() && self.password_mechanisms().next().is_none()
    }

    /// Returns whether the cluster has OAUTHBEARER.
    #[must_use]
    pub fn accepts_token(&self) -> bool {
        self.0.requirements.mechanisms.iter().any(|name| name == OAUTHBEARER)
    }

    fn password_mechanisms(&self) -> impl Iterator<Item = &String> {
        let names = self.0.requirements.mechanisms.iter();
        names.filter(|name| Mechanism::from_name(name).is_some_and(Mechanism::uses_password))
    }

    /// Authenticates a caller, or returns the cached outcome of a recent attempt. The credential is ignored
    /// if the cluster does not require one.
    ///
    /// # Errors
    /// Returns an [`AuthError`] if the credential is missing or rejected, or if the cluster cannot be
    /// reached.
    pub async fn authenticate(
        &self,
        credential: Option<&Credential>,
        ip: IpAddr,
    ) -> Result<Arc<AuthenticatedUser>, AuthError> {
        let credential = if self.requires_credential() { credential } else { None };
        let address = ip.to_string();
        let key = match credential {
            None if self.requires_credential() => return Err(AuthError::MissingCredential),
            None => address.clone(),
            Some(credential) => self.cache_key(credential, &address),
        };
        match (self.cached_outcome(&key), credential) {
            (Some(Ok(user)), Some(Credential::Password(..))) if !user.is_still_accepted().await => {
                self.forget(&user);
            }
            (Some(outcome), _) => return outcome,
            (None, _) => {}
        }

        let claim = self.0.requirements.subject_claim.as_deref().unwrap_or("sub");
        let name = credential.map_or("ANONYMOUS".to_owned(), |credential| credential.user_name(claim));
        let caller = credential.map_or(address.clone(), |_| format!("User:{name}"));

        // Another request with this credential may finish while this one waits, so the cache is checked again.
        let [credential_queue, user_queue, address_queue] = &self.0.queues;
        let mut slots = vec![credential_queue.take(&key).await];
        if let Some(outcome) = self.cached_outcome(&key) {
            return outcome;
        }

        let was_accepted =
            self.0.attempts.lock().ignore_poison().last(&key, Instant::now()) == Some(Attempt::Accepted);
        // These queues slow down the guessing of passwords. A token with an unknown key would hold them for seconds.
        if !was_accepted && !matches!(credential, Some(Credential::Token(_))) {
            slots.push(user_queue.take(&self.0.signer.sign(&[&address, &name])).await);
            slots.push(address_queue.take(&address).await);
        }

        // A separate task keeps the slots and records the outcome even if the caller disconnects.
        let this = self.clone();
        let credential = credential.cloned();
        let task = tokio::spawn(async move {
            let _slots = slots;
            let outcome = this.connect_as(credential, ip).await;
            let record =
                |attempt| this.0.attempts.lock().ignore_poison().record(key.clone(), attempt, Instant::now());
            match outcome {
                Ok(_) => record(Attempt::Accepted),
                Err(AuthError::InvalidCredential) => record(Attempt::Rejected),
                Err(_) => {}
            }
            let last_check = (Instant::now(), true).into();
            Ok(this
                .cache_user(key, Arc::new(AuthenticatedUser { name, caller, admin: outcome?, last_check })))
        });
        task.await.unwrap_or(Err(AuthError::Unreachable(Error::Closed)))
    }

    /// Asks the cluster even if it has accepted the credential recently. Use this for a login that opens a session.
    ///
    /// # Errors
    /// See [`Authenticator::authenticate`].
    pub async fn authenticate_anew(
        &self,
        credential: &Credential,
        ip: IpAddr,
    ) -> Result<Arc<AuthenticatedUser>, AuthError> {
        let key = self.cache_key(credential, &ip.to_string());
        self.0.users.lock().ignore_poison().remove(&key);
        self.authenticate(Some(credential), ip).await
    }

    /// Removes a user from the cache, because the cluster has rejected their credential since.
    pub fn forget(&self, user: &Arc<AuthenticatedUser>) {
        self.0.users.lock().ignore_poison().retain(|_, cached| !Arc::ptr_eq(cached, user));
    }

    /// Removes all logins with this user name from the cache, because the user's password has changed.
    pub fn forget_name(&self, name: &str) {
        self.0.users.lock().ignore_poison().retain(|_, cached| cached.name != name);
    }

    fn cache_key(&self, credential: &Credential, address: &str) -> String {
        match credential {
            Credential::Password(user, password) => self.0.signer.sign(&[address, user, password]),
            Credential::Token(token) => self.0.signer.sign(&[address, token]),
        }
    }

    fn cached_outcome(&self, key: &str) -> Option<Result<Arc<AuthenticatedUser>, AuthError>> {
        if let Some(user) = self.0.users.lock().ignore_poison().get(key) {
            return Some(Ok(user.clone()));
        }
        let was_rejected =
            self.0.attempts.lock().ignore_poison().last(key, Instant::now()) == Some(Attempt::Rejected);
        was_rejected.then_some(Err(AuthError::InvalidCredential))
    }

    fn connect_as(
        &self,
        credential: Option<Credential>,
        ip: IpAddr,
    ) -> BoxFuture<'_, Result<Admin, AuthError>> {
        Box::pin(async move {
            let timeout_keys =
                ["default.api.timeout.ms", "request.timeout.ms", "socket.connection.setup.timeout.ms"];
            let bootstrap = timeout_keys
                .into_iter()
                .fold((self.0.bootstrap_for)(ip), |bootstrap, key| bootstrap.set(key, CALL_MS_MAX))
                .set("client.id", "klamm-http");

            // These characters separate the fields of a SASL message.
            let is_valid_field = |text: &str| !text.is_empty() && !text.contains(['\0', '\x01']);
            let candidates = match credential {
                None => return Admin::connect(bootstrap).await.map_err(AuthError::Unreachable),
                Some(Credential::Token(token)) if is_valid_field(&token) => {
                    vec![bootstrap.tokens(move || std::future::ready(Ok(token.clone())))]
                }
                Some(Credential::Password(user, password))
                    if is_valid_field(&user) && is_valid_field(&password) =>
                {
                    let bootstrap = bootstrap.and(
                        &Properties::new()
                            .set_verbatim("sasl.username", user)
                            .set_verbatim("sasl.password", password),
                    );
                    self.password_mechanisms()
                        .map(|mechanism| bootstrap.clone().set("sasl.mechanism", mechanism))
                        .collect()
                }
                Some(_) => Vec::new(),
            };

            for bootstrap in candidates {
                match Admin::connect(bootstrap).await {
                    Err(Error::NotLetIn { .. }) => {}
                    connected => return connected.map_err(AuthError::Unreachable),
                }
            }
            tracing::info!(target: "klamm::audit", host = %ip, "a login over HTTP was refused");
            Err(AuthError::InvalidCredential)
        })
    }

    fn cache_user(self, key: String, user: Arc<AuthenticatedUser>) -> Arc<AuthenticatedUser> {
        let mut users = self.0.users.lock().ignore_poison();
        if users.len() == CACHED_USERS_MAX {
            users.pop_first();
        }
        users.insert(key.clone(), user.clone());
        drop(users);
        tokio::spawn(async move {
            tokio::time::sleep(USER_TTL).await;
            self.0.users.lock().ignore_poison().remove(&key);
        });
        user
    }
}

/// Returns the host name or IP address in `HOST` or `HOST:PORT`.
pub(crate) fn without_port(host: &str) -> &str {
    host.rsplit_once(':')
        .filter(|_| !host.ends_with(']'))
        .map_or(host, |(name, _)| name)
        .trim_matches(['[', ']'])
}

pub(crate) fn is_loopback_host(host: &str) -> bool {
    let name = without_port(host);
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
