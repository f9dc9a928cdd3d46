//! Credentials from a file that can change while the broker runs.
//!
//! The file is opened by its path and compared by its content, so it may be rewritten, renamed or reached through a
//! symbolic link that changes. Errors never quote the content.

pub(crate) mod aws;
pub(crate) mod google;

use std::fmt;
use std::io::{self, Read};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use klamm_util::sync::Poison;
use klamm_util::text::decode_text;
use object_store::{CredentialProvider, StaticCredentialProvider};
use tokio::time::Instant;

use crate::OpenError;

/// A request rereads the file if it has not been read for this long.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);
/// The size limit of a file, in case the path is wrong.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The reason why credentials cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    /// The content does not have the given format.
    #[error("expected {0}")]
    Malformed(&'static str),
    /// A field has no usable value.
    #[error("{0} is missing or invalid")]
    Field(&'static str),
    /// The file lacks the selected profile.
    #[error("there is no profile {0}; check klamm.remote.storage.profile or AWS_PROFILE")]
    NoProfile(String),
    /// The profile obtains its keys by the given means.
    #[error("profiles with {0} are not supported; use a profile that contains its keys")]
    UnsupportedProfile(&'static str),
    /// The external account obtains its token by the given means.
    #[error("external accounts with credential_source.{0} are not supported; use credential_source.file")]
    UnsupportedSource(&'static str),
}

pub(crate) type Provider<C> = Arc<dyn CredentialProvider<Credential = C>>;

struct WatchedFile<C, P> {
    path: String,
    parse: P,
    state: Mutex<FileState<C>>,
}

struct FileState<C> {
    read_at: Instant,
    /// The last content, valid or not. It is `None` if the file was unreadable.
    text: Option<String>,
    /// The last valid credentials.
    provider: Provider<C>,
}

/// Returns a provider that follows the file at `path`, which must be valid now.
pub(crate) fn watch<C: 'static>(
    path: &str,
    parse: impl Fn(&str) -> Result<Provider<C>, CredentialsError> + Send + Sync + 'static,
) -> Result<Provider<C>, OpenError> {
    let failed = |error| OpenError::Credentials(path.to_owned(), error);
    let text = read(path).map_err(failed)?;
    let provider = parse(&text).map_err(failed)?;

    let state = Mutex::new(FileState { read_at: Instant::now(), text: Some(text), provider });
    Ok(Arc::new(WatchedFile { path: path.to_owned(), parse, state }))
}

pub(crate) fn fixed<C: fmt::Debug + Send + Sync + 'static>(credential: C) -> Provider<C> {
    Arc::new(StaticCredentialProvider::new(credential))
}

pub(crate) fn read(path: &str) -> Result<String, CredentialsError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
    }
    Ok(decode_text(&bytes).map_err(io::Error::from)?)
}

/// Returns whether `value` can be part of a header. `object_store` panics on some values that cannot.
pub(crate) fn is_header_word(value: &str) -> bool {
    !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic())
}

async fn read_in_background(path: String) -> Result<String, CredentialsError> {
    tokio::task::spawn_blocking(move || read(&path)).await.map_err(io::Error::other)?
}

impl<C, P: Fn(&str) -> Result<Provider<C>, CredentialsError>> WatchedFile<C, P> {
    fn update(&self, text: Result<String, CredentialsError>) {
        let mut state = self.state.lock().unpoisoned();
        state.read_at = Instant::now();
        if state.text.as_ref() == text.as_ref().ok() {
            return;
        }

        state.text = text.as_ref().ok().cloned();
        match text.and_then(|text| (self.parse)(&text)) {
            Ok(provider) => {
                state.provider = provider;
                tracing::info!(path = self.path, "reloaded the cloud credentials");
            }
            Err(error) => {
                tracing::warn!(path = self.path, %error, "keeping the previous cloud credentials");
            }
        }
    }
}

#[async_trait]
impl<C, P: Fn(&str) -> Result<Provider<C>, CredentialsError> + Send + Sync> CredentialProvider
    for WatchedFile<C, P>
{
    type Credential = C;

    async fn get_credential(&self) -> object_store::Result<Arc<C>> {
        if self.state.lock().unpoisoned().read_at.elapsed() >= REREAD_INTERVAL {
            self.update(read_in_background(self.path.clone()).await);
        }

        let provider = self.state.lock().unpoisoned().provider.clone();
        provider.get_credential().await
    }
}

impl<C, P> fmt::Debug for WatchedFile<C, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WatchedFile")
    }
}
