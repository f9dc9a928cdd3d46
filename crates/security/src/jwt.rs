//! Validates signed JWTs (RFC 7519) against their issuer's public keys (RFC 7517), for OAUTHBEARER.
//!
//! A test setup can ask for unsigned tokens instead, with [`ExpectedClaims::is_unsigned`].
//!
//! **Invariants** for signed tokens:
//! - An algorithm is accepted only with a key of the matching type, so `none` and HMAC algorithms are never
//!   accepted.
//! - No claim is read before the signature has been verified.
//! - Keys and URLs embedded in a token are ignored.

use aws_lc_rs::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use klamm_protocol::time::WallMs;
use serde_json::Value;

/// The limit on the size of a header, which is parsed before anything is verified. A header with a
/// certificate chain takes about half of this.
const HEADER_BYTES_MAX: usize = 16 << 10;
/// The maximum number of keys to try for a token without a key ID.
const CANDIDATES_MAX: usize = 8;

/// The reason that a token was rejected. The message is meant for the operator and includes nothing from the
/// token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum Rejection {
    #[error("the token is not a signed JWT")]
    Malformed,
    #[error("the token's key is not in the key set at sasl.oauthbearer.jwks.endpoint.url")]
    UnknownKey,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token must have both an exp and an iat claim")]
    MissingTimestamps,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet; see sasl.oauthbearer.clock.skew.seconds")]
    NotYetValid,
    #[error("the token's iss does not match sasl.oauthbearer.expected.issuer")]
    Issuer,
    #[error("the token's aud is not listed in sasl.oauthbearer.expected.audience")]
    Audience,
    #[error("the token has no subject in the claim named by sasl.oauthbearer.sub.claim.name")]
    Subject,
    #[error(
        "the token's scope claim (sasl.oauthbearer.scope.claim.name) must be a string or a list of \
         strings"
    )]
    Scope,
    #[error("the token's e-mail address is the user's name, but the provider has not verified it")]
    UnverifiedEmail,
    #[error("the token lacks a scope that unsecuredValidatorRequiredScope lists")]
    MissingScope,
    #[error("the token is not an unsigned JWT, and this listener has no signing keys")]
    NotUnsigned,
}

/// The reason that a document is not a usable key set. The message follows the document's location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum KeySetError {
    #[error("it is not valid JSON")]
    NotJson,
    #[error("it is a discovery document; use the jwks_uri that it contains")]
    DiscoveryDocument,
    #[error("it has no RSA, EC or Ed25519 signing key under \"keys\"")]
    NoSigningKey,
}

/// The issuer's public keys for verifying signatures.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeySet(Vec<Key>);

#[derive(Debug, PartialEq, Eq)]
struct Key {
    id: Value,
    algorithm: Value,
    public: PublicKey,
}

#[derive(Debug, PartialEq, Eq)]
enum PublicKey {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    EllipticCurve { curve: String, point: Vec<u8> },
}

impl KeySet {
    /// Parses a JWKS. Keys of unsupported types or for other uses are skipped.
    ///
    /// # Errors
    /// Fails if the document is not a key set, or has no usable key.
    pub fn parse(text: &str) -> Result<Self, KeySetError> {
        let set: Value = serde_json::from_str(text).map_err(|_| KeySetError::NotJson)?;
        if set["jwks_uri"].is_string() {
            return Err(KeySetError::DiscoveryDocument);
        }
        let keys: Vec<_> = set["keys"].as_array().into_iter().flatten().filter_map(Key::from_jwk).collect();
        if keys.is_empty() { Err(KeySetError::NoSigningKey) } else { Ok(Self(keys)) }
    }

    /// Returns the key ID in a token's header, unless the set has that key.
    #[must_use]
    pub fn unknown_key_id(&self, token: &str) -> Option<String> {
        let header = token.split('.').next().filter(|header| header.len() <= HEADER_BYTES_MAX)?;
        let id = serde_json::from_slice::<Value>(&decode(header)?)
            .ok()?
            .get("kid")
            .filter(|id| !id.is_null())?
            .clone();
        self.0.iter().all(|key| key.id != id).then(|| id.to_string())
    }

