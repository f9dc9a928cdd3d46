//! Builds the client for Azure Blob Storage.

use async_trait::async_trait;
use hyper::header::{AUTHORIZATION, HeaderValue};
use object_store::ClientOptions;
use object_store::azure::AzureConfigKey::{
    AccessKey, AccountName, AuthorityId, ClientId, ClientSecret, Endpoint, FederatedTokenFile, SasKey,
};
use object_store::azure::{
    AzureAccessKey, AzureAuthorizer, AzureCredential, MicrosoftAzure, MicrosoftAzureBuilder, split_sas,
};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::{OpenError, Opener, retry};
use crate::bucket::RECORDS_SUFFIX;
use crate::credentials::{self, CredentialsError, Provider, is_header_word};
use crate::transport::{Transport, is_completion};

const ADVICE: &str =
    "klamm.remote.storage.access.key to the account's name and klamm.remote.storage.secret.key to its key";

/// Adds the access tier to the request that completes an upload. `object_store` can do so only in the kind of upload
/// whose completion cannot be repeated.
#[derive(Clone, Debug)]
struct WithAccessTier {
    transport: Transport,
    credentials: Provider<AzureCredential>,
    tier: HeaderValue,
}

impl Opener<'_> {
    pub(super) fn azure(&self, tier: Option<&str>) -> Result<MicrosoftAzure, OpenError> {
        let config = self.config;
        let is_signature = config.secret_key.as_ref().is_some_and(|key| key.contains('&'));
        let options = self.options(
            "AZURE_",
            &[
                (Endpoint, &config.endpoint),
                (AccountName, &config.access_key),
                (if is_signature { SasKey } else { AccessKey }, &config.secret_key),
            ],
            &[
                &[AccessKey],
                &[SasKey],
                &[ClientId, AuthorityId, ClientSecret],
                &[ClientId, AuthorityId, FederatedTokenFile],
            ],
        );

        let builder = MicrosoftAzureBuilder::new();
        let builder =
            options.values.into_iter().fold(builder, |builder, (key, value)| builder.with_config(key, value));
        let mut builder = builder.with_container_name(&config.root).with_retry(retry());
        if let Some(path) = &config.credentials_file {
            builder = builder.with_credentials(credentials::watch(path, |text| {
                parse_secret(text).map(credentials::fixed)
            })?);
        } else if !options.has_credentials {
            return Err(OpenError::NoCredentials(ADVICE));
        }
        let client = builder
            .clone()
            .with_client_options(crate::transport::Transport::options())
            .with_http_connector(self.transport.clone())
            .build()?;

        let Some(tier) = tier else { return Ok(client) };
        let connector = WithAccessTier {
            transport: self.transport.clone(),
            credentials: client.credentials().clone(),
            tier: tier.parse().expect("the class has been validated"),
        };
        Ok(builder
            .with_credentials(client.credentials().clone())
            .with_client_options(crate::transport::Transport::options())
            .with_http_connector(connector)
            .build()?)
    }
}

fn parse_secret(text: &str) -> Result<AzureCredential, CredentialsError> {
    let credential = match text.trim() {
        text if !is_header_word(text) || text.contains("://") => None,
        text if text.contains('&') => {
            let is_signed = |pairs: &Vec<(String, String)>| {
                pairs.iter().any(|(name, value)| name == "sig" && !value.is_empty())
            };
            split_sas(text).ok().filter(is_signed).map(AzureCredential::SASToken)
        }
        text => AzureAccessKey::try_new(text).ok().map(AzureCredential::AccessKey),
    };
    credential.ok_or(CredentialsError::Malformed("only an account key or a shared access signature"))
}

impl WithAccessTier {
    async fn add_tier(&self, request: &mut HttpRequest) -> object_store::Result<()> {
        request.headers_mut().insert("x-ms-access-tier", self.tier.clone());

        // Only the signature of an account key covers the headers.
        let authorization = request.headers().get(AUTHORIZATION).cloned();
        let signed = authorization
            .as_ref()
            .and_then(|value| value.to_str().ok()?.strip_prefix("SharedKey ")?.split_once(':'));
        let Some((account, _)) = signed else { return Ok(()) };

        let credential = self.credentials.get_credential().await?;
        request.headers_mut().remove(AUTHORIZATION);
        AzureAuthorizer::new(&credential, account).try_authorize(request)
    }
}

impl HttpConnector for WithAccessTier {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for WithAccessTier {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if is_completion(&request) && request.uri().path().ends_with(RECORDS_SUFFIX) {
            self.add_tier(&mut request)
                .await
                .map_err(|error| HttpError::new(HttpErrorKind::InvalidRequest, error))?;
        }
        self.transport.call(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn keys_and_signatures_are_told_apart(key in "([a-zA-Z0-9+/]{4}){1,22}", other in "\\PC*") {
            assert!(matches!(parse_secret(&format!("{key}\r\n")), Ok(AzureCredential::AccessKey(_))));
            assert!(matches!(parse_secret(&format!("?sv=1&sig={key}\n")), Ok(AzureCredential::SASToken(_))));
            assert!(parse_secret(&format!("sv=1&sp={other}")).is_err() && parse_secret("\n").is_err());
        }
    }
}
