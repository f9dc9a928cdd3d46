//! Configures TLS from Kafka's properties, and turns TLS failures into errors that name the property to
//! change.

use std::io;

use klamm_protocol::time::WallMs;
use klamm_security::rustls::pki_types::ServerName;
use klamm_security::rustls::{self, AlertDescription, CertificateError};
use klamm_security::stores::Store;
use klamm_security::tls::{Ciphers, Identity};
use tokio_rustls::TlsConnector;

use super::files;
use super::runtime::Stream;
use crate::config::{ConfigValues, Key};
use crate::core::metadata::Address;
use crate::error::Error;

pub(super) struct Tls(TlsConnector);

impl Tls {
    pub(super) fn of(values: &ConfigValues, now: WallMs) -> Result<Self, Error> {
        // Old configuration files also list earlier TLS versions. They are ignored, because Java has disabled
        // them too.
        let is_allowed = |name: &&str| {
            *name == "TLSv1.2" || *name == "TLSv1.3" && values.text(Key::SslProtocol) != "TLSv1.2"
        };
        let protocols: Vec<_> =
            values.list(Key::SslEnabledProtocols).filter(is_allowed).map(str::to_owned).collect();
        if protocols.is_empty() {
            return Err(values.error(Key::SslEnabledProtocols, "must enable TLSv1.2 or TLSv1.3"));
        }

        let suites: Vec<_> = values.list(Key::SslCipherSuites).map(str::to_owned).collect();
        let ciphers =
            Ciphers::new(&protocols, &suites).map_err(|error| values.error(Key::SslCipherSuites, error))?;

        let verify_hostname = values.text(Key::SslEndpointIdentificationAlgorithm) == "https";
        if !verify_hostname {
            tracing::warn!(
                "ssl.endpoint.identification.algorithm is empty, so host names are not verified and \
                 any trusted certificate is accepted for any broker"
            );
        }

        let config = ciphers.client(identity(values, now)?.as_ref(), &trust_store(values)?, verify_hostname);
        Ok(Self(config.map_err(|error| values.error(Key::SslTruststoreLocation, error))?.into()))
    }

    /// `if_plaintext` says what to do if the port does not use TLS.
    pub(super) async fn wrap(
        &self,
        stream: Box<dyn Stream>,
        address: &Address,
        if_plaintext: &str,
    ) -> Result<Box<dyn Stream>, Error> {
        let explained = |error: io::Error| match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => Error::NotLetIn {
                address: address.to_string(),
                reason: format!(
                    "the port responded with HTTP or another plaintext protocol instead of TLS; {if_plaintext}"
                ),
            },
            _ => {
                let advice = format!(" during the TLS handshake; if the port uses plaintext, {if_plaintext}");
                explain(&address.to_string(), &error, &advice)
            }
        };
        let name =
            ServerName::try_from(address.host.to_string()).map_err(io::Error::other).map_err(explained)?;
        Ok(Box::new(self.0.connect(name, stream).await.map_err(explained)?))
    }
}

/// Concatenates the values of all `keys` that are set, reading the file for each `.location` key. Returns the
/// bytes together with the first key that is set.
fn read_store_bytes(values: &ConfigValues, keys: &[Key]) -> Result<Option<(Key, Vec<u8>)>, Error> {
    let mut store: Option<(Key, Vec<u8>)> = None;
    for (key, value) in keys.iter().filter_map(|key| Some((*key, values.optional(*key)?))) {
        let bytes = if key.name().ends_with(".location") {
            files::read(value).map_err(|problem| values.error(key, problem))?
        } else {
            value.into()
        };
        let (_, content) = store.get_or_insert((key, Vec::new()));
        content.extend(bytes);
    }
    Ok(store)
}

fn trust_store(values: &ConfigValues) -> Result<Store, Error> {
    let location = Key::SslTruststoreLocation;
    let Some((key, bytes)) = read_store_bytes(values, &[location, Key::SslTruststoreCertificates])? else {
        let system = rustls_native_certs::load_native_certs();
        if system.certs.is_empty() {
            let cause = system.errors.first().map(|error| format!(": {error}")).unwrap_or_default();
            return Err(
                values.error(location, format!("is not set, and no system CA bundle was found{cause}"))
            );
        }
        return Ok(Store { keys: Vec::new(), certificates: system.certs });
    };
    Store::read(&bytes, values.optional(Key::SslTruststorePassword), None)
        .map_err(|error| values.error(key, error))
}

fn identity(values: &ConfigValues, now: WallMs) -> Result<Option<Identity>, Error> {
    let keys = [
        Key::SslKeystoreLocation,
        Key::SslKeystoreKey,
        Key::SslKeystoreCertificateChain,
        Key::SslKeyLocation,
        Key::SslCertificateLocation,
    ];
    let Some((key, bytes)) = read_store_bytes(values, &keys)? else { return Ok(None) };
    let password = values.optional(Key::SslKeystorePassword);
    let key_password = values.optional(Key::SslKeyPassword).or(password).unwrap_or_default();
    let store =
        Store::read(&bytes, password, Some(key_password)).map_err(|error| values.error(key, error))?;
    Identity::from_store(&store, now).map(Some).map_err(|problem| values.error(key, problem))
}

/// Converts the I/O error that ended a connection into an [`Error`]. `advice` is appended if the peer simply
/// closed the connection.
pub(super) fn explain(address: &str, error: &io::Error, advice: &str) -> Error {
    use AlertDescription::{
        BadCertificate, CertificateExpired, CertificateRequired, CertificateUnknown, DecryptError, UnknownCA,
    };
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, Other, UnknownIssuer};
    use rustls::Error::{AlertReceived, InvalidCertificate, PeerIncompatible};

    let address = address.to_owned();
    let reason = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(InvalidCertificate(UnknownIssuer | BadSignature | Other(_))) => {
            "the server's certificate is not trusted; add its certificate authority to \
             ssl.truststore.location"
                .to_owned()
        }
        Some(InvalidCertificate(cause @ (NotValidForName | NotValidForNameContext { .. }))) => {
            format!(
                "{cause}; connect with a host name that the certificate lists, or set \
                 ssl.endpoint.identification.algorithm to an empty value"
            )
        }
        Some(InvalidCertificate(cause)) => format!("the server's certificate is invalid: {cause}"),
        Some(AlertReceived(
            cause @ (BadCertificate | CertificateExpired | CertificateRequired | CertificateUnknown
            | DecryptError | UnknownCA),
        )) => {
            format!(
                "the server requires a client certificate that it trusts ({cause:?}); check \
                 ssl.keystore.location"
            )
        }
        Some(
            PeerIncompatible(_)
            | AlertReceived(AlertDescription::HandshakeFailure | AlertDescription::ProtocolVersion),
        ) => {
            format!("{error}; check ssl.enabled.protocols, ssl.cipher.suites and ssl.keystore.location")
        }
        _ => return Error::connection_ended(&address, error, advice),
    };
    Error::NotLetIn { address, reason }
}
