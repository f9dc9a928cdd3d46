//! TLS with libpq's modes. As there, `prefer` and `require` encrypt without verifying the server.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use klamm_client::runtime::{Stream, WallMs};
use klamm_security::rustls::ClientConfig;
use klamm_security::rustls::pki_types::{CertificateDer, ServerName};
use klamm_security::stores::{Store, StoreError};
use klamm_security::tls::{Ciphers, Identity};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::error::{PgError, PgResult};
use super::parameters::Parameters;
use super::verifier::Verifier;
use super::x509::{end_point_hash, pem_label};
use crate::settings::Providers;

/// The message with which a client asks for TLS.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const FILE_BYTES_MAX: u64 = 8 << 20;
/// The value of `sslrootcert` that stands for the system's authorities.
const SYSTEM: &str = "system";
const LIBPQ_FACTORY: &str = "org.postgresql.ssl.LibPQFactory";
const SYSTEM_FACTORY: &str = "org.postgresql.ssl.DefaultJavaSSLFactory";
const UNVERIFIED_FACTORY: &str = "org.postgresql.ssl.NonValidatingFactory";

#[derive(Clone)]
pub(super) struct TlsSettings {
    mode: &'static str,
    root_certificate: Option<String>,
    /// The files with the client's certificate and key.
    identity_files: Vec<String>,
    key_password: Option<String>,
}

pub(super) struct Channel {
    pub stream: Box<dyn Stream>,
    /// The hash of the server's certificate, if authentication can be bound to it.
    pub binding: Option<Vec<u8>>,
}

/// The reason why the files in the settings do not yield a TLS configuration.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error("{path} is not a file of at most {FILE_BYTES_MAX} bytes")]
    NotSmallFile { path: String },
    #[error("cannot read {path}: {cause}")]
    Unreadable { path: String, cause: std::io::Error },
    #[error("the system has no CA bundle")]
    NoSystemBundle,
    #[error("{path}: {cause}")]
    Authorities { path: String, cause: StoreError },
    #[error(
        "sslpassword does not decrypt sslkey; if the key is encrypted with DES, \
         convert it with openssl pkcs8 -topk8 -v2 aes256"
    )]
    KeyPassword,
    #[error("sslkey: {0}")]
    Key(StoreError),
    #[error("{reason}")]
    Identity { reason: String },
    #[error(transparent)]
    Rustls(klamm_security::rustls::Error),
}

impl TlsSettings {
    pub fn from_parameters(parameters: &Parameters<'_>, providers: &Providers) -> Self {
        parameters.choice(&["gssEncMode", "gssencmode"], &["disable", "allow", "prefer"]);
        parameters.choice(&["sslNegotiation", "sslnegotiation"], &["postgres"]);
        // This parameter of MySQL is often copied into PostgreSQL's URLs, where it cannot turn TLS on.
        parameters.choice(&["useSSL"], &["false"]);

        let factory =
            parameters.choice(&["sslfactory"], &[LIBPQ_FACTORY, SYSTEM_FACTORY, UNVERIFIED_FACTORY]);
        let named_root = parameters.optional(&["sslrootcert"]);
        let root_certificate =
            named_root.or((factory == Some(SYSTEM_FACTORY)).then_some(SYSTEM)).map(str::to_owned);

        let default_mode = match parameters.optional(&["ssl"]).is_some_and(|value| value != "false") {
            _ if named_root == Some(SYSTEM) => "verify-full",
            true if factory == Some(UNVERIFIED_FACTORY) => "require",
            true => "verify-full",
            false => "prefer",
        };
        let modes = ["prefer", "disable", "allow", "require", "verify-ca", "verify-full"];
        let mode = parameters.choice(&["sslmode"], &modes).unwrap_or(default_mode);
        if mode.starts_with("verify") && root_certificate.is_none() {
            parameters.problem(
                &["sslrootcert"],
                "is required to verify the server; name a file with its certificate authority, or use system",
            );
        }
        // Anyone can get a certificate for some name from a public authority.
        if named_root == Some(SYSTEM) && mode != "verify-full" {
            parameters.problem(&["sslmode"], "must be verify-full with sslrootcert=system");
        }

        let mut identity_files = Vec::new();
        for key in ["sslcert", "sslkey"] {
            let Some(path) = parameters.optional(&[key]) else { continue };
            providers.check_key_file(path).unwrap_or_else(|error| parameters.problem(&[key], error));
            identity_files.push(path.to_owned());
        }
        Self { mode, root_certificate, identity_files, key_password: parameters.password(&["sslpassword"]) }
    }

    pub async fn negotiate(&self, mut stream: Box<dyn Stream>, host: &str, now: WallMs) -> PgResult<Channel> {
        if self.mode == "disable" {
            return Ok(Channel { stream, binding: None });
        }

        stream.write_all(&SSL_REQUEST).await?;
        match stream.read_u8().await? {
            b'S' => {}
            b'N' if matches!(self.mode, "prefer" | "allow") => return Ok(Channel { stream, binding: None }),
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
            Ok(stream) => {
                let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let binding = certificate.and_then(|certificate| end_point_hash(certificate));
                Ok(Channel { stream: Box::new(stream), binding })
            }
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => Err(PgError::Unusable(format!(
                "the TLS handshake failed: {error}; check sslmode and sslrootcert"
            ))),
            Err(error) => Err(error.into()),
        }
    }

    fn client_config(&self, now: WallMs) -> Result<Arc<ClientConfig>, SetupError> {
        let identity = self.identity(now)?;
        let ciphers = Ciphers::new(&[], &[]).expect("the default protocols and cipher suites are supported");
        let trusted = self.root_certificate.as_deref().map(trusted_certificates).transpose()?;
        let verifier = Verifier::new(trusted, self.mode == "verify-full");
        ciphers.client_with(identity.as_ref(), Arc::new(verifier)).map_err(SetupError::Rustls)
    }

    fn identity(&self, now: WallMs) -> Result<Option<Identity>, SetupError> {
        if self.identity_files.is_empty() {
            return Ok(None);
        }
        let bytes =
            self.identity_files.iter().map(|path| read(path)).collect::<Result<Vec<_>, _>>()?.concat();
        let password = self.key_password.as_deref();
        let store =
            Store::read(&bytes, password, Some(password.unwrap_or_default())).map_err(
                |error| match error {
                    StoreError::KeyPassword => SetupError::KeyPassword,
                    error => SetupError::Key(error),
                },
            )?;
        Identity::from_store(&store, now)
            .map(Some)
            .map_err(|error| SetupError::Identity { reason: error.to_string() })
    }
}

fn trusted_certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, SetupError> {
    if path == SYSTEM {
        let certificates = rustls_native_certs::load_native_certs().certs;
        return Some(certificates).filter(|all| !all.is_empty()).ok_or(SetupError::NoSystemBundle);
    }
    let store = Store::read(&read(path)?, None, None)
        .map_err(|cause| SetupError::Authorities { path: path.to_owned(), cause })?;
    Ok(store.certificates)
}

/// Reads a file. A certificate or key in DER is returned as PEM.
fn read(path: &str) -> Result<Vec<u8>, SetupError> {
    if !std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() <= FILE_BYTES_MAX) {
        return Err(SetupError::NotSmallFile { path: path.to_owned() });
    }
    let bytes =
        std::fs::read(path).map_err(|cause| SetupError::Unreadable { path: path.to_owned(), cause })?;

    let Some(label) = pem_label(&bytes) else { return Ok(bytes) };
    Ok(format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(bytes)).into())
}
