//! Builds the client for Google Cloud Storage.

use object_store::gcp::GoogleConfigKey::{
    ApplicationCredentials, BaseUrl, DisableBulkDelete, ServiceAccount, ServiceAccountKey,
};
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder};
use serde_json::Value;

use super::{OpenError, Opener, retry};
use crate::credentials::{self, google};

const ADVICE: &str = "klamm.remote.storage.credentials.file or the variable GOOGLE_APPLICATION_CREDENTIALS to a \
    service account's key file";

impl Opener<'_> {
    pub(super) fn gcs(&self) -> Result<GoogleCloudStorage, OpenError> {
        let config = self.config;
        let is_file = config
            .secret_key
            .as_ref()
            .is_some_and(|key| key.starts_with(['/', '.']) || key.ends_with(".json"));
        let options = self.options(
            "GOOGLE_",
            &[
                (BaseUrl, &config.endpoint),
                (if is_file { ServiceAccount } else { ServiceAccountKey }, &config.secret_key),
                (ServiceAccount, &config.credentials_file),
            ],
            &[&[ServiceAccount], &[ServiceAccountKey], &[ApplicationCredentials]],
        );
        if !options.has_credentials {
            return Err(OpenError::NoCredentials(ADVICE));
        }

        let mut builder = GoogleCloudStorageBuilder::new().with_config(DisableBulkDelete, "true");
        let mut text = String::new();
        if let Some(key) = options.get(ServiceAccountKey) {
            let provider = google::parse(key, None, &self.transport);
            builder = builder.with_credentials(
                provider.map_err(|error| OpenError::Credentials("the secret key".to_owned(), error))?,
            );
            text = key.to_owned();
        } else if let Some(path) = options.get(ServiceAccount).or(options.get(ApplicationCredentials)) {
            let transport = self.transport.clone();
            let file = path.to_owned();
            builder = builder.with_credentials(credentials::watch(path, move |text| {
                google::parse(text, Some(&file), &transport)
            })?);
            text = credentials::read(path).unwrap_or_default();
        }

        // The key files of emulators name their server.
        if let Some(url) = serde_json::from_str::<Value>(&text).unwrap_or_default()["gcs_base_url"].as_str() {
            builder = builder.with_config(BaseUrl, url);
        }
        for (key, value) in options.values {
            if ![ServiceAccount, ServiceAccountKey, ApplicationCredentials].contains(&key) {
                builder = builder.with_config(key, value);
            }
        }
        Ok(builder
            .with_bucket_name(&config.root)
            .with_retry(retry())
            .with_client_options(crate::transport::Transport::options())
            .with_http_connector(self.transport.clone())
            .build()?)
    }
}
