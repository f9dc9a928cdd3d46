//! JSON Web Tokens that are signed with HS256. This module is pure.
//!
//! **Invariant:** no JSON is parsed before the signature has been verified.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde_json::Value;

use crate::outcome::Outcome;

/// How far the clock of a token's issuer may be ahead.
const NOT_BEFORE_LEEWAY_S: f64 = 300.0;

/// What a verified request may do.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The only key that the caller may see or write.
    pub(crate) key: Option<String>,
    pub(crate) time_left: Option<Duration>,
}

/// A token whose signature has not been verified.
pub(crate) struct Token<'a> {
    pub(crate) signed_text: &'a str,
    pub(crate) signature: Vec<u8>,
}

impl<'a> Token<'a> {
    pub(crate) fn split(text: &'a str) -> Option<Self> {
        let (signed_text, signature) = text.rsplit_once('.')?;
        Some(Self { signed_text, signature: BASE64_URL_SAFE_NO_PAD.decode(signature).ok()? })
    }

    /// Reads the claims of a token whose signature matches. `now` counts from the Unix epoch.
    pub(crate) fn grant(&self, audience: &str, now: Duration) -> Result<Grant, Outcome> {
        let parse =
            |part: &str| serde_json::from_slice::<Value>(&BASE64_URL_SAFE_NO_PAD.decode(part).ok()?).ok();
        let parts =
            self.signed_text.split_once('.').and_then(|(header, claims)| parse(header).zip(parse(claims)));
        let (header, claims) = parts.ok_or(Outcome::WrongClaims)?;

        let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
        if header["alg"] != "HS256"
            || header.get("crit").is_some()
            || !audiences.iter().any(|name| name == audience)
        {
            return Err(Outcome::WrongClaims);
        }

        let key = match claims.get("key") {
            None => None,
            Some(Value::String(key)) => Some(key.clone()),
            Some(Value::Number(key)) if !key.is_f64() => Some(key.to_string()),
            // A null from a faulty application must not open the whole topic.
            Some(_) => return Err(Outcome::WrongClaims),
        };

        let seconds_until = |time: &Value| Ok(time.as_f64().ok_or(Outcome::WrongClaims)? - now.as_secs_f64());
        let seconds_left = seconds_until(&claims["exp"])?;
        let seconds_early = claims.get("nbf").map_or(Ok(0.0), seconds_until)?;
        if seconds_left <= 0.0 || seconds_early > NOT_BEFORE_LEEWAY_S {
            return Err(Outcome::ExpiredToken);
        }
        Ok(Grant { key, time_left: Duration::try_from_secs_f64(seconds_left).ok() })
    }
}
