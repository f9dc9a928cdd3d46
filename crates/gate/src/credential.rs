//! What a caller proves who they are with, and keyed hashes that stand in for secrets.

use aws_lc_rs::hmac;
use axum::http::{HeaderMap, header};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use klamm_client::Properties;
use klamm_security::jaas;

/// A secret: it has no `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub enum Credential {
    /// User and password, for SCRAM or PLAIN.
    Password(String, String),
    /// For OAUTHBEARER.
    Token(String),
}

impl Credential {
    /// That of `Authorization: Basic` or `Bearer`.
    #[must_use]
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let (scheme, rest) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        if scheme.eq_ignore_ascii_case("bearer") {
            return Some(Self::Token(rest.trim().to_owned()));
        }
        let bytes =
            BASE64_STANDARD.decode(rest.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
        // Python's `requests` writes Latin-1.
        let text = String::from_utf8(bytes)
            .unwrap_or_else(|it| it.into_bytes().into_iter().map(char::from).collect());
        text.split_once(':').map(|(user, password)| Self::Password(user.to_owned(), password.to_owned()))
    }

    /// The user and password of a client's properties, if they have both.
    #[must_use]
    pub fn of_client(properties: &Properties) -> Option<Self> {
        let modules = jaas::parse(properties.get("sasl.jaas.config").unwrap_or_default()).ok()?;
        let field = |name: &str| {
            let own = properties.get(&format!("sasl.{name}")).map(str::to_owned);
            own.or_else(|| modules.first()?.options.get(name).cloned())
        };
        Some(Self::Password(field("username")?, field("password")?))
    }

    /// As the value of that header.
    #[must_use]
    pub fn authorization(&self) -> String {
        match self {
            Self::Password(user, password) => {
                format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
            }
            Self::Token(token) => format!("Bearer {token}"),
        }
    }

    /// Whom it names; that counts once a broker has accepted it.
    pub(crate) fn name(&self, subject_claim: &str) -> String {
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

/// A key that is made anew for each process.
pub struct Seal(hmac::Key);

impl Default for Seal {
    fn default() -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, Self::random().as_bytes()))
    }
}

impl Seal {
    /// 256 random bits, as text that fits a URL or a cookie.
    #[must_use]
    pub fn random() -> String {
        let mut bytes = [0; 32];
        aws_lc_rs::rand::fill(&mut bytes).expect("the system gives random bytes");
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    /// What nobody can compute without the key, and nobody can turn back: comparing two tells nothing by its time.
    #[must_use]
    pub fn of(&self, parts: &[&str]) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(hmac::sign(&self.0, format!("{parts:?}").as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_user_by_the_clusters_claim() {
        let token = Credential::Token(format!(
            "a.{}.c",
            BASE64_URL_SAFE_NO_PAD.encode(r#"{"sub":"3f2a","name":"ann"}"#)
        ));
        assert_eq!(["sub", "name", "other"].map(|claim| token.name(claim)), ["3f2a", "ann", "(token)"]);
    }

    #[test]
    fn a_password_has_any_letters_in_either_encoding() {
        let expected = Some(Credential::Password("a".to_owned(), "ä: ".to_owned()));
        for bytes in ["a:ä: ".as_bytes(), b"a:\xe4: "] {
            let value = format!("basic {}", BASE64_STANDARD.encode(bytes)).parse().unwrap();
            assert!(Credential::of(&HeaderMap::from_iter([(header::AUTHORIZATION, value)])) == expected);
        }
    }
}
