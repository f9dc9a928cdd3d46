//! A built-in certificate authority for deployments that have none. All keys are ECDSA P-256, and all keys
//! and certificates are PEM-encoded.

use std::time::Duration;

use klamm_protocol::time::WallMs;
use rcgen::{BasicConstraints, CertificateParams, DnType, Error, IsCa, Issuer, KeyPair, KeyUsagePurpose};

const AUTHORITY_DAYS: u64 = 3_650;
const CERTIFICATE_DAYS: u64 = 365;

/// Creates a certificate authority and returns its key and its certificate.
///
/// # Errors
/// Returns an error if the key cannot be generated.
pub fn create(now: WallMs) -> Result<(String, String), Error> {
    let key = KeyPair::generate()?;
    Ok((key.serialize_pem(), authority_parameters(now)?.self_signed(&key)?.pem()))
}

/// Generates a key and a certificate for the given host names and addresses, and returns both in one PEM
/// string.
///
/// # Errors
/// Returns an error if the authority's key cannot be parsed or a name is invalid.
pub fn issue(
    authority_key: &str,
    common_name: &str,
    names: Vec<String>,
    now: WallMs,
) -> Result<String, Error> {
    let issuer = Issuer::new(authority_parameters(now)?, KeyPair::from_pem(authority_key)?);
    let key = KeyPair::generate()?;
    let mut parameters = parameters(common_name, names, now, CERTIFICATE_DAYS)?;
    parameters.use_authority_key_identifier_extension = true;
    Ok(key.serialize_pem() + &parameters.signed_by(&key, &issuer)?.pem())
}

fn authority_parameters(now: WallMs) -> Result<CertificateParams, Error> {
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
    // Start the validity period a day early, because a client's clock may be slow.
    parameters.not_before = now - Duration::from_hours(24);
    parameters.not_after = now + Duration::from_hours(24 * days);
    Ok(parameters)
}
