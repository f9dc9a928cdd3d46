//! Verifies the signature or the token of a request. This module is pure.
//!
//! **Invariants:** signatures are compared in constant time. The body is hashed once for each secret, however many
//! signatures a request has.

use std::time::Duration;

use aws_lc_rs::{constant_time, hmac};
use axum::http::{HeaderMap, HeaderName};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use klamm_admin::toml_file::TYPOGRAPHIC;
use klamm_http::Credential;

use crate::outcome::Outcome;
use crate::token::{Grant, Token};

/// The vendors' libraries allow the same.
const CLOCK_SKEW_S_MAX: u64 = 300;
const SECRETS_MAX: usize = 16;
/// RFC 7518's minimum. Whoever has a token can try secrets without limit.
const TOKEN_SECRET_BYTES_MIN: usize = 32;
const VENDOR_PREFIX: &str = "whsec_";
pub(crate) const STRIPE_HEADER: HeaderName = HeaderName::from_static("stripe-signature");

/// The value of `verify`, with its options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scheme {
    None,
    Stripe { header: HeaderName },
    Standard,
    Hmac { header: HeaderName, prefix: String, is_base64: bool },
    Token { audience: String },
}

/// A scheme with its secrets.
pub struct Verifier {
    scheme: Scheme,
    keys: Vec<hmac::Key>,
}

/// The parts of a request that can prove who has sent it.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "the names say it all")]
pub struct SignedRequest<'a> {
    pub headers: &'a HeaderMap,
    pub query: &'a str,
    pub body: &'a [u8],
}

/// The reason why a secret file cannot be used. No message repeats a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    #[error("has no secret")]
    Empty,
    #[error("has more than {SECRETS_MAX} secrets")]
    TooMany,
    #[error(
        "has a line with a comment, quotes or an invisible character; write only the secrets, one on each line"
    )]
    Decorated,
    #[error(
        "has a line that does not begin with {VENDOR_PREFIX}; copy the signing secret of the webhook, not an API key"
    )]
    NotStripes,
    #[error("has a line that is not base64, with or without {VENDOR_PREFIX} before it")]
    NotBase64,
    #[error(
        "has a secret of fewer than {TOKEN_SECRET_BYTES_MIN} bytes; create one with `openssl rand -hex 32`"
    )]
    Short,
}

impl Scheme {
    pub(crate) fn signs_body(&self) -> bool {
        !matches!(self, Self::None | Self::Token { .. })
    }

    pub(crate) fn header(&self) -> Option<&HeaderName> {
        match self {
            Self::Stripe { header } | Self::Hmac { header, .. } => Some(header),
            _ => None,
        }
    }

    fn key(&self, secret: &str) -> Result<hmac::Key, SecretError> {
        // A comment would be a secret that anybody can guess.
        if secret.starts_with('#')
            || secret.contains(" #")
            || secret.contains(TYPOGRAPHIC)
            || ['"', '\''].iter().any(|quote| secret.starts_with(*quote) && secret.ends_with(*quote))
        {
            return Err(SecretError::Decorated);
        }

        let bytes = match self {
            Self::Stripe { header } if header == STRIPE_HEADER && !secret.starts_with(VENDOR_PREFIX) => {
                return Err(SecretError::NotStripes);
            }
            Self::Token { .. } if secret.len() < TOKEN_SECRET_BYTES_MIN => return Err(SecretError::Short),
            Self::Standard => {
                let encoded = secret.strip_prefix(VENDOR_PREFIX).unwrap_or(secret).trim_end_matches('=');
                base64::prelude::BASE64_STANDARD_NO_PAD.decode(encoded).map_err(|_| SecretError::NotBase64)?
            }
            _ => secret.into(),
        };
        if bytes.is_empty() || secret == VENDOR_PREFIX {
            return Err(SecretError::Empty);
        }
        Ok(hmac::Key::new(hmac::HMAC_SHA256, &bytes))
    }
}

