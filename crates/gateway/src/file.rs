//! Reads the gateway's file, and the secret files that it names.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use klamm_admin::toml_file::{Problem, Problems};
use klamm_http::{PortSettings, PortSettingsError};
use klamm_util::text::decode_text;

use crate::settings::{EndpointSettings, KEY_STORE, Settings};
use crate::signature::{Scheme, Verifier};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// A file whose settings are valid.
pub struct GatewayFile {
    /// Its contents.
    pub settings: Settings,
    pub(crate) path: PathBuf,
}

/// The reason why a file cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum FileError {
    #[error("cannot read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{}", problems.in_file(&path.display().to_string()))]
    Faulty { path: PathBuf, problems: Problems },
}

impl GatewayFile {
    /// Reads the file, but not its secrets.
    ///
    /// # Errors
    /// Fails if it cannot be read or is faulty.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        let path = path.to_owned();
        match read_text(&path).map(|text| text.parse()) {
            Ok(Ok(settings)) => Ok(Self { settings, path }),
            Ok(Err(problems)) => Err(FileError::Faulty { path, problems }),
            Err(source) => Err(FileError::Unreadable { path, source }),
        }
    }

    /// Opens the key store, if the file has one.
    ///
    /// # Errors
    /// Fails if it cannot be used.
    pub fn port_settings(&self) -> Result<PortSettings, PortSettingsError> {
        let mut properties = self.settings.tls.clone();
        if let Some(location) = properties.get_mut(KEY_STORE) {
            *location = self.resolve(location).display().to_string();
        }
        PortSettings::from_properties(&properties)
    }

    /// Returns a verifier for each endpoint.
    ///
    /// # Errors
    /// Fails with every secret that is missing or unsuitable.
    pub fn read_secrets(&self) -> Result<Vec<Verifier>, FileError> {
        let mut problems = Vec::new();
        let mut verifiers: Vec<Verifier> = Vec::new();
        for endpoint in &self.settings.endpoints {
            let line = endpoint.secret_file.as_ref().map(|file| file.line);
            let problem = |reason: &str| {
                Problem::new(line, format_args!("the secret-file of [{}] {reason}", endpoint.label()))
            };
            match self.read_verifier(endpoint) {
                Ok(verifier) if verifiers.iter().any(|other| accept_the_same_token(&verifier, other)) => {
                    problems.push(problem(
                        "shares a secret with the other endpoint of that name, so viewers could write",
                    ));
                }
                Ok(verifier) => verifiers.push(verifier),
                Err(reason) => problems.push(problem(&reason)),
            }
        }
        Problems::check(problems).map(|()| verifiers).map_err(|problems| self.faulty(problems))
    }

    pub(crate) fn faulty(&self, problems: Problems) -> FileError {
        FileError::Faulty { path: self.path.clone(), problems }
    }

    /// The reason does not repeat the path, because that may be a misplaced secret.
    fn read_verifier(&self, endpoint: &EndpointSettings) -> Result<Verifier, String> {
        let secrets =
            endpoint.secret_file.as_ref().map(|file| read_text(&self.resolve(&file.path))).transpose();
        let secrets = secrets.map_err(|error| {
            format!("cannot be read: {error}; a relative path starts at this file's directory")
        })?;
        Verifier::new(&endpoint.scheme, &secrets.unwrap_or_default()).map_err(|error| error.to_string())
    }

    fn resolve(&self, path: &str) -> PathBuf {
        self.path.parent().unwrap_or(&self.path).join(path)
    }
}

fn accept_the_same_token(one: &Verifier, other: &Verifier) -> bool {
    matches!(one.scheme(), Scheme::Token { .. })
        && one.scheme() == other.scheme()
        && one.shared_secrets(other).any(|is_shared| is_shared)
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is larger than 1 MiB"));
    }
    Ok(decode_text(&bytes)?)
}
