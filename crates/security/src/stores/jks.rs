//! A reader for Java's JKS format, version 2. A store consists of key and certificate entries, followed by a
//! SHA-1 digest of the contents salted with the password.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use x509_parser::asn1_rs::{Any, FromDer};

use super::{StoreError, malformed};

const DIGEST_BYTES: usize = 20;
const KEY_ENTRY: usize = 1;

/// The keys and the certificates of a store.
type Entries<T> = (Vec<T>, Vec<T>);

/// Reads a JKS store. As in Java, its integrity is not checked if there is no password.
pub(super) fn read(
    bytes: &[u8],
    password: Option<&str>,
    key_password: Option<&str>,
) -> Result<Entries<Vec<u8>>, StoreError> {
    let cut = || malformed("it ends in the middle of an entry");
    let (body, check) = bytes.split_last_chunk::<DIGEST_BYTES>().ok_or_else(cut)?;
    if password.is_some_and(|password| salted(password, &[b"Mighty Aphrodite", body].concat()) != check) {
        return Err(StoreError::Password);
    }
    let (keys, certificates) = Reader(body).entries().ok_or_else(cut)?;
    let keys =
        keys.into_iter().filter_map(|key| Some(open_key(key, key_password?).ok_or(StoreError::KeyPassword)));
    Ok((keys.collect::<Result<_, _>>()?, certificates.into_iter().map(<[u8]>::to_vec).collect()))
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn entries(&mut self) -> Option<Entries<&'a [u8]>> {
        let mut keys = Vec::new();
        let mut certificates = Vec::new();
        let _magic_and_version = self.0.split_off(..8)?;
        for _ in 0..self.number(4)? {
            let tag = self.number(4)?;
            let _alias = self.counted(2)?;
            let _date = self.0.split_off(..8)?;
            let mut count = 1;
            if tag == KEY_ENTRY {
                keys.push(self.counted(4)?);
                count = self.number(4)?;
            }
            for _ in 0..count {
                let _kind = self.counted(2)?;
                certificates.push(self.counted(4)?);
            }
        }
        Some((keys, certificates))
    }

    fn number(&mut self, width: usize) -> Option<usize> {
        Some(self.0.split_off(..width)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    fn counted(&mut self, width: usize) -> Option<&'a [u8]> {
        let length = self.number(width)?;
        self.0.split_off(..length)
    }
}

/// Decrypts a private key. Its encoding is a salt, the key XORed with a stream of digests, and a digest of
/// the key.
fn open_key(der: &[u8], password: &str) -> Option<Vec<u8>> {
    let (behind_algorithm, _) = Any::from_der(Any::from_der(der).ok()?.1.data).ok()?;
    let (salt, rest) = Any::from_der(behind_algorithm).ok()?.1.data.split_first_chunk::<DIGEST_BYTES>()?;
    let (hidden, check) = rest.split_last_chunk::<DIGEST_BYTES>()?;
    let stream = std::iter::successors(Some(salted(password, salt)), |last| Some(salted(password, last)));
    let key: Vec<u8> = hidden.iter().zip(stream.flatten()).map(|(byte, mask)| byte ^ mask).collect();
    (salted(password, &key) == check).then_some(key)
}

fn salted(password: &str, bytes: &[u8]) -> Vec<u8> {
    let all: Vec<u8> =
        password.encode_utf16().flat_map(u16::to_be_bytes).chain(bytes.iter().copied()).collect();
    digest(&SHA1_FOR_LEGACY_USE_ONLY, &all).as_ref().to_vec()
}
