//! The routes, and who may ask them.

pub(crate) mod burrow;
mod metrics;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use crate::monitor::Published;

pub(crate) struct Api {
    pub(crate) clusters: BTreeMap<String, Published>,
    /// Why nobody gets an answer.
    pub(crate) closed: Option<&'static str>,
    /// On loopback: the names that it answers to, beside loopback's own.
    pub(crate) hosts: Option<Vec<String>>,
    pub(crate) failed_notices: AtomicU64,
}

impl Api {
    pub(crate) fn router(self: Arc<Self>) -> Router {
        let answer = get(move |request: Request| std::future::ready(self.answer(&request)));
        ["/v3/{*rest}", "/burrow/admin", "/burrow/admin/ready", "/metrics/lag"]
            .into_iter()
            .fold(Router::new(), |router, path| router.route(path, answer.clone()))
    }

    fn answer(&self, request: &Request) -> Response {
        let host =
            request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let is_ready = || self.clusters.values().all(|lag| lag.get().round_ms.is_some());
        let answer = match (self.closed, request.uri().path()) {
            (Some(why), _) => (StatusCode::FORBIDDEN, format!("{why}\n")).into_response(),
            _ if !self.is_own(host) => {
                (StatusCode::MISDIRECTED_REQUEST, "this name is not in klamm.http.hosts\n").into_response()
            }
            (_, "/burrow/admin") => "GOOD".into_response(),
            (_, "/burrow/admin/ready") if is_ready() => "READY".into_response(),
            (_, "/burrow/admin/ready") => (StatusCode::SERVICE_UNAVAILABLE, "STARTING").into_response(),
            (_, "/metrics/lag") => metrics::answer(self, request.uri().query().unwrap_or_default()),
            (_, path) => burrow::answer(self, path, host),
        };
        ([(header::X_CONTENT_TYPE_OPTIONS, "nosniff"), (header::CACHE_CONTROL, "no-store")], answer)
            .into_response()
    }

    /// Any web page can have a browser ask loopback, under a name that its owner points there.
    fn is_own(&self, host: &str) -> bool {
        let name = host
            .rsplit_once(':')
            .filter(|_| !host.ends_with(']'))
            .map_or(host, |(name, _)| name)
            .to_lowercase();
        let is_loopback = name == "localhost"
            || name.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        self.hosts.as_ref().is_none_or(|hosts| {
            is_loopback || hosts.iter().any(|it| *it == name || it.eq_ignore_ascii_case(host))
        })
    }
}

fn unescaped(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}