    fn verified_claims(&self, token: &str) -> Result<Value, Rejection> {
        let json = |part| serde_json::from_slice::<Value>(&decode(part)?).ok();
        let (signed, signature) = token.rsplit_once('.').ok_or(Rejection::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(Rejection::Malformed)?;
        if header.len() > HEADER_BYTES_MAX {
            return Err(Rejection::Malformed);
        }

        // No critical extensions are supported.
        let header = json(header).filter(|header| header["crit"].is_null()).ok_or(Rejection::Malformed)?;
        let signature = decode(signature).ok_or(Rejection::Malformed)?;
        let algorithm = header["alg"].as_str().filter(|name| *name != "none").ok_or(Rejection::Malformed)?;

        let mut keys =
            self.0.iter().filter(|key| header["kid"].is_null() || key.id == header["kid"]).peekable();
        if keys.peek().is_none() {
            return Err(Rejection::UnknownKey);
        }
        if !keys.take(CANDIDATES_MAX).any(|key| key.verifies(algorithm, signed.as_bytes(), &signature)) {
            return Err(Rejection::Signature);
        }

        json(claims).ok_or(Rejection::Malformed)
    }
}

impl Key {
    fn from_jwk(key: &Value) -> Option<Self> {
        let part = |name: &str| decode(key[name].as_str()?);
        // Java prepends a sign byte.
        let number = |name| Some(part(name)?.into_iter().skip_while(|byte| *byte == 0).collect());
        let curve = key["crv"].as_str().unwrap_or_default().to_owned();
        let public = match key["kty"].as_str().filter(|_| key["use"] != "enc")? {
            "RSA" => PublicKey::Rsa { n: number("n")?, e: number("e")? },
            "EC" => {
                // Some providers leave out a coordinate's leading zeros.
                let size = curve
                    .trim_start_matches("P-")
                    .parse::<u16>()
                    .map_or(0, |bits| usize::from(bits).div_ceil(8));
                let padded = |name| {
                    number(name)
                        .map(|bytes: Vec<u8>| [vec![0; size.saturating_sub(bytes.len())], bytes].concat())
                };
                PublicKey::EllipticCurve { point: [vec![4], padded("x")?, padded("y")?].concat(), curve }
            }
            "OKP" => PublicKey::EllipticCurve { curve, point: part("x")? },
            _ => return None,
        };
        Some(Self { id: key["kid"].clone(), algorithm: key["alg"].clone(), public })
    }

    fn verifies(&self, algorithm: &str, message: &[u8], signature_bytes: &[u8]) -> bool {
        match &self.public {
            _ if !self.algorithm.is_null() && self.algorithm != algorithm => false,
            PublicKey::Rsa { n, e } => {
                let parameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature_bytes).is_ok()
            }
            PublicKey::EllipticCurve { curve, point } => {
                let verifier: &dyn VerificationAlgorithm = match (curve.as_str(), algorithm) {
                    ("P-256", "ES256") => &signature::ECDSA_P256_SHA256_FIXED,
                    ("P-384", "ES384") => &signature::ECDSA_P384_SHA384_FIXED,
                    ("P-521", "ES512") => &signature::ECDSA_P521_SHA512_FIXED,
                    ("Ed25519", "EdDSA" | "Ed25519") => &signature::ED25519,
                    _ => return false,
                };
                UnparsedPublicKey::new(verifier, point).verify(message, signature_bytes).is_ok()
            }
        }
    }
}

/// The claims that a token must have.
#[derive(Clone, Debug, Default)]
pub struct ExpectedClaims {
    /// The required issuer, or `None` to accept any.
    pub issuer: Option<String>,
    /// The accepted audiences. If this is empty, any audience is accepted.
    pub audiences: Vec<String>,
    /// The name of the claim that identifies the user.
    pub subject_claim: String,
    /// The name of the claim that holds the scopes, if the token has any.
    pub scope_claim: String,
    /// The maximum allowed difference from the issuer's clock.
    pub skew_ms: u64,
    /// The scopes that a token must have.
    pub required_scopes: Vec<String>,
    /// Whether tokens have no signature, so that anyone can claim to be any user.
    pub is_unsigned: bool,
}

