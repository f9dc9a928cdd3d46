//! Sends the requests of `object_store` with Klamm's HTTP client, and gives each of them a deadline.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt;
use klamm_client::Properties;
use klamm_client::runtime::TokioRuntime;
use klamm_client::wire::HttpClient;
use object_store::ClientOptions;
use object_store::client::{
    self, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

/// The time that a request may take in addition to the transfer of its data.
const LATENCY_MAX: Duration = Duration::from_secs(15);
/// A transfer that is slower than this many bytes per second is considered stuck.
const RATE_MIN: u64 = 128 << 10;
/// The size limit of a response that is not a part of an object, such as a page of a listing.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;

/// Connects to a store's endpoint, and to the services that issue its tokens.
#[derive(Clone, Debug)]
pub(crate) struct Transport {
    ssl: Properties,
    clients: Arc<Mutex<BTreeMap<String, Arc<HttpClient>>>>,
}

impl Transport {
    pub(crate) fn new(ca_file: Option<&str>) -> Self {
        let trusting = |file: &str| {
            Properties::new().set("ssl.truststore.type", "PEM").set("ssl.truststore.location", file)
        };
        Self { ssl: ca_file.map_or_else(Properties::new, trusting), clients: Arc::default() }
    }

    pub(crate) fn client(&self, origin: &str) -> Result<Arc<HttpClient>, klamm_client::Error> {
        let mut clients = self.clients.lock().expect("the lock is not poisoned");
        if !clients.contains_key(origin) {
            clients.insert(origin.to_owned(), Arc::new(HttpClient::new(origin, &self.ssl)?));
        }
        Ok(clients[origin].clone())
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<client::HttpClient> {
        Ok(client::HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let range_bytes = range_bytes(&request).unwrap_or(0);
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let timeout = LATENCY_MAX + Duration::from_secs((range_bytes + body.len() as u64) / RATE_MIN);
        let authority = head.uri.authority().map_or("", |it| it.as_str());
        let client = self.client(&format!("{}://{authority}", head.uri.scheme_str().unwrap_or_default()));
        let client = client.map_err(|error| HttpError::new(HttpErrorKind::InvalidRequest, error))?;
        let target = head.uri.path_and_query().map_or("/", |it| it.as_str());
        let headers =
            head.headers.iter().filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)));
        let headers = Vec::from_iter(headers);
        let exchange = async {
            let runtime = TokioRuntime::current();
            let received = client.request(&runtime, (head.method.as_str(), target), &headers, body).await?;
            let response = hyper::Response::builder().status(received.status());
            let response =
                received.headers().fold(response, |response, (name, value)| response.header(name, value));
            let body =
                client.read_body(&runtime, received, range_bytes.max(DOCUMENT_BYTES_MAX) as usize).await?;
            Ok::<_, klamm_client::Error>(response.body(body.into()))
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .map_err(|error| HttpError::new(HttpErrorKind::Timeout, error))?
            .map_err(|error| HttpError::new(HttpErrorKind::Request, error))?
            .map_err(|error| HttpError::new(HttpErrorKind::Decode, error))
    }
}

fn range_bytes(request: &HttpRequest) -> Option<u64> {
    let (first, last) =
        request.headers().get("range")?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    (last.parse::<u64>().ok()? + 1).checked_sub(first.parse().ok()?)
}
