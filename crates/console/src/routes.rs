//! The router, and what applies to every request: the time limit, the `Host` check and the security headers
//! of the response.
//!
//! Requests are handled on the console's thread, not on the thread of the HTTP port.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::FutureExt as _;
use klamm_http::Peer;
use tokio::runtime::Handle;

use crate::oidc::CALLBACK_PATH;
use crate::page::assets::ASSETS;
use crate::site::Site;
use crate::web::session::Sessions;
use crate::web::sign_on::START_PATH;
use crate::{api, web};

const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);
const HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // With `no-referrer`, browsers would submit our own forms with `Origin: null`.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

pub(crate) fn router(site: Arc<Site>, runtime: Handle) -> Router {
    // If the console denies access to all callers, the broker keeps serving its own home page.
    let home_path = (site.node_info.is_none() || site.closed_reason().is_none()).then_some("/");

    let base = site.base.as_str().to_owned();
    let sessions = Arc::<Sessions>::default();
    let handler = async move |request| {
        let site = site.clone();
        let sessions = sessions.clone();
        // Spawn a task, so that a change is completed and logged even if the browser disconnects.
        let outcome = runtime
            .spawn(async move {
                tokio::time::timeout(REQUEST_TIME_MAX, dispatch(&site, &sessions, request).boxed()).await
            })
            .await;

        let timed_out = (
            StatusCode::SERVICE_UNAVAILABLE,
            "the request timed out after 30 seconds; a requested change may still have been applied\n",
        );
        (
            HEADERS,
            outcome
                .map(|response| response.map_err(|_| timed_out))
                .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR),
        )
    };

    // A proxy may or may not remove the base from the path.
    let mut router = Router::new();
    for prefix in [Some(""), Some(&*base).filter(|base| !base.is_empty())].into_iter().flatten() {
        router = router.route(&format!("{prefix}/c/{{*rest}}"), get(handler.clone()).post(handler.clone()));
        let home_paths = if prefix.is_empty() { Vec::from_iter(home_path) } else { vec!["", "/"] };
        for path in api::PATHS.into_iter().chain(home_paths).chain([START_PATH, CALLBACK_PATH]) {
            router = router.route(&format!("{prefix}{path}"), get(handler.clone()));
        }
        for asset in &*ASSETS {
            let asset_headers = [
                (header::CONTENT_TYPE, asset.media_type),
                (header::CACHE_CONTROL, "max-age=31536000, immutable"),
            ];
            router =
                router.route(&format!("{prefix}{}", asset.path), get((HEADERS, asset_headers, asset.text)));
        }
    }
    router
}

async fn dispatch(site: &Site, sessions: &Sessions, request: Request) -> Response {
    let (mut request, body) = request.into_parts();
    let query = request.uri.query().map_or(String::new(), |query| format!("?{query}"));
    let target = format!("{}{query}", site.base.strip(request.uri.path()));
    request.uri = target.parse().unwrap_or(request.uri);

    let Peer(ip) = *request.extensions.get().expect("the HTTP port adds the peer address to every request");
    match request.uri.path() {
        "/" => web::home::handle(site, sessions, &request, ip).await,
        _ if !site.port.is_allowed_host(&request.headers) => {
            (StatusCode::MISDIRECTED_REQUEST, "this host name is not in klamm.http.hosts\n").into_response()
        }
        START_PATH | CALLBACK_PATH => web::sign_on::handle(site, sessions, &request, ip).await,
        path if path.starts_with("/c/") => web::middleware::handle(site, sessions, &request, body, ip).await,
        _ => api::handle(site, &request, ip).await,
    }
}
