//! Login sessions, cookies and form tokens.
//!
//! Only a login or a submitted form uses memory on the server. Before logging in, a browser has a cookie with a random value, to
//! which its form tokens are bound by an HMAC.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::http::{HeaderMap, header};
use klamm_http::{Credential, Signer};
use klamm_util::sync::Poison as _;
use tokio::time::Instant;

use super::submissions::Submissions;
use crate::oidc::{Grant, ProviderDown};
use crate::site::Site;

const IDLE_MAX: Duration = Duration::from_mins(30);
const AGE_MAX: Duration = Duration::from_hours(12);
const SESSIONS_MAX: usize = 1_000;

pub(crate) struct Sessions {
    signer: Signer,
    started_at: Instant,
    /// The sessions, keyed by an HMAC of the cluster name and the session ID.
    entries: Mutex<BTreeMap<String, Session>>,
    pub(super) submissions: Submissions,
}

/// How the user of a session has logged in.
#[derive(Clone)]
pub(super) enum Login {
    Entered(Credential),
    SignedOn(Arc<Grant>),
}

impl Login {
    /// Returns the current credential, or `None` if the user must sign in again.
    pub(super) async fn credential(&self) -> Result<Option<Credential>, ProviderDown> {
        match self {
            Self::Entered(credential) => Ok(Some(credential.clone())),
            Self::SignedOn(grant) => Ok(grant.token().await?.map(Credential::Token)),
        }
    }

    fn is_same_user(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Entered(one), Self::Entered(other)) => one == other,
            (Self::SignedOn(one), Self::SignedOn(other)) => one.subject == other.subject,
            _ => false,
        }
    }
}

struct Session {
    login: Login,
    started_at: Instant,
    last_used_at: Instant,
}

impl Default for Sessions {
    fn default() -> Self {
        Self {
            signer: Signer::default(),
            started_at: Instant::now(),
            entries: Mutex::default(),
            submissions: Submissions::default(),
        }
    }
}

impl Sessions {
    fn lock_unexpired(&self) -> MutexGuard<'_, BTreeMap<String, Session>> {
        let mut entries = self.entries.lock().ignore_poison();
        let now = Instant::now();
        entries
            .retain(|_, session| now - session.last_used_at < IDLE_MAX && now - session.started_at < AGE_MAX);
        entries
    }

    /// Creates a session and returns its ID.
    pub(super) fn create(&self, cluster: &str, login: Login) -> String {
        let mut entries = self.lock_unexpired();
        let id = Signer::random_token();
        let now = Instant::now();
        // A user who logs in repeatedly evicts their own sessions first.
        let oldest = entries
            .iter()
            .min_by_key(|(_, session)| (!session.login.is_same_user(&login), session.last_used_at))
            .map(|(key, _)| key.clone());
        if entries.len() == SESSIONS_MAX
            && let Some(oldest) = oldest
        {
            entries.remove(&oldest);
        }
        entries.insert(
            self.signer.sign(&["session", cluster, &id]),
            Session { login, started_at: now, last_used_at: now },
        );
        id
    }

    pub(super) fn end(&self, cluster: &str, id: &str) {
        self.lock_unexpired().remove(&self.signer.sign(&["session", cluster, id]));
    }

    /// Returns the login of a session and marks the session as used. An automatic page refresh does not
    /// count as use.
    pub(super) fn login(&self, cluster: &str, id: &str, headers: &HeaderMap) -> Option<Login> {
        let mut entries = self.lock_unexpired();
        let session = entries.get_mut(&self.signer.sign(&["session", cluster, id]))?;
        if !headers.contains_key("klamm-refresh") {
            session.last_used_at = Instant::now();
        }
        Some(session.login.clone())
    }

    /// Returns a form token for the browser whose cookie has the value `id`.
    pub(super) fn token(&self, id: &str) -> String {
        self.token_at(id, self.started_at.elapsed().as_secs() / 3_600)
    }

    pub(super) fn is_valid_token(&self, id: &str, token: &str) -> bool {
        let hour = self.started_at.elapsed().as_secs() / 3_600;
        let signature = self.signer.sign(&[token]);
        (hour.saturating_sub(AGE_MAX.as_secs() / 3_600)..=hour)
            .any(|hour| self.signer.sign(&[&self.token_at(id, hour)]) == signature)
    }

    fn token_at(&self, id: &str, hour: u64) -> String {
        self.signer.sign(&["form", id, &hour.to_string()])
    }
}

/// The session cookie of a cluster or, without a cluster, the cookie for form tokens.
///
/// The name includes the port, because browsers share cookies between the ports of a host.
pub(super) struct Cookie {
    name: String,
    /// Other applications on the same host do not get the cookie of a console that has a path.
    path: String,
    pub(super) is_secure: bool,
    pub(super) value: Option<String>,
}

impl Cookie {
    pub(super) fn from_request(site: &Site, cluster: Option<&str>, headers: &HeaderMap) -> Self {
        let port = &site.port;
        let name = format!(
            "klamm-{}{}=",
            port.address.port(),
            cluster.map_or(String::new(), |name| format!("-{name}"))
        );
        let value = cookie_value(headers, &name);
        let is_behind_tls =
            headers.get(header::ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https:"));
        let path = Some(site.base.as_str()).filter(|path| !path.is_empty()).unwrap_or("/").to_owned();
        Self { name, path, is_secure: port.settings.has_tls() || is_behind_tls, value }
    }

    pub(super) fn set(&self, value: &str) -> [(header::HeaderName, String); 1] {
        [(
            header::SET_COOKIE,
            format!(
                "{}{value}; HttpOnly; SameSite=Strict; Path={}{}",
                self.name,
                self.path,
                if self.is_secure { "; Secure" } else { "" }
            ),
        )]
    }
}

/// Returns the value of a cookie. `name` includes the equals sign.
pub(super) fn cookie_value(headers: &HeaderMap, name: &str) -> Option<String> {
    let mut entries =
        headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    entries.find_map(|entry| Some(str::from_utf8(entry).ok()?.trim().strip_prefix(name)?.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sessions_expire_when_idle_or_old_and_tokens_are_valid_for_one_browser_for_half_a_day() {
        let sessions = Sessions::default();
        let user_request = HeaderMap::new();
        let refresh_request = HeaderMap::from_iter([("klamm-refresh".parse().unwrap(), 1.into())]);
        let active = sessions.create("a", Login::Entered(Credential::Token(String::new())));
        let idle = sessions.create("a", Login::Entered(Credential::Token(String::new())));
        let token = sessions.token(&active);
        assert!(
            sessions.login("b", &active, &user_request).is_none() && !sessions.is_valid_token(&idle, &token)
        );
        for minutes in (0..900).step_by(20) {
            assert_eq!(sessions.login("a", &active, &user_request).is_some(), minutes < 720);
            assert_eq!(sessions.login("a", &idle, &refresh_request).is_some(), minutes < 30);
            assert_eq!(sessions.is_valid_token(&active, &token), minutes < 780);
            tokio::time::advance(Duration::from_mins(20)).await;
        }
    }
}
