//! Reads key stores and trust stores in PEM, PKCS12 and JKS format. The format is detected from the first
//! bytes, regardless of the configured store type.

mod jks;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use p12_keystore::Pkcs12Archive;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The contents of a store, in no particular order.
#[derive(Default)]
pub struct Store {
    /// The private keys.
    pub keys: Vec<PrivateKeyDer<'static>>,
    /// The certificates.
    pub certificates: Vec<CertificateDer<'static>>,
}

/// The reason that a store cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store's password is wrong or missing.
    #[error("the store's password is wrong or missing, or the store is damaged")]
    Password,
    /// The password of a key in the store is wrong.
    #[error("ssl.key.password does not decrypt its key")]
    KeyPassword,
    /// The store's contents are malformed.
    #[error("it is not a valid PEM, PKCS12 or JKS store: {0}")]
    Malformed(String),
}

impl Store {
    /// Reads a store. Pass a `key_password`, which may be empty, to read the private keys of a PEM or JKS
    /// store; otherwise they are skipped.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if a password is wrong or the store is malformed.
    pub fn read(
        bytes: &[u8],
        password: Option<&str>,
        key_password: Option<&str>,
    ) -> Result<Self, StoreError> {
        match bytes {
            [0xfe, 0xed, 0xfe, 0xed, ..] => {
                let (keys, certificates) = jks::read(bytes, password, key_password)?;
                Self::from_der(keys, certificates)
            }
            [0x30, 0x80..=0x84, ..] => {
                let archive = Pkcs12Archive::from_pkcs12(bytes, password.unwrap_or_default())
                    .map_err(|_| StoreError::Password)?;
                let keys = archive.keys.iter().map(|bag| bag.key.as_der().to_vec()).collect();
                Self::from_der(keys, archive.certs.iter().map(|bag| bag.cert.as_der().to_vec()).collect())
            }
            _ => {
                // The blocks are ASCII, and comments between them may be in any encoding.
                let text = klamm_util::text::WINDOWS_1252.decode(bytes).0;
                let [keys, certificates] = parse_pem(&text, key_password)?;
                Self::from_der(keys, certificates)
            }
        }
    }

    fn from_der(keys: Vec<Vec<u8>>, certificates: Vec<Vec<u8>>) -> Result<Self, StoreError> {
        if certificates.is_empty() {
            return Err(malformed("it contains no certificate"));
        }
        let keys =
            keys.into_iter().map(PrivateKeyDer::try_from).collect::<Result<_, _>>().map_err(malformed)?;
        Ok(Self { keys, certificates: certificates.into_iter().map(Into::into).collect() })
    }
}

/// Returns the first private key in PEM text, in DER.
pub(crate) fn read_private_key(text: &str, password: &str) -> Result<Vec<u8>, StoreError> {
    let [keys, _] = parse_pem(text, Some(password))?;
    keys.into_iter().next().ok_or_else(|| malformed("it contains no private key"))
}

/// Returns the keys and the certificates in PEM text. Line breaks may have been replaced by spaces or by `\n`, as happens in properties
/// files and environment variables.
fn parse_pem(text: &str, key_password: Option<&str>) -> Result<[Vec<Vec<u8>>; 2], StoreError> {
    let mut keys = Vec::new();
    let mut certificates = Vec::new();
    for block in text.replace("\\n", " ").split("-----BEGIN ").skip(1) {
        let (label, body) = block
            .split_once("-----END ")
            .and_then(|(block, _)| block.split_once("-----"))
            .ok_or_else(|| malformed("a PEM block has no END line"))?;
        if body.contains("Proc-Type:") {
            return Err(malformed(
                "its key uses the legacy encryption from before PKCS#8; convert it with openssl \
                     pkcs8 -topk8",
            ));
        }

        let der = BASE64
            .decode(body.split_whitespace().collect::<String>())
            .map_err(|_| malformed("a PEM block is not valid base64"))?;
        match (label, key_password) {
            ("CERTIFICATE", _) => certificates.push(der),
            ("ENCRYPTED PRIVATE KEY", Some(password)) => {
                keys.push(decrypt(&der, password).ok_or(StoreError::KeyPassword)?)
            }
            ("PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY", Some(_)) => keys.push(der),
            _ => {}
        }
    }

    Ok([keys, certificates])
}

fn malformed(reason: &str) -> StoreError {
    StoreError::Malformed(reason.to_owned())
}

/// Decrypts an encrypted PKCS#8 key. Java accepts keys encrypted with the PKCS12 ciphers, which only the
/// PKCS12 reader implements, so this wraps the key in a PKCS12 store.
fn decrypt(encrypted: &[u8], password: &str) -> Option<Vec<u8>> {
    const DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";
    const SHROUDED_KEY: &[u8] = b"\x06\x0b\x2a\x86\x48\x86\xf7\x0d\x01\x0c\x0a\x01\x02";
    const VERSION_3: &[u8] = b"\x02\x01\x03";
    let element = |tag: u8, content: &[u8]| {
        let length: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
        let head: &[u8] = if content.len() < 0x80 { &[tag] } else { &[tag, 0x80 | length.len() as u8] };
        [head, &length, content].concat()
    };
    let typed = |id: &[u8], content: &[u8]| element(0x30, &[id, &element(0xa0, content)].concat());
    let wrap_as_data = |content: &[u8]| typed(DATA, &element(0x04, &element(0x30, content)));
    let store =
        element(0x30, &[VERSION_3, &wrap_as_data(&wrap_as_data(&typed(SHROUDED_KEY, encrypted)))].concat());
    Some(Pkcs12Archive::from_pkcs12(&store, password).ok()?.keys.first()?.key.as_der().to_vec())
}
