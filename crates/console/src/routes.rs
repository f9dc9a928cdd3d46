//! What all requests have in common: their limits, the check of `Host`, the headers of the answer. They are answered on the
//! console's thread, not on the port's.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::FutureExt as _;
use klamm_gate::Peer;
use tokio::runtime::Handle;

use crate::page::assets::ASSETS;
use crate::site::Site;
use crate::web::session::Sessions;
use crate::{api, web};

const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);
const HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // Under `no-referrer` a browser sends our own forms with `Origin: null`.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

pub(crate) fn router(site: Arc<Site>, runtime: Handle) -> Router {
    // A broker whose console is closed keeps its own first page.
    let (first, sessions) =
        ((site.facts.is_none() || site.closed().is_none()).then_some("/"), Arc::<Sessions>::default());
    let handler = async move |request| {
        let (site, sessions) = (site.clone(), sessions.clone());
        // A task of its own: a change is finished and logged even if the browser has gone.
        let answered = runtime
            .spawn(async move {
                tokio::time::timeout(REQUEST_TIME_MAX, answer(&site, &sessions, request).boxed()).await
            })
            .await;
        let late = (
            StatusCode::SERVICE_UNAVAILABLE,
            "no answer within 30 seconds; a change may have been made all the same\n",
        );
        (HEADERS, answered.map(|it| it.map_err(|_| late)).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR))
    };
    let router = Router::new().route("/c/{*rest}", get(handler.clone()).post(handler.clone()));
    let router = api::PATHS
        .into_iter()
        .chain(first)
        .fold(router, |router, path| router.route(path, get(handler.clone())));
    ASSETS.iter().fold(router, |router, asset| {
        let own = [
            (header::CONTENT_TYPE, asset.media_type),
            (header::CACHE_CONTROL, "max-age=31536000, immutable"),
        ];
        router.route(&asset.path, get((HEADERS, own, asset.text)))
    })
}

async fn answer(site: &Site, sessions: &Sessions, request: Request) -> Response {
    let (request, body) = request.into_parts();
    let Peer(ip) = *request.extensions.get().expect("the port says who asks");
    match request.uri.path() {
        "/" => web::first::answer(site, sessions, &request, ip).await,
        _ if !site.port.is_own_host(&request.headers) => {
            (StatusCode::MISDIRECTED_REQUEST, "this name is not in klamm.http.hosts\n").into_response()
        }
        path if path.starts_with("/c/") => web::entrance::answer(site, sessions, &request, body, ip).await,
        _ => api::answer(site, &request, ip).await,
    }
}
