//! Builds a bucket's client from the settings and the environment. Nothing here uses the network.
//!
//! Without credentials, `object_store` would query the cloud's instance metadata address. That happens only if the
//! settings ask for it.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use klamm_objects::{ObjectStore, Service, StoreConfig};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{DynObjectStore, RetryConfig};

use crate::bucket::Bucket;
use crate::transport::Transport;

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
    let transport = Transport::new(config.ca_file.as_deref());
    if let Some(endpoint) = &config.endpoint {
        transport.client(endpoint)?;
    }
    let opener = Opener { config, environment, transport };
    let client = match config.service {
        Service::Directory => return Ok(None),
        Service::S3 => opener.s3()?,
        Service::Gcs => opener.gcs()?,
        Service::Azure => opener.azure()?,
    };
    Ok(Some(Arc::new(Bucket(client))))
}

struct Opener<'a> {
    config: &'a StoreConfig,
    environment: &'a [(String, String)],
    transport: Transport,
}

/// These retries bridge single failures. The broker itself waits out longer ones.
fn retry() -> RetryConfig {
    RetryConfig { max_retries: 4, retry_timeout: Duration::from_secs(30), ..RetryConfig::default() }
}

impl Opener<'_> {
    /// Returns the options from the variables that start with `prefix`, followed by those from `settings`.
    ///
    /// Each entry of `credentials` is a set of options that is enough to authenticate. `advice` names the usual ones.
    fn options<K: FromStr + PartialEq + Copy>(
        &self,
        prefix: &str,
        settings: &[(K, &Option<String>)],
        credentials: &[&[K]],
        advice: &'static str,
    ) -> Result<Vec<(K, String)>, OpenError> {
        let variables =
            self.environment.iter().filter(|(name, value)| name.starts_with(prefix) && !value.is_empty());
        let parsed = variables
            .filter_map(|(name, value)| Some((name.to_lowercase().parse().ok()?, value.trim().to_owned())));
        let mut options: Vec<(K, String)> = parsed.collect();
        if self.config.secret_key.is_some() {
            options.retain(|(key, _)| !credentials.iter().any(|set| set.contains(key)));
        }
        options.extend(settings.iter().filter_map(|(key, value)| Some((*key, (*value).clone()?))));
        let is_set = |wanted: &K| options.iter().any(|(key, _)| key == wanted);
        if self.config.uses_instance_credentials || credentials.iter().any(|set| set.iter().all(is_set)) {
            Ok(options)
        } else {
            Err(OpenError::NoCredentials(advice))
        }
    }

    fn s3(self) -> Result<Arc<DynObjectStore>, OpenError> {
        use AmazonS3ConfigKey::{
            AccessKeyId, Region, RoleArn, S3Endpoint, SecretAccessKey, Token, WebIdentityTokenFile,
        };
        let StoreConfig { root, endpoint, region, access_key, secret_key, .. } = self.config;
        let options = self.options(
            "AWS_",
            &[(S3Endpoint, endpoint), (Region, region), (Token, &self.config.session_token), (AccessKeyId, access_key), (SecretAccessKey, secret_key)],
            &[&[AccessKeyId, SecretAccessKey], &[AccessKeyId, SecretAccessKey, Token], &[WebIdentityTokenFile, RoleArn]],
            "klamm.remote.storage.access.key and klamm.remote.storage.secret.key, or the variables AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY",
        )?;
        // These values become part of a header, and `object_store` panics if they cannot.
        let mut in_headers = options.iter().filter(|(key, _)| [AccessKeyId, Region, Token].contains(key));
        if let Some((key, _)) =
            in_headers.find(|(_, value)| !value.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            return Err(OpenError::Invalid(format!(
                "{} contains a space or a special character",
                key.as_ref()
            )));
        }
        // Not every compatible server has the request that deletes many objects.
        let builder = AmazonS3Builder::new().with_config(AmazonS3ConfigKey::DisableBulkDelete, "true");
        let builder =
            options.into_iter().fold(builder, |builder, (key, value)| builder.with_config(key, value));
        Ok(Arc::new(
            builder.with_bucket_name(root).with_retry(retry()).with_http_connector(self.transport).build()?,
        ))
    }

    fn gcs(self) -> Result<Arc<DynObjectStore>, OpenError> {
        use GoogleConfigKey::{ApplicationCredentials, BaseUrl, ServiceAccount, ServiceAccountKey};
        let StoreConfig { root, endpoint, secret_key, .. } = self.config;
        let is_file =
            secret_key.as_ref().is_some_and(|key| key.starts_with(['/', '.']) || key.ends_with(".json"));
        let options = self.options(
            "GOOGLE_",
            &[(BaseUrl, endpoint), (if is_file { ServiceAccount } else { ServiceAccountKey }, secret_key)],
            &[&[ServiceAccount], &[ServiceAccountKey], &[ApplicationCredentials]],
            "klamm.remote.storage.secret.key or the variable GOOGLE_APPLICATION_CREDENTIALS to a service account's key file",
        )?;
        let builder =
            GoogleCloudStorageBuilder::new().with_config(GoogleConfigKey::DisableBulkDelete, "true");
        let builder =
            options.into_iter().fold(builder, |builder, (key, value)| builder.with_config(key, value));
        Ok(Arc::new(
            builder.with_bucket_name(root).with_retry(retry()).with_http_connector(self.transport).build()?,
        ))
    }

    fn azure(self) -> Result<Arc<DynObjectStore>, OpenError> {
        use AzureConfigKey::{
            AccessKey, AccountName, AuthorityId, ClientId, ClientSecret, Endpoint, FederatedTokenFile, SasKey,
        };
        let StoreConfig { root, endpoint, access_key, secret_key, .. } = self.config;
        let is_signature = secret_key.as_ref().is_some_and(|key| key.contains('&'));
        let options = self.options(
            "AZURE_",
            &[(Endpoint, endpoint), (AccountName, access_key), (if is_signature { SasKey } else { AccessKey }, secret_key)],
            &[&[AccessKey], &[SasKey], &[ClientId, AuthorityId, ClientSecret], &[ClientId, AuthorityId, FederatedTokenFile]],
            "klamm.remote.storage.access.key to the account's name and klamm.remote.storage.secret.key to its key",
        )?;
        let builder = MicrosoftAzureBuilder::new();
        let builder =
            options.into_iter().fold(builder, |builder, (key, value)| builder.with_config(key, value));
        Ok(Arc::new(
            builder
                .with_container_name(root)
                .with_retry(retry())
                .with_http_connector(self.transport)
                .build()?,
        ))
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
}
