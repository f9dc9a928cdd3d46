//! Signs the JWT with which a client proves its identity to a token endpoint (RFC 7523, KIP-1139 and KIP-1258).

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_SHA256, RsaKeyPair};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use klamm_protocol::time::WallMs;
use serde_json::{Map, Value};

use crate::stores::{StoreError, read_private_key};

/// What an assertion says, apart from its times. The passphrase is secret, so this type does not implement `Debug`.
#[derive(Clone, Default)]
pub struct AssertionSettings {
    /// Whether the algorithm is ES256 instead of RS256.
    pub is_elliptic: bool,
    /// The passphrase of an encrypted key.
    pub passphrase: String,
    /// Claims such as `iss`. The template overrides them.
    pub claims: Vec<(&'static str, String)>,
    /// How long the assertion is valid after it has been signed.
    pub lifetime_s: i64,
    /// How long it is valid before that, for a provider whose clock is behind.
    pub backdating_s: i64,
    /// Whether it has a unique `jti`.
    pub has_id: bool,
}

/// The reason why an assertion cannot be signed. No message contains the key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum AssertionError {
    #[error("the key is not a private key in PEM format")]
    NoKey,
    #[error("sasl.oauthbearer.assertion.private.key.passphrase does not decrypt the key")]
    Passphrase,
    #[error(
        "the key does not fit sasl.oauthbearer.assertion.algorithm; RS256 needs an RSA key of at least 2048 bits, and ES256 a \
         key on the curve P-256"
    )]
    Algorithm,
    #[error(r#"the template must be a JSON object, in which "header" and "payload" are objects"#)]
    Template,
}

impl AssertionSettings {
    /// Returns a signed JWT. `template` adds header fields, such as `kid`, and claims. `random` must be unpredictable.
    ///
    /// # Errors
    /// Fails if the key or the template is unusable.
    pub fn sign(
        &self,
        key_pem: &str,
        template: Option<&str>,
        now: WallMs,
        random: u128,
    ) -> Result<String, AssertionError> {
        let template: Map<String, Value> =
            template.map_or(Ok(Map::new()), serde_json::from_str).map_err(|_| AssertionError::Template)?;
        let part = |name: &str| match template.get(name) {
            None => Ok(Map::new()),
            Some(part) => part.as_object().cloned().ok_or(AssertionError::Template),
        };

        let mut header = part("header")?;
        header.insert("alg".to_owned(), if self.is_elliptic { "ES256" } else { "RS256" }.into());
        header.insert("typ".to_owned(), "JWT".into());

        let now_s = now.0 / 1_000;
        let mut claims = part("payload")?;
        for (name, value) in &self.claims {
            claims.entry(*name).or_insert(value.as_str().into());
        }
        for (name, time_s) in
            [("iat", now_s), ("exp", now_s + self.lifetime_s), ("nbf", now_s - self.backdating_s)]
        {
            claims.insert(name.to_owned(), time_s.into());
        }
        if self.has_id {
            claims.insert("jti".to_owned(), format!("{random:032x}").into());
        }

        let signed = [header, claims]
            .map(|part| BASE64_URL_SAFE_NO_PAD.encode(Value::from(part).to_string()))
            .join(".");
        let signature = self.signature(key_pem, signed.as_bytes())?;
        Ok(format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }

    fn signature(&self, key_pem: &str, message: &[u8]) -> Result<Vec<u8>, AssertionError> {
        let der = read_private_key(key_pem, &self.passphrase).map_err(|error| match error {
            StoreError::KeyPassword => AssertionError::Passphrase,
            _ => AssertionError::NoKey,
        })?;

        let random = SystemRandom::new();
        let signature = if self.is_elliptic {
            let key = EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_FIXED_SIGNING, &der).ok();
            key.and_then(|key| Some(key.sign(&random, message).ok()?.as_ref().to_vec()))
        } else {
            RsaKeyPair::from_pkcs8(&der).or_else(|_| RsaKeyPair::from_der(&der)).ok().and_then(|key| {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature).ok().map(|()| signature)
            })
        };
        signature.ok_or(AssertionError::Algorithm)
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::KeyPair as _;
    use base64::prelude::BASE64_STANDARD;
    use serde_json::json;

    use super::*;
    use crate::jwt::{ExpectedClaims, KeySet, unverified_claims};

    #[test]
    fn the_template_overrides_the_settings_but_not_the_times() {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        let der = BASE64_STANDARD.encode(pair.to_pkcs8v1().unwrap());
        let pem = format!("-----BEGIN PRIVATE KEY-----\r\n{der}\r\n-----END PRIVATE KEY-----\r\n");
        let mut settings = AssertionSettings {
            is_elliptic: true,
            claims: vec![("iss", "app".to_owned()), ("sub", "settings".to_owned())],
            lifetime_s: 300,
            backdating_s: 60,
            ..AssertionSettings::default()
        };
        let template = r#"{"header": {"kid": "k", "alg": "none"}, "payload": {"sub": "ann", "exp": 1}}"#;
        let assertion = settings.sign(&pem, Some(template), WallMs(100_000), 0).unwrap();
        let claims = json!({"iss": "app", "sub": "ann", "iat": 100, "exp": 400, "nbf": 40});
        assert_eq!(unverified_claims(&assertion), Some(claims));

        let [x, y] = [1, 33]
            .map(|start| BASE64_URL_SAFE_NO_PAD.encode(&pair.public_key().as_ref()[start..start + 32]));
        let keys = json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": "k", "x": x, "y": y}]});
        let expected = ExpectedClaims { subject_claim: "sub".to_owned(), ..ExpectedClaims::default() };
        assert!(
            expected.check(&KeySet::parse(&keys.to_string()).unwrap(), &assertion, WallMs(100_000)).is_ok()
        );

        assert_eq!(settings.sign(&pem, Some("[]"), WallMs(0), 0), Err(AssertionError::Template));
        settings.is_elliptic = false;
        assert_eq!(settings.sign(&pem, None, WallMs(0), 0), Err(AssertionError::Algorithm));
    }
}
