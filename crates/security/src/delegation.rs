//! The secret behind delegation tokens (KIP-48, D2): a token's HMAC is computed from its id, and stored nowhere.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use klamm_cluster::image::ScramCredential;

use crate::scram::{Hash, ITERATIONS};

/// Of half a kilobyte each.
const CREDENTIALS_MAX: usize = 20_000;

/// `delegation.token.secret.key`.
pub struct TokenKey {
    key: hmac::Key,
    /// Made at a token's first login, which takes milliseconds; the tasks of a job log in by the thousand.
    credentials: Mutex<BTreeMap<(Arc<str>, i8), ScramCredential>>,
}

impl TokenKey {
    /// Of the key's text.
    #[must_use]
    pub fn new(secret: &str) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA512, secret.as_bytes()), credentials: Mutex::default() }
    }

    /// That of the token `id`; in base64 it is the password.
    #[must_use]
    pub fn hmac(&self, id: &str) -> Vec<u8> {
        hmac::sign(&self.key, id.as_bytes()).as_ref().to_vec()
    }

    /// Whether `given` is that, in constant time.
    #[must_use]
    pub fn is_hmac_of(&self, id: &str, given: &[u8]) -> bool {
        hmac::verify(&self.key, id.as_bytes(), given).is_ok()
    }

    pub(crate) fn credential(&self, hash: Hash, id: &Arc<str>, salt: &[u8]) -> ScramCredential {
        let (key, kept) =
            ((id.clone(), hash as i8), || self.credentials.lock().expect("nothing panics in here"));
        if let Some(credential) = kept().get(&key) {
            return credential.clone();
        }
        let (password, iterations) = (BASE64_STANDARD.encode(self.hmac(id)), *ITERATIONS.start());
        let credential = hash.credential(salt, &hash.salted(&password, salt, iterations), iterations);
        let mut kept = kept();
        if kept.len() == CREDENTIALS_MAX {
            kept.clear();
        }
        kept.insert(key, credential.clone());
        credential
    }
}
