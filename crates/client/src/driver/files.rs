//! What the client reads of its machine: files and variables that properties name.

use std::io::Read;
use std::path::Path;

use crate::config::Properties;
use crate::error::Error;

/// More than any store or list of authorities; a device named by mistake must not fill the memory.
const FILE_BYTES_MAX: u64 = 8 << 20;

pub(super) fn read(path: impl AsRef<Path>) -> Result<Vec<u8>, String> {
    let (path, mut bytes) = (path.as_ref(), Vec::new());
    match std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
        Ok(count) if count as u64 <= FILE_BYTES_MAX => Ok(bytes),
        Ok(_) => Err(format!("{} is larger than {FILE_BYTES_MAX} bytes", path.display())),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

impl Properties {
    /// Reads a file as [`Properties::parse`] does.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let content = read(&path).map_err(|problem| Error::Config {
            origin: None,
            key: "properties".to_owned(),
            problem,
        })?;
        Self::parse(&path.as_ref().display().to_string(), &content)
    }
}

/// Kafka's config providers (KIP-297).
pub(crate) fn provide(provider: &str, argument: &str) -> Option<Result<String, String>> {
    match provider {
        "env" => Some(std::env::var(argument).map_err(|_| format!("the variable {argument} is not set"))),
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
