//! Reads the local files and environment variables that properties refer to.

use std::io::Read;
use std::path::Path;

use crate::config::Properties;
use crate::error::Error;

/// The size limit for a file. It exceeds any key store or CA bundle, and stops a device file that is named by
/// mistake from filling the memory.
const FILE_BYTES_MAX: u64 = 8 << 20;

pub(super) fn read(path: impl AsRef<Path>) -> Result<Vec<u8>, String> {
    let path = path.as_ref();
    let mut bytes = Vec::new();
    match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(count) if count as u64 <= FILE_BYTES_MAX => Ok(bytes),
        Ok(_) => Err(format!("{} is larger than {FILE_BYTES_MAX} bytes", path.display())),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

impl Properties {
    /// Reads properties from a file, in the format that [`Properties::parse`] accepts.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the file cannot be read or parsed.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let content = read(&path).map_err(|problem| Error::Config {
            origin: None,
            key: "properties".to_owned(),
            problem,
        })?;
        Self::parse(&path.as_ref().display().to_string(), &content)
    }
}

/// Resolves a reference to one of Kafka's config providers (KIP-297). Returns `None` if the provider is
/// unknown or the argument is malformed.
pub(crate) fn resolve_config_provider(provider: &str, argument: &str) -> Option<Result<String, String>> {
    match provider {
        "env" => Some(
            std::env::var(argument).map_err(|_| format!("the environment variable {argument} is not set")),
        ),
        "file" => {
            let (path, key) = argument.rsplit_once(':')?;
            let file = Properties::from_file(path).map_err(|error| error.to_string());
            Some(
                file.and_then(|file| {
                    file.get(key).map(str::to_owned).ok_or(format!("{path} has no key {key}"))
                }),
            )
        }
        _ => None,
    }
}
