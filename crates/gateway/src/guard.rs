//! Decides who may use an endpoint: by origin, by signature or token, and by rate.

use std::sync::Mutex;
use std::time::{Instant, UNIX_EPOCH};

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use klamm_util::sync::Poison as _;

use crate::outcome::{Outcome, Refusal};
use crate::rate::Rate;
use crate::settings::EndpointSettings;
use crate::signature::{SignedRequest, Verifier};
use crate::token::Grant;

pub(crate) struct Guard {
    verifier: Verifier,
    origins: Vec<String>,
    is_feed: bool,
    rate: Option<Mutex<Rate>>,
    created_at: Instant,
}

impl Guard {
    pub(crate) fn new(endpoint: &EndpointSettings, verifier: Verifier) -> Self {
        let rate = endpoint.rate.map(|count| Mutex::new(Rate::per_second(count)));
        Self {
            verifier,
            origins: endpoint.origins.clone(),
            is_feed: endpoint.record.is_none(),
            rate,
            created_at: Instant::now(),
        }
    }

    pub(crate) fn needs_body(&self) -> bool {
        self.verifier.scheme().signs_body()
    }

    /// Returns whether `newer` admits every caller that this guard has admitted.
    pub(crate) fn is_covered_by(&self, newer: &Self) -> bool {
        self.verifier.scheme() == newer.verifier.scheme()
            && self.verifier.shared_secrets(&newer.verifier).all(|is_shared| is_shared)
            && self.origins.iter().all(|origin| newer.origins.contains(origin))
    }

    /// Only a verified request counts towards the rate, so that forged ones cannot use it up.
    pub(crate) fn admit(&self, request: &Parts, body: &[u8]) -> Result<Grant, Outcome> {
        let signed =
            SignedRequest { headers: &request.headers, query: request.uri.query().unwrap_or_default(), body };
        let grant = self.verifier.verify(signed, UNIX_EPOCH.elapsed().unwrap_or_default())?;
        let is_within_rate =
            |rate: &Mutex<Rate>| rate.lock().ignore_poison().admit(self.created_at.elapsed());
        if self.rate.as_ref().is_none_or(is_within_rate) { Ok(grant) } else { Err(Outcome::OverRate) }
    }

    /// Returns the headers that let the request's page read the response.
    pub(crate) fn cors_headers(&self, request: &HeaderMap) -> Result<HeaderMap, Outcome> {
        let mut headers = HeaderMap::new();
        let Some(origin) = request.get(header::ORIGIN) else { return Ok(headers) };
        let allows_all = self.origins.iter().any(|allowed| allowed == "*");
        // Any page could read a feed with the cookies of a proxy in front of it, but the response to a POST says nothing.
        if self.origins.iter().any(|allowed| origin == allowed) || allows_all && !self.is_feed {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            // `sendBeacon` insists on this. The gateway itself reads no cookie.
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        } else if allows_all {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
        } else {
            return Err(Outcome::WrongOrigin);
        }
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("retry-after"));
        headers.insert(header::VARY, HeaderValue::from_static("Origin"));
        Ok(headers)
    }
}

/// Answers the preflight of an allowed origin. `GET` and `POST` need no permission of their own.
pub(crate) fn preflight_response(request: &HeaderMap) -> Response {
    let mut response = (StatusCode::NO_CONTENT, [(header::ACCESS_CONTROL_MAX_AGE, "7200")]).into_response();
    if let Some(names) = request.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    response
}

pub(crate) fn refusal_response(refusal: Refusal) -> Response {
    let mut response = error_response(refusal.outcome.status(), &refusal.message);
    if matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

pub(crate) fn error_response(status: StatusCode, message: &str) -> Response {
    json_response(status, serde_json::json!({ "error": message }).to_string())
}

pub(crate) fn json_response(status: StatusCode, mut json: String) -> Response {
    json.push('\n');
    let mut response = Response::new(json.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