impl Verifier {
    /// `secrets` has one on each line.
    ///
    /// # Errors
    /// Fails if a secret does not suit the scheme.
    pub fn new(scheme: &Scheme, secrets: &str) -> Result<Self, SecretError> {
        let lines = secrets.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty());
        let keys = lines.map(|secret| scheme.key(secret)).collect::<Result<Vec<_>, _>>()?;
        match keys.len() {
            0 if *scheme != Scheme::None => Err(SecretError::Empty),
            ..=SECRETS_MAX => Ok(Self { scheme: scheme.clone(), keys }),
            _ => Err(SecretError::TooMany),
        }
    }

    /// `now` counts from the Unix epoch.
    ///
    /// # Errors
    /// Fails with the cause of the refusal.
    pub fn verify(&self, request: SignedRequest<'_>, now: Duration) -> Result<Grant, Outcome> {
        let header = |name: &str| {
            request.headers.get(name).and_then(|value| value.to_str().ok()).ok_or(Outcome::NoCredential)
        };

        match &self.scheme {
            Scheme::None => {}
            Scheme::Stripe { header: name } => {
                let items = header(name.as_str())?.split(',');
                let timestamp =
                    items.clone().find_map(|item| item.strip_prefix("t=")).ok_or(Outcome::NoCredential)?;
                let signatures = items.filter_map(|item| hex::decode(item.strip_prefix("v1=")?).ok());
                self.check_timed("", timestamp, request.body, signatures.collect(), now)?;
            }
            Scheme::Standard => {
                let items = header("webhook-signature")?.split(' ');
                let signatures =
                    items.filter_map(|item| BASE64_STANDARD.decode(item.strip_prefix("v1,")?).ok());
                let id = format!("{}.", header("webhook-id")?);
                self.check_timed(&id, header("webhook-timestamp")?, request.body, signatures.collect(), now)?;
            }
            Scheme::Hmac { header: name, prefix, is_base64 } => {
                let text = header(name.as_str())?.strip_prefix(prefix).ok_or(Outcome::NoCredential)?;
                let signature =
                    if *is_base64 { BASE64_STANDARD.decode(text).ok() } else { hex::decode(text).ok() };
                self.check(&[request.body], &[signature.ok_or(Outcome::NoCredential)?])?;
            }
            Scheme::Token { audience } => {
                let text = match Credential::from_headers(request.headers) {
                    Some(Credential::Token(text)) => text,
                    _ => query_value(request.query, "token").ok_or(Outcome::NoCredential)?,
                };
                let token = Token::split(&text).ok_or(Outcome::NoCredential)?;
                self.check(&[token.signed_text.as_bytes()], std::slice::from_ref(&token.signature))?;
                return token.grant(audience, now);
            }
        }
        Ok(Grant::default())
    }

    pub(crate) fn scheme(&self) -> &Scheme {
        &self.scheme
    }

    /// Returns, for each secret, whether `other` has it too.
    pub(crate) fn shared_secrets(&self, other: &Self) -> impl Iterator<Item = bool> {
        let is_same = |own, others| hmac::sign(own, b"").as_ref() == hmac::sign(others, b"").as_ref();
        self.keys.iter().map(move |own| other.keys.iter().any(|others| is_same(own, others)))
    }

    /// Checks the signatures of `PREFIXSECONDS.BODY`. The time is checked last, so that only a genuine sender counts as late.
    fn check_timed(
        &self,
        prefix: &str,
        timestamp: &str,
        body: &[u8],
        signatures: Vec<Vec<u8>>,
        now: Duration,
    ) -> Result<(), Outcome> {
        let seconds: u64 = timestamp.parse().map_err(|_| Outcome::NoCredential)?;
        self.check(
            &[prefix.as_bytes(), itoa::Buffer::new().format(seconds).as_bytes(), b".", body],
            &signatures,
        )?;
        if seconds.abs_diff(now.as_secs()) > CLOCK_SKEW_S_MAX { Err(Outcome::OldTimestamp) } else { Ok(()) }
    }

    fn check(&self, parts: &[&[u8]], signatures: &[Vec<u8>]) -> Result<(), Outcome> {
        let has_signed = |key| {
            let mut context = hmac::Context::with_key(key);
            parts.iter().for_each(|part| context.update(part));
            let expected = context.sign();
            signatures
                .iter()
                .any(|given| constant_time::verify_slices_are_equal(expected.as_ref(), given).is_ok())
        };
        if self.keys.iter().any(has_signed) { Ok(()) } else { Err(Outcome::WrongSignature) }
    }
}