impl ExpectedClaims {
    /// Validates `token` and returns its user and the time at which the session expires.
    ///
    /// # Errors
    /// Returns a [`Rejection`] if the signature or a claim is invalid.
    pub fn check(&self, keys: &KeySet, token: &str, now: WallMs) -> Result<(String, WallMs), Rejection> {
        let claims = match self.is_unsigned {
            true => unsigned_claims(token).ok_or(Rejection::NotUnsigned)?,
            false => keys.verified_claims(token)?,
        };
        let time = |name: &str| claims[name].as_f64().map(|seconds| WallMs((seconds * 1e3) as i64));
        let claim_values = |name: &str| {
            claims[name].as_array().map_or(std::slice::from_ref(&claims[name]), Vec::as_slice).iter()
        };

        let expiry = time("exp")
            .filter(|_| self.is_unsigned || time("iat").is_some())
            .ok_or(Rejection::MissingTimestamps)?;
        // Add the skew to an expiry time in the past, because a session that is already over would be
        // useless.
        let expiry = if expiry > now { expiry } else { expiry.plus_ms(self.skew_ms) };
        if expiry <= now {
            return Err(Rejection::Expired);
        }
        if time("nbf").is_some_and(|not_before| not_before > now.plus_ms(self.skew_ms)) {
            return Err(Rejection::NotYetValid);
        }

        if self.issuer.as_ref().is_some_and(|issuer| claims["iss"] != *issuer) {
            return Err(Rejection::Issuer);
        }
        let audience_matches = self.audiences.is_empty()
            || claim_values("aud").any(|claimed| self.audiences.iter().any(|audience| claimed == audience));
        if !audience_matches {
            return Err(Rejection::Audience);
        }

        let scopes = || claim_values(&self.scope_claim);
        if !scopes().all(|scope| scope.is_null() || scope.is_string()) {
            return Err(Rejection::Scope);
        }
        if !self.required_scopes.iter().all(|required| scopes().any(|scope| scope == required)) {
            return Err(Rejection::MissingScope);
        }

        // Anybody can enter another person's address. Entra ID has its own claim, and some providers write a string.
        let is_denied = |name: &str| {
            !["null", "true", "1"].contains(&claims[name].to_string().to_lowercase().trim_matches('"'))
        };
        if self.subject_claim == "email" && (is_denied("email_verified") || is_denied("xms_edov")) {
            return Err(Rejection::UnverifiedEmail);
        }

        let user = claims[&self.subject_claim].as_str().map(str::trim_ascii).filter(|user| !user.is_empty());
        Ok((user.ok_or(Rejection::Subject)?.to_owned(), expiry))
    }
}

/// Returns the user and the expiry time that a token claims. Only the token's own holder may rely on them.
#[must_use]
pub fn unverified_identity(token: &str, subject_claim: &str) -> Option<(String, WallMs)> {
    let claims = unverified_claims(token)?;
    Some((
        claims[subject_claim].as_str()?.trim_ascii().to_owned(),
        WallMs((claims["exp"].as_f64()? * 1e3) as i64),
    ))
}

/// Returns a token's claims without checking its signature.
#[must_use]
pub fn unverified_claims(token: &str) -> Option<Value> {
    serde_json::from_slice(&decode(token.split('.').nth(1)?)?).ok()
}

fn unsigned_claims(token: &str) -> Option<Value> {
    let json = |part| serde_json::from_slice::<Value>(&decode(part)?).ok();
    let (header, claims) = token.strip_suffix('.')?.split_once('.')?;
    json(header).filter(|header| header["alg"] == "none").and(json(claims))
}

