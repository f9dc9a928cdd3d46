//! Reads and checks what an OpenID Connect provider returns in the authorization code flow.

use aws_lc_rs::digest::{SHA256, digest};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use klamm_protocol::time::WallMs;
use serde_json::Value;

use crate::jwt::{ExpectedClaims, KeySet, Rejection, unverified_claims};

/// The limit on one token. A session keeps two in memory.
const TOKEN_BYTES_MAX: usize = 32 << 10;
/// The limit on the provider's text in an error.
const QUOTE_CHARS_MAX: usize = 200;
/// The allowed difference from the provider's clock.
const SKEW_MS: u64 = 60_000;
/// The errors that say that the user's grant is gone.
const REVOKED_CODES: [&str; 5] =
    ["access_denied", "consent_required", "interaction_required", "invalid_grant", "login_required"];
/// The other errors of RFC 6749, which blame the request. Gateways make up more.
const FINAL_CODES: [&str; 5] =
    ["invalid_client", "invalid_request", "invalid_scope", "unauthorized_client", "unsupported_grant_type"];

/// The reason why a provider's response cannot be used. No message contains a token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ResponseError {
    #[error("the provider's response has no {0}")]
    Missing(&'static str),
    #[error("the provider calls itself {0:?}; set klamm.console.oidc.issuer to that")]
    OtherIssuer(String),
    #[error("the provider returned the error {code:?}: {description:?}")]
    Refused { code: String, description: String },
    #[error("the {0} is larger than 32 KiB; remove claims from it")]
    TooLarge(&'static str),
    #[error("the ID token has a wrong {0}")]
    IdToken(&'static str),
}

impl ResponseError {
    /// Creates the error for the provider's `error` and `error_description`.
    #[must_use]
    pub fn refused(code: &str, description: &str) -> Self {
        Self::Refused { code: quote(code), description: quote(description) }
    }

    /// Returns whether the provider has withdrawn the user's grant.
    #[must_use]
    pub fn ends_grant(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if REVOKED_CODES.contains(&code.as_str()))
    }

    /// Returns whether repeating the request is pointless.
    #[must_use]
    pub fn is_final(&self) -> bool {
        match self {
            Self::Refused { code, .. } => FINAL_CODES.contains(&code.as_str()) || self.ends_grant(),
            // A proxy's error page looks like this.
            Self::Missing(_) => false,
            _ => true,
        }
    }
}

/// A provider's discovery document.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are those of the document")]
pub struct Discovery {
    pub issuer: String,
    pub authorization_endpoint: String,
    pub token_endpoint: String,
    pub jwks_uri: String,
    /// Whether the client's secret goes in a header, as is the default, or else in the form.
    pub has_basic_auth: bool,
}

impl Discovery {
    /// Parses the document of `issuer`, whose final slash is optional.
    pub fn parse(body: &[u8], issuer: &str) -> Result<Self, ResponseError> {
        let document: Value = serde_json::from_slice(body).unwrap_or_default();
        let text = |name| document[name].as_str().map(str::to_owned).ok_or(ResponseError::Missing(name));
        let actual = text("issuer")?;
        if actual.trim_end_matches('/') != issuer.trim_end_matches('/') {
            return Err(ResponseError::OtherIssuer(quote(&actual)));
        }

        let methods = document["token_endpoint_auth_methods_supported"].as_array();
        Ok(Self {
            issuer: actual,
            authorization_endpoint: text("authorization_endpoint")?,
            token_endpoint: text("token_endpoint")?,
            jwks_uri: text("jwks_uri")?,
            has_basic_auth: methods
                .is_none_or(|methods| methods.iter().any(|name| name == "client_secret_basic")),
        })
    }

    /// Checks that this provider has issued an ID token to `client_id`, for the login with `nonce`.
    pub fn verify_id_token(
        &self,
        token: &str,
        keys: &KeySet,
        client_id: &str,
        nonce: &str,
        now: WallMs,
    ) -> Result<(), ResponseError> {
        let expected = ExpectedClaims {
            issuer: Some(self.issuer.clone()),
            audiences: vec![client_id.to_owned()],
            subject_claim: "sub".to_owned(),
            skew_ms: SKEW_MS,
            ..ExpectedClaims::default()
        };
        // The messages of a rejection name the broker's settings.
        expected.check(keys, token, now).map_err(|rejection| {
            ResponseError::IdToken(match rejection {
                Rejection::Issuer => "issuer",
                Rejection::Audience => "audience",
                Rejection::Expired | Rejection::NotYetValid => "period of validity; check the clocks",
                Rejection::UnknownKey | Rejection::Signature => "signature, or one without a public key",
                _ => "format",
            })
        })?;

        let claims = unverified_claims(token).unwrap_or_default();
        if claims["nonce"] != nonce {
            return Err(ResponseError::IdToken("nonce"));
        }
        if !claims["azp"].is_null() && claims["azp"] != client_id {
            return Err(ResponseError::IdToken("authorized party"));
        }
        Ok(())
    }
}

/// A response of the token endpoint. It is secret, so this type does not implement `Debug`.
#[allow(missing_docs, reason = "the fields are those of the response")]
pub struct Tokens {
    pub access_token: String,
    pub id_token: Option<String>,
    pub refresh_token: Option<String>,
    pub expires_in: Option<u64>,
}

impl Tokens {
    /// Parses a response, whatever its status.
    pub fn parse(body: &[u8]) -> Result<Self, ResponseError> {
        let document: Value = serde_json::from_slice(body).unwrap_or_default();
        if let Some(code) = document["error"].as_str() {
            return Err(ResponseError::refused(
                code,
                document["error_description"].as_str().unwrap_or_default(),
            ));
        }

        let token = |name| match document[name].as_str().filter(|token| !token.is_empty()) {
            Some(token) if token.len() > TOKEN_BYTES_MAX => Err(ResponseError::TooLarge(name)),
            token => Ok(token.map(str::to_owned)),
        };
        let lifetime = &document["expires_in"];
        Ok(Self {
            access_token: token("access_token")?.ok_or(ResponseError::Missing("access_token"))?,
            id_token: token("id_token")?,
            refresh_token: token("refresh_token")?,
            // Some providers send a string, or 0 for no limit.
            expires_in: lifetime
                .as_u64()
                .or_else(|| lifetime.as_str()?.parse().ok())
                .filter(|seconds| *seconds > 0),
        })
    }
}

/// Returns the `S256` challenge for a PKCE verifier (RFC 7636).
#[must_use]
pub fn code_challenge(verifier: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()))
}

