//! A certificate authority of a broker's own, for who has none. All keys are ECDSA P-256, all texts PEM.

use std::time::Duration;

use klamm_protocol::time::WallMs;
use rcgen::{BasicConstraints, CertificateParams, DnType, Error, IsCa, Issuer, KeyPair, KeyUsagePurpose};

const AUTHORITY_DAYS: u64 = 3_650;
const CERTIFICATE_DAYS: u64 = 365;

/// A new authority: its key, and its certificate.
///
/// # Errors
/// No key can be made.
pub fn found(now: WallMs) -> Result<(String, String), Error> {
    let key = KeyPair::generate()?;
    Ok((key.serialize_pem(), of_authority(now)?.self_signed(&key)?.pem()))
}

/// A new key with a certificate for these host names and addresses, in one text.
///
/// # Errors
/// The authority's key cannot be read, or a name is none.
pub fn issue(
    authority_key: &str,
    common_name: &str,
    names: Vec<String>,
    now: WallMs,
) -> Result<String, Error> {
    let (issuer, key) =
        (Issuer::new(of_authority(now)?, KeyPair::from_pem(authority_key)?), KeyPair::generate()?);
    let mut parameters = parameters(common_name, names, now, CERTIFICATE_DAYS)?;
    parameters.use_authority_key_identifier_extension = true;
    Ok(key.serialize_pem() + &parameters.signed_by(&key, &issuer)?.pem())
}

fn of_authority(now: WallMs) -> Result<CertificateParams, Error> {
    let mut parameters = parameters("Klamm CA", Vec::new(), now, AUTHORITY_DAYS)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(parameters)
}

fn parameters(
    common_name: &str,
    names: Vec<String>,
    now: WallMs,
    days: u64,
) -> Result<CertificateParams, Error> {
    let mut parameters = CertificateParams::new(names)?;
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(now.0.unsigned_abs());
    // From yesterday on: a client's clock may be behind.
    (parameters.not_before, parameters.not_after) =
        (now - Duration::from_hours(24), now + Duration::from_hours(24 * days));
    Ok(parameters)
}
