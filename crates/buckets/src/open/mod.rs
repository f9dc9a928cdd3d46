//! Builds a bucket's client from the settings and the environment. Nothing here uses the network.
//!
//! Without credentials, `object_store` would query the cloud's instance metadata address. That happens only if the
//! settings ask for it.

mod azure;
mod gcs;
pub(crate) mod msk;
mod s3;

use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use klamm_client::runtime::{Runtime as Network, TokioRuntime};
use klamm_client::wire::Proxies;
use klamm_objects::{ObjectStore, Service, StoreConfig};
use object_store::RetryConfig;
use tokio::runtime::{Handle, Runtime};

use crate::bucket::{Bucket, Client};
use crate::credentials::{CredentialsError, is_header_word};
use crate::transport::Transport;

/// Hashing and encrypting a part takes milliseconds, so requests do not run on the threads that serve clients.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .worker_threads(2)
        .thread_name("klamm-bucket")
        .enable_all()
        .build()
        .expect("the process can start threads")
});

/// The reason why a store's settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Neither the settings nor the environment have credentials.
    #[error(
        "there are no credentials; set {0}, or set klamm.remote.storage.credentials=instance to use the machine's role"
    )]
    NoCredentials(&'static str),
    /// The endpoint or the certificate authorities are invalid.
    #[error("check klamm.remote.storage.endpoint and klamm.remote.storage.ca.file")]
    Endpoint(#[from] klamm_client::Error),
    /// The environment offers a container's role, which the settings do not allow.
    #[error(
        "there are no credentials; set klamm.remote.storage.credentials=instance to use the role from EKS Pod Identity or ECS"
    )]
    ContainerRole,
    /// The credentials in the given place are unusable.
    #[error("cannot use the credentials in {0}")]
    Credentials(String, #[source] CredentialsError),
    /// The proxy's URL is invalid.
    #[error(
        "klamm.remote.storage.proxy must be none or http://[USER:PASSWORD@]HOST:PORT, with special characters percent-encoded"
    )]
    Proxy,
    /// The given setting has no meaning for this service.
    #[error("klamm.remote.storage.{0} applies only to S3; remove it")]
    OnlyForS3(&'static str),
    /// The given setting contradicts something else.
    #[error("klamm.remote.storage.{0} cannot be combined with {1}")]
    Conflict(&'static str, &'static str),
    /// Objects of the storage class must be restored before they can be read.
    #[error("objects of the class {0} cannot be read at once; choose another klamm.remote.storage.class")]
    ArchiveClass(String),
    /// The given setting cannot be sent in a header.
    #[error("klamm.remote.storage.{0} contains a space or a special character")]
    SpecialCharacter(&'static str),
    /// The service's client has rejected the settings.
    #[error("{0}")]
    Invalid(String),
}

impl From<object_store::Error> for OpenError {
    fn from(error: object_store::Error) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// Returns a client for the bucket, or `None` if the store is a directory. Settings take precedence over the variables
/// in `environment`.
pub fn open(
    config: &StoreConfig,
    environment: &[(String, String)],
) -> Result<Option<Arc<dyn ObjectStore>>, OpenError> {
    if config.service == Service::Directory {
        return Ok(None);
    }

    let _entered = RUNTIME.enter();
    Ok(Some(Arc::new(open_bucket(config, environment, Arc::new(TokioRuntime::current()))?)))
}

/// Like [`open`] for a store that is no directory, but runs on the current runtime and connects through `network`.
pub fn open_through(
    config: &StoreConfig,
    environment: &[(String, String)],
    network: Arc<dyn Network>,
) -> Result<Arc<dyn ObjectStore>, OpenError> {
    Ok(Arc::new(open_bucket(config, environment, network)?))
}

pub(crate) fn open_bucket(
    config: &StoreConfig,
    environment: &[(String, String)],
    network: Arc<dyn Network>,
) -> Result<Bucket, OpenError> {
    validate(config)?;
    let class = config.class.as_deref().map(|class| storage_class(config.service, class)).transpose()?;

    let proxies = Proxies::new(config.proxy.as_deref(), environment).ok_or(OpenError::Proxy)?;
    let transport = Transport::new(config.ca_file.as_deref(), proxies, network);
    if let Some(endpoint) = &config.endpoint {
        transport.validate(endpoint)?;
    }

    let opener = Opener { config, environment, transport };
    let client: Arc<dyn Client> = match config.service {
        Service::Directory => unreachable!("a directory is not a bucket"),
        Service::S3 => Arc::new(opener.s3()?),
        Service::Gcs => Arc::new(opener.gcs()?),
        Service::Azure => Arc::new(opener.azure(class.as_deref())?),
    };
    Ok(Bucket::new(client, config.service, class, Handle::current()))
}

/// Rejects the settings that would have no effect, or cannot be sent.
fn validate(config: &StoreConfig) -> Result<(), OpenError> {
    let is_s3 = config.service == Service::S3;
    for (name, is_set) in [
        ("profile", config.profile.is_some()),
        ("kms.key", config.kms_key.is_some()),
        ("path.style", config.is_path_style.is_some()),
        ("checksum", config.checksum.is_some()),
    ] {
        if is_set && !is_s3 {
            return Err(OpenError::OnlyForS3(name));
        }
    }

    let has_keys = config.secret_key.is_some() || (is_s3 && config.access_key.is_some());
    for (name, value) in [("credentials.file", &config.credentials_file), ("profile", &config.profile)] {
        if value.is_some() && has_keys {
            return Err(OpenError::Conflict(name, "keys in the settings"));
        }
    }

    for (name, value) in [("class", &config.class), ("kms.key", &config.kms_key)] {
        if value.as_ref().is_some_and(|value| !is_header_word(value)) {
            return Err(OpenError::SpecialCharacter(name));
        }
    }
    Ok(())
}

/// Returns the service's spelling of a class. Unknown names pass, because compatible servers define their own.
fn storage_class(service: Service, name: &str) -> Result<String, OpenError> {
    let mut class = name.to_ascii_uppercase();
    // Google's ARCHIVE can be read at once.
    if service != Service::Gcs && matches!(class.as_str(), "GLACIER" | "DEEP_ARCHIVE" | "ARCHIVE") {
        return Err(OpenError::ArchiveClass(name.to_owned()));
    }

    if service == Service::Azure {
        class[1..].make_ascii_lowercase();
    }
    Ok(class)
}

/// The options for a service's builder. A later value replaces an earlier one.
struct Options<K> {
    values: Vec<(K, String)>,
    has_credentials: bool,
}

impl<K: PartialEq> Options<K> {
    fn get(&self, wanted: K) -> Option<&str> {
        self.values.iter().rfind(|(key, _)| *key == wanted).map(|(_, value)| value.as_str())
    }
}

struct Opener<'a> {
    config: &'a StoreConfig,
    environment: &'a [(String, String)],
    transport: Transport,
}

/// These retries bridge single failures. Uploads and the broker wait out longer ones.
pub(crate) fn retry() -> RetryConfig {
    RetryConfig { max_retries: 4, retry_timeout: Duration::from_secs(30), ..RetryConfig::default() }
}

impl Opener<'_> {
    /// Returns the options from the variables that start with `prefix`, followed by those from `settings`.
    ///
    /// Each entry of `credentials` is a set of options that is enough to authenticate.
    fn options<K: FromStr + PartialEq + Copy>(
        &self,
        prefix: &str,
        settings: &[(K, &Option<String>)],
        credentials: &[&[K]],
    ) -> Options<K> {
        let variables =
            self.environment.iter().filter(|(name, value)| name.starts_with(prefix) && !value.is_empty());
        let parsed = variables
            .filter_map(|(name, value)| Some((name.to_lowercase().parse().ok()?, value.trim().to_owned())));
        let mut options: Vec<(K, String)> = parsed.collect();

        if self.config.secret_key.is_some() || self.config.credentials_file.is_some() {
            options.retain(|(key, _)| !credentials.iter().any(|set| set.contains(key)));
        }
        options.extend(settings.iter().filter_map(|(key, value)| Some((*key, (*value).clone()?))));

        let is_set = |wanted: &K| options.iter().any(|(key, _)| key == wanted);
        let has_credentials =
            self.config.uses_instance_credentials || credentials.iter().any(|set| set.iter().all(is_set));
        Options { values: options, has_credentials }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_needs_complete_credentials() {
        let variables = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let config = |url| StoreConfig {
            endpoint: Some("http://127.0.0.1:1".to_owned()),
            ..StoreConfig::from_url(url).unwrap()
        };
        for url in ["s3://b", "gs://b", "az://b"] {
            assert!(matches!(open(&config(url), &variables[..1]), Err(OpenError::NoCredentials(_))), "{url}");
        }
        assert!(open(&config("s3://b"), &variables).is_ok());
    }

    #[test]
    fn half_an_identity_does_not_become_the_machines_role() {
        let config =
            StoreConfig { uses_instance_credentials: true, ..StoreConfig::from_url("s3://b").unwrap() };
        for name in [
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ] {
            let error = open(&config, &[(name.to_owned(), "http://127.0.0.1:1".to_owned())]).err().unwrap();
            assert!(error.to_string().contains(&format!("{name} works only with")), "{error}");
        }
    }
}