fn quote(text: &str) -> String {
    text.chars().take(QUOTE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    const DOCUMENT: &[u8] =
        br#"{"issuer":"https://i/","authorization_endpoint":"a","token_endpoint":"t","jwks_uri":"k"}"#;

    #[test]
    fn an_id_token_counts_only_for_its_own_login() {
        let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        let key = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let keys =
            json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": encode(key(1).public_key().as_ref())}]});
        let keys = KeySet::parse(&keys.to_string()).unwrap();
        let provider = Discovery::parse(DOCUMENT, "https://i").unwrap();

        for (seed, claim, value, expected) in [
            (1, "azp", json!("console"), "Ok"),
            (2, "azp", json!("console"), "signature"),
            (1, "azp", json!("other"), "authorized party"),
            (1, "aud", json!(["other"]), "audience"),
            (1, "iss", json!("https://i"), "issuer"),
            (1, "nonce", json!(null), "nonce"),
            (1, "exp", json!(1), "validity"),
        ] {
            let mut claims = json!({"iss": "https://i/", "aud": "console", "sub": "a", "nonce": "n", "iat": 0, "exp": 200});
            claims[claim] = value;
            let text =
                [json!({"alg": "EdDSA"}), claims].map(|part| encode(part.to_string().as_bytes())).join(".");
            let token = format!("{text}.{}", encode(key(seed).sign(text.as_bytes()).as_ref()));
            let result = provider.verify_id_token(&token, &keys, "console", "n", WallMs(100_000));
            assert!(format!("{result:?}").contains(expected), "{claim}: {result:?}");
        }
    }

    #[test]
    fn only_the_providers_own_refusal_is_final() {
        let bodies = [r#"{"error":"invalid_grant"}"#, r#"{"error":"Forbidden"}"#, "<html>"];
        assert_eq!(
            bodies.map(|body| Tokens::parse(body.as_bytes()).err().unwrap().is_final()),
            [true, false, false]
        );
    }

    #[test]
    fn another_issuer_and_an_oversized_token_are_refused() {
        assert!(matches!(Discovery::parse(DOCUMENT, "https://j"), Err(ResponseError::OtherIssuer(_))));
        let parse = |bytes| {
            Tokens::parse(
                json!({"access_token": "a".repeat(bytes), "expires_in": "60"}).to_string().as_bytes(),
            )
        };
        assert_eq!(parse(TOKEN_BYTES_MAX).unwrap().expires_in, Some(60));
        assert_eq!(parse(TOKEN_BYTES_MAX + 1).err(), Some(ResponseError::TooLarge("access_token")));
    }
}