pub(crate) fn query_value(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

#[cfg(test)]
mod tests {
    use base64::prelude::BASE64_URL_SAFE_NO_PAD;

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000);
    const TOKEN_SECRET: &str = "0123456789abcdef0123456789abcdef";

    fn sign(secret: &[u8], text: &str) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), text.as_bytes()).as_ref().to_vec()
    }

    fn verify(verifier: &Verifier, headers: &[(&'static str, &str)], query: &str) -> Result<Grant, Outcome> {
        let headers =
            headers.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        verifier.verify(SignedRequest { headers: &headers.collect(), query, body: b"body" }, NOW)
    }

    #[test]
    fn a_stripe_signature_covers_the_time_and_the_body_with_any_secret() {
        let verifier =
            Verifier::new(&Scheme::Stripe { header: STRIPE_HEADER }, "whsec_a\r\n\r\n whsec_b \n").unwrap();
        let refusal = |sent: u64, secret: &str, text: &str| {
            let header = format!("t={sent},v1=00,v0=x,v1={}", hex::encode(sign(secret.as_bytes(), text)));
            verify(&verifier, &[("stripe-signature", &header)], "").err()
        };
        assert_eq!(refusal(700, "whsec_a", "700.body"), None);
        assert_eq!(refusal(1300, "whsec_b", "1300.body"), None);
        assert_eq!(refusal(699, "whsec_a", "699.body"), Some(Outcome::OldTimestamp));
        assert_eq!(refusal(1301, "whsec_a", "1301.body"), Some(Outcome::OldTimestamp));
        assert_eq!(refusal(1000, "whsec_a", "699.body"), Some(Outcome::WrongSignature));
        assert_eq!(refusal(1000, "whsec_c", "1000.body"), Some(Outcome::WrongSignature));
        assert_eq!(verify(&verifier, &[], ""), Err(Outcome::NoCredential));
    }

    #[test]
    fn a_standard_signature_also_covers_the_id() {
        let verifier = Verifier::new(&Scheme::Standard, "whsec_YWJjZA==").unwrap();
        let signature = format!("v2,x v1,{}", BASE64_STANDARD.encode(sign(b"abcd", "m1.1000.body")));
        let refusal = |id| {
            let headers =
                [("webhook-id", id), ("webhook-timestamp", "1000"), ("webhook-signature", &signature)];
            verify(&verifier, &headers, "").err()
        };
        assert_eq!(["m1", "m2"].map(refusal), [None, Some(Outcome::WrongSignature)]);
    }

    #[test]
    fn a_token_needs_its_algorithm_audience_and_expiry() {
        let verifier = Verifier::new(&Scheme::Token { audience: "a".into() }, TOKEN_SECRET).unwrap();
        let grant = |algorithm: &str, claims: &str| {
            let parts = [&format!(r#"{{"alg":"{algorithm}"}}"#), claims]
                .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
            let signature = BASE64_URL_SAFE_NO_PAD.encode(sign(TOKEN_SECRET.as_bytes(), &parts.join(".")));
            verify(&verifier, &[], &format!("x=1&token={}.{signature}", parts.join(".")))
        };

        let expected = Grant { key: Some("7".into()), time_left: Some(Duration::from_secs(5)) };
        assert_eq!(grant("HS256", r#"{"aud":["b","a"],"exp":1005,"key":7}"#), Ok(expected));
        assert_eq!(grant("none", r#"{"aud":"a","exp":1005}"#), Err(Outcome::WrongClaims));
        for claims in
            [r#"{"aud":"a"}"#, r#"{"aud":"b","exp":1005}"#, r#"{"aud":"a","exp":1005,"key":null}"#, "[]"]
        {
            assert_eq!(grant("HS256", claims), Err(Outcome::WrongClaims), "{claims}");
        }
        for claims in [r#"{"aud":"a","exp":1000}"#, r#"{"aud":"a","exp":1e300,"nbf":1301}"#] {
            assert_eq!(grant("HS256", claims), Err(Outcome::ExpiredToken), "{claims}");
        }
    }

    #[test]
    fn secrets_that_cannot_be_meant_are_refused() {
        let stripe = Scheme::Stripe { header: STRIPE_HEADER };
        for (scheme, secrets, expected) in [
            (&stripe, " \n", SecretError::Empty),
            (&stripe, "sk_live_1", SecretError::NotStripes),
            (&stripe, "# old\nwhsec_a", SecretError::Decorated),
            (&Scheme::Standard, "whsec_", SecretError::Empty),
            (&Scheme::Standard, "whsec_a b", SecretError::NotBase64),
            (&Scheme::Token { audience: "a".into() }, "secret", SecretError::Short),
        ] {
            assert_eq!(Verifier::new(scheme, secrets).err(), Some(expected));
        }
    }
}
