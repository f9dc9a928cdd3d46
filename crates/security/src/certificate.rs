//! Extracts the subject (in Java's format), the names and the validity period from an X.509 certificate.

use core::net::IpAddr;
use std::collections::BTreeSet;

use klamm_protocol::time::WallMs;
use klamm_util::ordered::CollectOrdered;
use x509_parser::asn1_rs::{Tag, ToDer};
use x509_parser::prelude::{
    AttributeTypeAndValue, FromDer, GeneralName, X509Certificate, X509Name, X509Version,
};
use x509_parser::time::ASN1Time;

/// The parsed fields of one certificate. Nothing here is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject in RFC 2253 form, exactly as Java formats it.
    pub subject: String,
    /// The subject's last common name.
    pub common_name: Option<String>,
    /// The host names and IP addresses among the subject alternative names.
    pub names: BTreeSet<String>,
    pub(crate) is_version_3: bool,
    pub(crate) issuer: String,
    pub(crate) public_key: Vec<u8>,
    not_before: ASN1Time,
    not_after: ASN1Time,
}

/// The error for a certificate that is used outside its validity period.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ValidityError {
    #[error("the certificate of {subject} expired on {not_after}; renew it")]
    Expired { subject: String, not_after: ASN1Time },
    #[error("the certificate of {subject} is not valid until {not_before}; check this machine's clock")]
    NotYetValid { subject: String, not_before: ASN1Time },
}

impl Certificate {
    /// Parses a DER-encoded certificate. Returns `None` if `der` is not a certificate.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let alternatives = parsed.subject_alternative_name().ok()?;
        let names = alternatives
            .iter()
            .flat_map(|extension| &extension.value.general_names)
            .filter_map(host_name_or_ip);

        Some(Self {
            subject: format_distinguished_name(parsed.subject()),
            common_name: parsed.subject().iter_common_name().last().and_then(attribute_text),
            names: names.collect_ordered(),
            is_version_3: parsed.version() == X509Version::V3,
            issuer: format_distinguished_name(parsed.issuer()),
            public_key: parsed.public_key().raw.to_vec(),
            not_before: parsed.validity().not_before,
            not_after: parsed.validity().not_after,
        })
    }

    /// Returns the time at which the certificate expires.
    #[must_use]
    pub fn expires_at(&self) -> WallMs {
        WallMs(self.not_after.timestamp().saturating_mul(1_000))
    }

    /// Checks that the certificate is valid at `now`.
    ///
    /// # Errors
    /// Fails if the certificate has expired or is not valid yet.
    pub fn check_dates(&self, now: WallMs) -> Result<(), ValidityError> {
        let now_seconds = now.0 / 1_000;
        if now_seconds > self.not_after.timestamp() {
            Err(ValidityError::Expired { subject: self.subject.clone(), not_after: self.not_after })
        } else if now_seconds < self.not_before.timestamp() {
            Err(ValidityError::NotYetValid { subject: self.subject.clone(), not_before: self.not_before })
        } else {
            Ok(())
        }
    }
}

fn host_name_or_ip(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match <[u8; 4]>::try_from(*bytes) {
            Ok(octets) => Some(IpAddr::from(octets).to_string()),
            Err(_) => Some(IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?).to_string()),
        },
        _ => None,
    }
}

fn format_distinguished_name(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> =
        name.iter().map(|part| part.iter().map(format_attribute).collect::<Vec<_>>().join("+")).collect();
    parts.reverse();
    parts.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let id = attribute.attr_type().to_id_string();
    let keyword = match id.as_str() {
        "2.5.4.3" => "CN",
        "2.5.4.6" => "C",
        "2.5.4.7" => "L",
        "2.5.4.8" => "ST",
        "2.5.4.9" => "STREET",
        "2.5.4.10" => "O",
        "2.5.4.11" => "OU",
        "0.9.2342.19200300.100.1.1" => "UID",
        "0.9.2342.19200300.100.1.25" => "DC",
        other => other,
    };

    let mut formatted = format!("{keyword}=");
    // A value without a keyword or without text is written as its encoding, in hexadecimal.
    let Some(text) = attribute_text(attribute).filter(|_| keyword != id) else {
        formatted.push('#');
        formatted += &hex::encode(attribute.attr_value().to_der_vec().unwrap_or_default());
        return formatted;
    };

    // Leading and trailing spaces are escaped.
    let inner =
        text.len() - text.trim_start_matches([' ', '\r']).len()..text.trim_end_matches([' ', '\r']).len();
    for (index, character) in text.char_indices() {
        match character {
            '\0' => formatted.push_str("\\00"),
            _ if ",=+<>#;\"\\".contains(character) || !inner.contains(&index) => {
                formatted.extend(['\\', character])
            }
            _ => formatted.push(character),
        }
    }
    formatted
}

fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    match value.tag() {
        Tag::BmpString => String::from_utf16(
            &value.data.as_chunks().0.iter().map(|pair| u16::from_be_bytes(*pair)).collect::<Vec<_>>(),
        )
        .ok(),
        Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}
