//! The credentials of HTTP callers, and keyed hashes that are stored in place of secrets.

use aws_lc_rs::hmac;
use axum::http::{HeaderMap, header};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};

/// A caller's password or token. It is a secret, so it does not implement `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub enum Credential {
    /// A user name and a password, for SCRAM or PLAIN.
    Password(String, String),
    /// A bearer token, for OAUTHBEARER.
    Token(String),
}

impl Credential {
    /// Parses an `Authorization` header with the `Basic` or `Bearer` scheme.
    #[must_use]
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let (scheme, rest) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(Self::Token(rest.trim().to_owned()));
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let bytes = BASE64_STANDARD.decode(rest.trim()).ok()?;
        // Fall back to Latin-1, which Python's `requests` sends.
        let text = String::from_utf8(bytes)
            .unwrap_or_else(|error| error.into_bytes().into_iter().map(char::from).collect());
        text.split_once(':').map(|(user, password)| Self::Password(user.to_owned(), password.to_owned()))
    }

    /// Returns the credential as the value of an `Authorization` header.
    #[must_use]
    pub fn authorization(&self) -> String {
        match self {
            Self::Password(user, password) => {
                format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
            }
            Self::Token(token) => format!("Bearer {token}"),
        }
    }

    /// Returns the user name that the credential claims. Trust it only after a broker has accepted the
    /// credential.
    pub(crate) fn user_name(&self, subject_claim: &str) -> String {
        let subject = |token: &str| {
            let claims =
                String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
            Some(serde_json::from_str::<serde_json::Value>(&claims).ok()?[subject_claim].as_str()?.to_owned())
        };
        match self {
            Self::Password(user, _) => user.clone(),
            Self::Token(token) => subject(token).unwrap_or_else(|| "(token)".to_owned()),
        }
    }
}

/// Computes HMACs with a random key that lasts only as long as the process.
pub struct Signer(hmac::Key);

impl Default for Signer {
    fn default() -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, Self::random_token().as_bytes()))
    }
}

impl Signer {
    /// Returns 256 random bits as text that is safe to use in a URL or a cookie.
    #[must_use]
    pub fn random_token() -> String {
        let mut bytes = [0; 32];
        // AWS-LC's generator would first collect entropy from CPU jitter, at every start of a broker.
        getrandom::fill(&mut bytes).expect("the system's random number generator is available");
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Returns the HMAC of `parts`.
    ///
    /// The result cannot be computed without the key and cannot be reversed, so the time that it takes to
    /// compare two results reveals nothing.
    #[must_use]
    pub fn sign(&self, parts: &[&str]) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&self.0, format!("{parts:?}").as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_name_of_a_token_comes_from_the_configured_claim() {
        let token = Credential::Token(format!(
            "a.{}.c",
            BASE64_URL_SAFE_NO_PAD.encode(r#"{"sub":"3f2a","name":"ann"}"#)
        ));
        assert_eq!(["sub", "name", "other"].map(|claim| token.user_name(claim)), ["3f2a", "ann", "(token)"]);
    }

    #[test]
    fn basic_credentials_are_decoded_as_utf8_or_latin1() {
        let expected = Some(Credential::Password("a".to_owned(), "ä: ".to_owned()));
        for bytes in ["a:ä: ".as_bytes(), b"a:\xe4: "] {
            let value = format!("basic {}", BASE64_STANDARD.encode(bytes)).parse().unwrap();
            assert!(
                Credential::from_headers(&HeaderMap::from_iter([(header::AUTHORIZATION, value)])) == expected
            );
        }
    }
}
