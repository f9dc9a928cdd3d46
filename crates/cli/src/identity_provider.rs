//! Lends a node the client's code for reaching an identity provider, because the broker has no HTTP client.

#![allow(clippy::disallowed_methods, reason = "this code is never simulated")]

use std::collections::BTreeMap;
use std::time::Duration;

use klamm_broker::config::{BrokerConfig, KeyFetcher, TokenFetcher, TokenRequest};
use klamm_client::Properties;
use klamm_client::runtime::TokioRuntime;
use klamm_http::{HttpClient, JSON_MEDIA_TYPES};

pub(crate) fn connect(config: &mut BrokerConfig) {
    config.key_fetcher = Some(KeyFetcher(|url, ssl, bytes_max| Box::pin(fetch_keys(url, ssl, bytes_max))));
    config.token_fetcher =
        Some(TokenFetcher(|request, timeout_ms| Box::pin(fetch_token(request, timeout_ms))));
}

/// This runs on a thread that may block, because it reads a token file or a trust store.
async fn fetch_token(
    TokenRequest { settings, options }: TokenRequest,
    timeout_ms: u64,
) -> Result<String, String> {
    let fetch = async move {
        let settings =
            settings.into_iter().fold(Properties::new(), |all, (key, value)| all.set_verbatim(&key, value));
        let runtime = TokioRuntime::current();
        let token = klamm_client::wire::fetch_token(&settings, &options, &runtime);
        anyhow::Ok(tokio::time::timeout(Duration::from_millis(timeout_ms), token).await??)
    };
    let fetched = tokio::task::spawn_blocking(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(fetch)
    });
    fetched.await.unwrap_or_else(|error| Err(error.into())).map_err(|error| error.to_string())
}

async fn fetch_keys(
    url: String,
    ssl: BTreeMap<String, String>,
    bytes_max: usize,
) -> Result<(u16, Vec<u8>), String> {
    let ssl = ssl.into_iter().fold(Properties::new(), |all, (key, value)| all.set_verbatim(&key, value));
    let http = tokio::task::block_in_place(|| HttpClient::new(&url, &ssl));
    let response = async {
        http?
            .with_tls_advice("; the key set takes ssl.* only as options in the listener's sasl.jaas.config")
            .call(&TokioRuntime::current(), &[("accept", JSON_MEDIA_TYPES)], None, bytes_max)
            .await
    };
    response.await.map(|(status, body)| (status, body.into())).map_err(|error| error.to_string())
}
