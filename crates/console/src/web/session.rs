//! Login sessions, cookies and form tokens.
//!
//! Only a login uses memory on the server. Before logging in, a browser has a cookie with a random value, to
//! which its form tokens are bound by an HMAC.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::{HeaderMap, header};
use klamm_gate::{Credential, Port, Seal};
use tokio::time::Instant;

const IDLE_MAX: Duration = Duration::from_mins(30);
const AGE_MAX: Duration = Duration::from_hours(12);
const SESSIONS_MAX: usize = 1_000;

pub(crate) struct Sessions {
    seal: Seal,
    began: Instant,
    /// The sessions, keyed by an HMAC of the cluster name and the session id.
    all: Mutex<BTreeMap<String, Session>>,
}

struct Session {
    credential: Credential,
    began: Instant,
    used: Instant,
}

impl Default for Sessions {
    fn default() -> Self {
        Self { seal: Seal::default(), began: Instant::now(), all: Mutex::default() }
    }
}

impl Sessions {
    fn alive(&self) -> MutexGuard<'_, BTreeMap<String, Session>> {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        all.retain(|_, it| now - it.used < IDLE_MAX && now - it.began < AGE_MAX);
        all
    }

    /// Creates a session and returns its id.
    pub(super) fn begin(&self, cluster: &str, credential: Credential) -> String {
        let mut all = self.alive();
        let id = Seal::random();
        let now = Instant::now();
        // A user who logs in repeatedly evicts their own sessions first.
        let oldest =
            all.iter().min_by_key(|(_, it)| (it.credential != credential, it.used)).map(|it| it.0.clone());
        if let Some(oldest) = oldest.filter(|_| all.len() == SESSIONS_MAX) {
            all.remove(&oldest);
        }
        all.insert(self.seal.of(&["session", cluster, &id]), Session { credential, began: now, used: now });
        id
    }

    pub(super) fn end(&self, cluster: &str, id: &str) {
        self.alive().remove(&self.seal.of(&["session", cluster, id]));
    }

    /// Returns the credential of a session and marks the session as used. An automatic page refresh does not
    /// count as use.
    pub(super) fn credential(&self, cluster: &str, id: &str, headers: &HeaderMap) -> Option<Credential> {
        let mut all = self.alive();
        let session = all.get_mut(&self.seal.of(&["session", cluster, id]))?;
        if !headers.contains_key("klamm-refresh") {
            session.used = Instant::now();
        }
        Some(session.credential.clone())
    }

    /// Returns a form token for the browser whose cookie has the value `id`.
    pub(super) fn token(&self, id: &str) -> String {
        self.token_at(id, self.began.elapsed().as_secs() / 3_600)
    }

    pub(super) fn is_token(&self, id: &str, token: &str) -> bool {
        let hour = self.began.elapsed().as_secs() / 3_600;
        let sealed = self.seal.of(&[token]);
        (hour.saturating_sub(AGE_MAX.as_secs() / 3_600)..=hour)
            .any(|hour| self.seal.of(&[&self.token_at(id, hour)]) == sealed)
    }

    fn token_at(&self, id: &str, hour: u64) -> String {
        self.seal.of(&["form", id, &hour.to_string()])
    }
}

/// The session cookie of a cluster or, without a cluster, the cookie for form tokens.
///
/// The name includes the port, because browsers share cookies between the ports of a host.
pub(super) struct Cookie {
    name: String,
    is_secure: bool,
    pub(super) value: Option<String>,
}

impl Cookie {
    pub(super) fn of(port: &Port, cluster: Option<&str>, headers: &HeaderMap) -> Self {
        let name =
            format!("klamm-{}{}=", port.address.port(), cluster.map_or(String::new(), |it| format!("-{it}")));
        let mut all = headers
            .get_all(header::COOKIE)
            .iter()
            .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let value = all.find_map(|it| Some(str::from_utf8(it).ok()?.trim().strip_prefix(&name)?.to_owned()));
        let is_behind_tls =
            headers.get(header::ORIGIN).is_some_and(|it| it.as_bytes().starts_with(b"https:"));
        Self { name, is_secure: port.rules.has_tls() || is_behind_tls, value }
    }

    pub(super) fn set(&self, value: &str) -> [(header::HeaderName, String); 1] {
        [(
            header::SET_COOKIE,
            format!(
                "{}{value}; HttpOnly; SameSite=Strict; Path=/{}",
                self.name,
                if self.is_secure { "; Secure" } else { "" }
            ),
        )]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sessions_expire_when_idle_or_old_and_tokens_are_valid_for_one_browser_for_half_a_day() {
        let sessions = Sessions::default();
        let by_hand = HeaderMap::new();
        let by_script = HeaderMap::from_iter([("klamm-refresh".parse().unwrap(), 1.into())]);
        let used = sessions.begin("a", Credential::Token(String::new()));
        let left = sessions.begin("a", Credential::Token(String::new()));
        let token = sessions.token(&used);
        assert!(sessions.credential("b", &used, &by_hand).is_none() && !sessions.is_token(&left, &token));
        for minutes in (0..900).step_by(20) {
            assert_eq!(sessions.credential("a", &used, &by_hand).is_some(), minutes < 720);
            assert_eq!(sessions.credential("a", &left, &by_script).is_some(), minutes < 30);
            assert_eq!(sessions.is_token(&used, &token), minutes < 780);
            tokio::time::advance(Duration::from_mins(20)).await;
        }
    }
}
