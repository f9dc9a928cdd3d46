//! Gives the Kafka client the AWS keys that an S3 bucket would use, for MSK's IAM access control.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::{Arc, Mutex};

use klamm_client::Error;
use klamm_client::runtime::TokioRuntime;
use klamm_client::wire::{AwsKeyRequest, AwsKeys, Proxies};
use klamm_objects::StoreConfig;
use klamm_util::sync::Poison;
use object_store::aws::AwsCredentialProvider;

use super::{OpenError, Opener, RUNTIME};
use crate::CredentialsError;
use crate::transport::Transport;

/// The providers are kept, because they cache a role's temporary keys.
static PROVIDERS: Mutex<BTreeMap<AwsKeyRequest, AwsCredentialProvider>> = Mutex::new(BTreeMap::new());

/// Returns the current keys. `environment` must be the same in every call.
pub async fn aws_keys(request: AwsKeyRequest, environment: Vec<(String, String)>) -> Result<AwsKeys, Error> {
    let unavailable =
        |reason| Error::Network { address: "the provider of AWS credentials".to_owned(), reason };
    let fetching = RUNTIME.spawn(async move {
        let provider = provider(request, &environment).map_err(explain)?;
        let keys = provider
            .get_credential()
            .await
            .map_err(|error| unavailable(error.source().unwrap_or(&error).to_string()))?;
        Ok(AwsKeys {
            id: keys.key_id.clone(),
            secret: keys.secret_key.clone(),
            session_token: keys.token.clone(),
        })
    });
    fetching.await.map_err(|error| unavailable(error.to_string()))?
}

fn provider(
    request: AwsKeyRequest,
    environment: &[(String, String)],
) -> Result<AwsCredentialProvider, OpenError> {
    if let Some(provider) = PROVIDERS.lock().unpoisoned().get(&request) {
        return Ok(provider.clone());
    }

    let config = &StoreConfig {
        region: Some(request.region.clone()),
        profile: request.profile.clone(),
        uses_instance_credentials: request.uses_instance_role,
        ..StoreConfig::from_url("s3://unused").expect("the URL is valid")
    };
    let proxies = Proxies::new(None, environment).ok_or(OpenError::Proxy)?;
    let transport = Transport::new(None, proxies, Arc::new(TokioRuntime::current()));
    let provider = Opener { config, environment, transport }.s3()?.credentials().clone();
    Ok(PROVIDERS.lock().unpoisoned().entry(request).or_insert(provider).clone())
}

/// Rewrites the messages that name a bucket's settings.
fn explain(error: OpenError) -> Error {
    let problem = match error {
        OpenError::NoCredentials(_) | OpenError::ContainerRole => {
            "there are no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, create ~/.aws/credentials, or set \
             klamm.aws.credentials=instance to use the role of the machine or container"
                .to_owned()
        }
        OpenError::Credentials(path, CredentialsError::NoProfile(name)) => {
            format!("{path} has no profile {name}; check awsProfileName or AWS_PROFILE")
        }
        OpenError::Credentials(path, cause) => format!("cannot use {path}: {cause}"),
        other => other.to_string(),
    };
    Error::Config { origin: None, key: "MSK IAM".to_owned(), problem }
}
