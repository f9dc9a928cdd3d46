//! TLS with libpq's modes. As there, `prefer` and `require` encrypt without verifying the server.

use std::sync::Arc;

use klamm_client::runtime::{Stream, WallMs};
use klamm_security::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use klamm_security::rustls::crypto::{
    WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature,
};
use klamm_security::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use klamm_security::rustls::{self, ClientConfig, DigitallySignedStruct, SignatureScheme};
use klamm_security::stores::Store;
use klamm_security::tls::{Ciphers, Identity};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::error::{PgError, PgResult};
use crate::settings::{Providers, Settings};

/// The message with which a client asks for TLS.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const FILE_BYTES_MAX: u64 = 8 << 20;

pub struct TlsSettings {
    mode: &'static str,
    root_certificate: Option<String>,
    /// The files with the client's certificate and key.
    identity_files: Vec<String>,
    key_password: Option<String>,
}

/// Checks only that the server has the key of its certificate.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl TlsSettings {
    pub fn from_settings(settings: &Settings<'_>, providers: &Providers) -> Self {
        let mode = settings
            .choice("sslmode", &["prefer", "disable", "allow", "require", "verify-ca", "verify-full"]);
        let root_certificate = settings.optional("sslrootcert").map(str::to_owned);
        if mode.starts_with("verify") && root_certificate.is_none() {
            settings.problem(
                "sslrootcert",
                "is required to verify the server; name a file with its certificate authority",
            );
        }
        let mut identity_files = Vec::new();
        for key in ["sslcert", "sslkey"] {
            let Some(path) = settings.optional(key) else { continue };
            providers.check_key_file(path).unwrap_or_else(|error| settings.problem(key, error));
            identity_files.push(path.to_owned());
        }
        Self { mode, root_certificate, identity_files, key_password: settings.password("sslpassword") }
    }

    pub(super) async fn negotiate(
        &self,
        mut stream: Box<dyn Stream>,
        host: &str,
        now: WallMs,
    ) -> PgResult<Box<dyn Stream>> {
        if self.mode == "disable" {
            return Ok(stream);
        }
        stream.write_all(&SSL_REQUEST).await?;
        match stream.read_u8().await? {
            b'S' => {}
            b'N' if matches!(self.mode, "prefer" | "allow") => return Ok(stream),
            b'N' => {
                return Err(PgError::Unusable(format!(
                    "the server does not support TLS, but sslmode is {}",
                    self.mode
                )));
            }
            b'E' => return Err(PgError::Network("the server cannot accept a connection now".to_owned())),
            _ => {
                return Err(PgError::Unusable("another kind of server is listening on this port".to_owned()));
            }
        }
        let name =
            ServerName::try_from(host.to_owned()).map_err(|error| PgError::Unusable(error.to_string()))?;
        let config = self
            .client_config(now)
            .map_err(|error| PgError::Unusable(format!("cannot set up TLS: {error}")))?;
        match tokio_rustls::TlsConnector::from(config).connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Err(PgError::Unusable(format!(
                "the TLS handshake failed: {error}; check sslmode and sslrootcert"
            ))),
            Err(error) => Err(error.into()),
        }
    }

    fn client_config(&self, now: WallMs) -> Result<Arc<ClientConfig>, String> {
        let identity = self.identity(now)?;
        let ciphers = Ciphers::new(&[], &[]).map_err(|(_, problem)| problem)?;
        let Some(path) = &self.root_certificate else {
            let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
            return ciphers
                .client_with(identity.as_ref(), Arc::new(AnyCertificate(algorithms)))
                .map_err(|error| error.to_string());
        };
        let trust = Store::read(&read(path)?, None, None).map_err(|error| format!("{path}: {error}"))?;
        ciphers
            .client(identity.as_ref(), &trust, self.mode == "verify-full")
            .map_err(|error| error.to_string())
    }

    fn identity(&self, now: WallMs) -> Result<Option<Identity>, String> {
        if self.identity_files.is_empty() {
            return Ok(None);
        }
        let bytes =
            self.identity_files.iter().map(|path| read(path)).collect::<Result<Vec<_>, _>>()?.concat();
        let password = self.key_password.as_deref();
        let store = Store::read(&bytes, password, Some(password.unwrap_or_default()))
            .map_err(|error| format!("sslkey: {error}"))?;
        Identity::from_store(&store, now).map(Some)
    }
}

fn read(path: &str) -> Result<Vec<u8>, String> {
    if !std::fs::metadata(path).is_ok_and(|it| it.is_file() && it.len() <= FILE_BYTES_MAX) {
        return Err(format!("{path} is not a file of at most {FILE_BYTES_MAX} bytes"));
    }
    std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
