//! TLS by Kafka's properties, and its failures in words that name the property to set.

use std::io;

use klamm_protocol::time::WallMs;
use klamm_security::rustls::pki_types::ServerName;
use klamm_security::rustls::{self, AlertDescription, CertificateError};
use klamm_security::stores::Store;
use klamm_security::tls::{Ciphers, Identity};
use tokio_rustls::TlsConnector;

use super::files;
use super::runtime::Stream;
use crate::config::Values;
use crate::core::metadata::Address;
use crate::error::Error;

/// Where Debian, Red Hat, SUSE, and Alpine with macOS keep the authorities that the system trusts.
const SYSTEM_STORES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

pub(super) struct Tls(TlsConnector);

impl Tls {
    pub(super) fn of(values: &Values, now: WallMs) -> Result<Self, Error> {
        // Old files list versions beside these that Java has switched off as well.
        let is_allowed = |name: &&str| {
            *name == "TLSv1.2" || *name == "TLSv1.3" && values.text("ssl.protocol") != "TLSv1.2"
        };
        let protocols: Vec<_> =
            values.list("ssl.enabled.protocols").filter(is_allowed).map(str::to_owned).collect();
        if protocols.is_empty() {
            return Err(values.error("ssl.enabled.protocols", "leaves neither TLSv1.2 nor TLSv1.3"));
        }
        let suites: Vec<_> = values.list("ssl.cipher.suites").map(str::to_owned).collect();
        let ciphers =
            Ciphers::new(&protocols, &suites).map_err(|(key, problem)| values.error(key, problem))?;
        let checks_name = values.text("ssl.endpoint.identification.algorithm") == "https";
        if !checks_name {
            tracing::warn!(
                "ssl.endpoint.identification.algorithm is empty: any trusted certificate passes for any broker"
            );
        }
        let config = ciphers.client(identity(values, now)?.as_ref(), &trust(values)?, checks_name);
        Ok(Self(config.map_err(|error| values.error("ssl.truststore.location", error))?.into()))
    }

    pub(super) async fn wrap(
        &self,
        stream: Box<dyn Stream>,
        address: &Address,
    ) -> Result<Box<dyn Stream>, Error> {
        let advice = " during the TLS handshake; if the port speaks plaintext, set security.protocol to PLAINTEXT or SASL_PLAINTEXT";
        let explained = |error| explain(&address.to_string(), &error, advice);
        let name =
            ServerName::try_from(address.host.to_string()).map_err(io::Error::other).map_err(explained)?;
        Ok(Box::new(self.0.connect(name, stream).await.map_err(explained)?))
    }
}

/// The first of `keys` that is given, and what all of them hold or name.
fn content<'a>(values: &Values, keys: &[&'a str]) -> Result<Option<(&'a str, Vec<u8>)>, Error> {
    let mut found: Option<(&str, Vec<u8>)> = None;
    for (key, value) in keys.iter().filter_map(|key| Some((*key, values.optional(key)?))) {
        let bytes = if key.ends_with(".location") {
            files::read(value).map_err(|problem| values.error(key, problem))?
        } else {
            value.into()
        };
        found.get_or_insert((key, Vec::new())).1.extend(bytes);
    }
    Ok(found)
}

fn trust(values: &Values) -> Result<Store, Error> {
    let location = "ssl.truststore.location";
    let of_system = || {
        let mut paths = std::env::var("SSL_CERT_FILE").into_iter().chain(SYSTEM_STORES.map(str::to_owned));
        Some((location, paths.find_map(|path| files::read(path).ok())?))
    };
    let found = content(values, &[location, "ssl.truststore.certificates"])?.or_else(of_system);
    let (key, bytes) = found
        .ok_or_else(|| values.error(location, "is not set, and the system has no list of authorities"))?;
    Store::read(&bytes, values.optional("ssl.truststore.password"), None)
        .map_err(|error| values.error(key, error))
}

fn identity(values: &Values, now: WallMs) -> Result<Option<Identity>, Error> {
    let keys = [
        "ssl.keystore.location",
        "ssl.keystore.key",
        "ssl.keystore.certificate.chain",
        "ssl.key.location",
        "ssl.certificate.location",
    ];
    let Some((key, bytes)) = content(values, &keys)? else { return Ok(None) };
    let password = values.optional("ssl.keystore.password");
    let key_password = values.optional("ssl.key.password").or(password).unwrap_or_default();
    let store =
        Store::read(&bytes, password, Some(key_password)).map_err(|error| values.error(key, error))?;
    Identity::of(&store, now).map(Some).map_err(|problem| values.error(key, problem))
}

/// Why a connection ended; `advice` is for one that was just closed.
pub(super) fn explain(address: &str, error: &io::Error, advice: &str) -> Error {
    use AlertDescription::{
        BadCertificate, CertificateExpired, CertificateRequired, CertificateUnknown, DecryptError, UnknownCA,
    };
    use CertificateError::{BadSignature, NotValidForName, NotValidForNameContext, Other, UnknownIssuer};
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage, PeerIncompatible};
    let address = address.to_owned();
    let reason = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(InvalidCertificate(UnknownIssuer | BadSignature | Other(_))) => {
            "its certificate is not trusted: name its authority in ssl.truststore.location".to_owned()
        }
        Some(InvalidCertificate(why @ (NotValidForName | NotValidForNameContext { .. }))) => {
            format!(
                "{why}: connect by a name that it has, or set ssl.endpoint.identification.algorithm empty"
            )
        }
        Some(InvalidCertificate(why)) => format!("its certificate is not accepted: {why}"),
        Some(AlertReceived(
            why @ (BadCertificate | CertificateExpired | CertificateRequired | CertificateUnknown
            | DecryptError | UnknownCA),
        )) => {
            format!("it wants a client certificate that it trusts ({why:?}): see ssl.keystore.location")
        }
        Some(
            PeerIncompatible(_)
            | AlertReceived(AlertDescription::HandshakeFailure | AlertDescription::ProtocolVersion),
        ) => {
            format!("{error}: see ssl.enabled.protocols, ssl.cipher.suites and ssl.keystore.location")
        }
        Some(InvalidMessage(_)) if !advice.is_empty() => {
            "the port speaks no TLS, but HTTP or other plaintext: see bootstrap.servers and security.protocol"
                .to_owned()
        }
        _ => return Error::connection_ended(&address, error, advice),
    };
    Error::NotLetIn { address, reason }
}