/// Decodes base64url leniently, because some issuers add padding or use the standard alphabet.
fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::hmac;
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    fn pair(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    fn signer(seed: u8) -> impl Fn(&[u8]) -> Vec<u8> {
        move |text| pair(seed).sign(text).as_ref().to_vec()
    }

    /// Validates, at second 100, a token that is valid apart from the given claim. Returns its expiry time in
    /// seconds.
    fn validate(
        header: Value,
        (name, value): (&str, Value),
        sign: impl Fn(&[u8]) -> Vec<u8>,
    ) -> Result<i64, Rejection> {
        let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": BASE64_URL_SAFE_NO_PAD.encode(pair(1).public_key())});
        let keys = KeySet::parse(&json!({"keys": [{"kty": "oct", "kid": "k", "k": "AA"}, key]}).to_string())
            .unwrap();
        let mut claims = json!({"sub": "ann", "iss": "us", "aud": "kafka", "iat": 1, "exp": 200});
        claims[name] = value;
        let signed = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let token = format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(sign(signed.as_bytes())));
        let expected = ExpectedClaims {
            issuer: Some("us".into()),
            audiences: vec!["kafka".into()],
            subject_claim: "sub".into(),
            scope_claim: "scope".into(),
            skew_ms: 30_000,
            ..ExpectedClaims::default()
        };
        expected.check(&keys, &token, WallMs(100_000)).map(|(_, expiry)| expiry.0 / 1_000)
    }

    #[test]
    fn every_claim_is_validated_cve_2026_110985_cve_2026_110952() {
        for (name, value, expected) in [
            ("aud", json!(["other", "kafka"]), Ok(200)),
            ("aud", json!("kafka2"), Err(Rejection::Audience)),
            ("aud", json!(null), Err(Rejection::Audience)),
            ("iss", json!(null), Err(Rejection::Issuer)),
            ("exp", json!(71), Ok(101)),
            ("exp", json!(70), Err(Rejection::Expired)),
            ("exp", json!("200"), Err(Rejection::MissingTimestamps)),
            ("iat", json!(null), Err(Rejection::MissingTimestamps)),
            ("nbf", json!(130), Ok(200)),
            ("nbf", json!(131), Err(Rejection::NotYetValid)),
            ("sub", json!(" "), Err(Rejection::Subject)),
            ("scope", json!([1]), Err(Rejection::Scope)),
        ] {
            assert_eq!(validate(json!({"alg": "EdDSA"}), (name, value), signer(1)), expected, "{name}");
        }
    }

    #[test]
    fn only_the_issuers_private_key_yields_a_valid_signature_cve_2026_33557() {
        let validate_signed =
            |header, sign: &dyn Fn(&[u8]) -> Vec<u8>| validate(header, ("jti", json!(1)), sign);
        let public = hmac::Key::new(hmac::HMAC_SHA256, pair(1).public_key().as_ref());
        assert_eq!(
            validate_signed(json!({"alg": "HS256"}), &|text| hmac::sign(&public, text).as_ref().to_vec()),
            Err(Rejection::Signature)
        );
        assert_eq!(validate_signed(json!({"alg": "none"}), &|_| Vec::new()), Err(Rejection::Malformed));
        assert_eq!(
            validate_signed(json!({"alg": "EdDSA", "kid": "k"}), &signer(2)),
            Err(Rejection::Signature)
        );
        assert_eq!(
            validate_signed(json!({"alg": "EdDSA", "kid": "l"}), &signer(1)),
            Err(Rejection::UnknownKey)
        );
        assert_eq!(
            validate_signed(json!({"alg": "EdDSA", "crit": ["x"]}), &signer(1)),
            Err(Rejection::Malformed)
        );
    }

    #[test]
    fn an_unverified_address_is_nobodys_name() {
        let check = |subject_claim: &str, verdict: &str| {
            let claims = format!(r#"{{"sub":"7","email":"ann@example.org","exp":9{verdict}}}"#);
            let token =
                [r#"{"alg":"none"}"#, &claims, ""].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join(".");
            let expected = ExpectedClaims {
                subject_claim: subject_claim.into(),
                is_unsigned: true,
                ..Default::default()
            };
            expected.check(&KeySet::default(), &token, WallMs(0)).err()
        };
        for verdict in [r#","email_verified":false"#, r#","email_verified":"False""#, r#","xms_edov":"0""#] {
            assert_eq!(
                [check("email", verdict), check("sub", verdict)],
                [Some(Rejection::UnverifiedEmail), None]
            );
        }
        assert_eq!([check("email", r#","email_verified":true"#), check("email", "")], [None, None]);
    }

    #[test]
    fn unsigned_tokens_are_accepted_only_on_request() {
        let check = |is_unsigned, algorithm: &str, claims: &str| {
            let expected = ExpectedClaims {
                subject_claim: "sub".to_owned(),
                scope_claim: "scope".to_owned(),
                required_scopes: vec!["write".to_owned()],
                is_unsigned,
                ..ExpectedClaims::default()
            };
            let parts = [&format!(r#"{{"alg":"{algorithm}"}}"#), claims, ""]
                .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
            expected.check(&KeySet::default(), &parts.join("."), WallMs(5_000))
        };
        let claims = r#"{"sub":"ann","exp":1.5E1,"scope":["write"]}"#;

        assert_eq!(check(true, "none", claims), Ok(("ann".to_owned(), WallMs(15_000))));
        assert_eq!(check(false, "none", claims), Err(Rejection::Malformed));
        assert_eq!(check(true, "RS256", claims), Err(Rejection::NotUnsigned));
        assert_eq!(check(true, "none", &claims.replace("E1", "")), Err(Rejection::Expired));
        assert_eq!(check(true, "none", &claims.replace("write", "read")), Err(Rejection::MissingScope));
    }
}
