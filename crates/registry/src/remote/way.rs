//! One request to a registry: over the network to the first of its URLs that answers, or within the process.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Extensions, Request};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use klamm_client::Properties;
use klamm_client::wire::{Http, Tokio};
use percent_encoding::percent_decode_str;
use tokio::time::timeout;
use tower_service::Service as _;

/// A thousand schemas of the usual size are a tenth of it.
const ANSWER_BYTES_MAX: usize = 32 << 20;
/// For each URL. A change may wait for a new leader, which the registry gives 30 s.
const READ_TIME_MAX: Duration = Duration::from_secs(10);
const CHANGE_TIME_MAX: Duration = Duration::from_secs(35);
const PREFIX: &str = "schema.registry.";

pub enum Way {
    Network { servers: Vec<Server>, last_good_index: AtomicUsize },
    Within(Router),
}

pub struct Server {
    http: Http,
    authorization: Option<String>,
}

/// Who asks, if not the one that the URLs and properties name.
#[derive(Clone)]
pub struct Caller {
    pub authorization: Option<String>,
    pub extensions: Extensions,
}

impl Way {
    pub fn at(urls: &str, properties: &Properties) -> Result<Self, String> {
        let get =
            |key: &str| properties.get(&format!("{PREFIX}{key}")).or(properties.get(key)).map(str::trim);
        let login = get("basic.auth.user.info").map(|login| basic(login.as_bytes()));
        let login = login.or(get("bearer.auth.token").map(|token| format!("Bearer {token}")));
        let ssl_behind = |prefix| {
            let own = properties.iter().filter_map(|(key, value)| Some((key.strip_prefix(prefix)?, value)));
            let ssl = own.filter(|(key, _)| key.starts_with("ssl."));
            ssl.fold(Properties::new(), |all, (key, value)| all.set(key, value))
        };
        // Not mixed: the type and password of the brokers' store do not fit the registry's.
        let ssl = Some(ssl_behind(PREFIX)).filter(|own| own.iter().next().is_some());
        let ssl = ssl.unwrap_or_else(|| ssl_behind(""));
        let server = |url: &str| {
            let (url, own_login) = without_login(url);
            let http = Http::new(&url, &ssl).map_err(|why| format!("the schema registry's URL: {why}"))?;
            Ok(Server { http, authorization: own_login.or(login.clone()) })
        };
        let urls = urls.split(',').map(str::trim).filter(|url| !url.is_empty());
        match urls.map(server).collect::<Result<Vec<_>, String>>()? {
            servers if servers.is_empty() => Err("the schema registry's URL is empty".to_owned()),
            servers => Ok(Self::Network { servers, last_good_index: 0.into() }),
        }
    }

    /// Status and body, or why there are none.
    pub async fn send(
        &self,
        caller: Option<&Caller>,
        method: &str,
        target: &str,
        body: Option<String>,
    ) -> Result<(u16, Bytes), String> {
        let time_max = if method == "GET" { READ_TIME_MAX } else { CHANGE_TIME_MAX };
        let silence = |_| format!("no answer within {} s", time_max.as_secs());
        let (servers, last_good_index) = match self {
            Self::Network { servers, last_good_index } => (servers, last_good_index),
            Self::Within(router) => {
                let answer = within(router.clone(), caller, method, target, body);
                return timeout(time_max, answer).await.map_err(silence)?;
            }
        };
        let (first, runtime, mut outcome) =
            (last_good_index.load(Ordering::Relaxed), Tokio::current(), Err(String::new()));
        for index in (first..servers.len()).chain(0..first) {
            let Server { http, authorization } = &servers[index];
            let headers = headers(caller.map_or(authorization, |it| &it.authorization).as_deref());
            let target = format!("{}{target}", http.path().trim_end_matches('/'));
            let answer = http.send(&runtime, (method, &target), &headers, body.as_deref(), ANSWER_BYTES_MAX);
            let answer = timeout(time_max, Box::pin(answer)).await.map_err(silence);
            outcome = answer.and_then(|answer| answer.map_err(|why| why.to_string()));
            if matches!(outcome, Ok((..500, _))) {
                last_good_index.store(index, Ordering::Relaxed);
                break;
            }
        }
        outcome
    }
}

async fn within(
    mut router: Router,
    caller: Option<&Caller>,
    method: &str,
    target: &str,
    body: Option<String>,
) -> Result<(u16, Bytes), String> {
    let request = Request::builder().method(method).uri(target).header("host", "localhost");
    let mut request = headers(caller.and_then(|it| it.authorization.as_deref()))
        .into_iter()
        .fold(request, |request, (name, value)| request.header(name, value))
        .body(Body::from(body.unwrap_or_default()))
        .map_err(|why| why.to_string())?;
    *request.extensions_mut() = caller.map(|it| it.extensions.clone()).unwrap_or_default();
    let Ok(answer) = router.call(request).await;
    let status = answer.status().as_u16();
    let body = axum::body::to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await;
    Ok((status, body.map_err(|why| why.to_string())?))
}

fn headers(authorization: Option<&str>) -> Vec<(&str, &str)> {
    let mut all = vec![
        ("content-type", "application/vnd.schemaregistry.v1+json"),
        ("accept", "application/vnd.schemaregistry.v1+json, application/json"),
        ("confluent-accept-unknown-properties", "true"),
    ];
    all.extend(authorization.map(|value| ("authorization", value)));
    all
}

fn without_login(url: &str) -> (String, Option<String>) {
    let parts = url.split_once("://").and_then(|(scheme, rest)| {
        let at = rest.split('/').next()?.rfind('@')?;
        let login: Vec<u8> = percent_decode_str(&rest[..at]).collect();
        Some((format!("{scheme}://{}", &rest[at + 1..]), Some(basic(&login))))
    });
    parts.unwrap_or_else(|| (url.to_owned(), None))
}

fn basic(login: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(login))
}
