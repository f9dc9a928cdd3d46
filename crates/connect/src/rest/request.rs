//! Requests, responses and errors, independent of HTTP's transport.

use klamm_admin::connect::config_from_json;
use percent_encoding::percent_decode_str;
use serde_json::{Value as Json, json};

use crate::error::TaskError;
use crate::settings::Config;

pub type ApiResult<T = Reply> = Result<T, ApiError>;

pub struct Request {
    pub method: String,
    /// The decoded segments of the path.
    pub path: Vec<String>,
    query: Vec<(String, String)>,
    /// Null if the request has no body.
    pub body: Json,
}

/// A null body is empty, and a string is sent as plain text.
pub struct Reply {
    pub status: u16,
    pub body: Json,
}

/// The reason why a request has failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status code.
    pub status: u16,
    /// The cause, for people.
    pub message: String,
}

impl Request {
    /// `target` is the path with its query.
    pub fn parse(method: &str, target: &str, body: &[u8]) -> ApiResult<Self> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments = path.split('/').filter(|segment| !segment.is_empty());
        let text = klamm_util::text::decode_text(body)
            .map_err(|_| ApiError::bad_request("The body is not in UTF-8"))?;
        let body = match text.trim() {
            "" => Json::Null,
            text => serde_json::from_str(text)
                .map_err(|error| ApiError::bad_request(format!("The body is not valid JSON: {error}")))?,
        };
        Ok(Self {
            method: method.to_owned(),
            path: segments
                .map(|segment| percent_decode_str(segment).decode_utf8_lossy().into_owned())
                .collect(),
            query: form_urlencoded::parse(query.as_bytes()).into_owned().collect(),
            body,
        })
    }

    pub fn has_parameter(&self, name: &str, value: &str) -> bool {
        self.query.iter().any(|(key, given)| key == name && given.eq_ignore_ascii_case(value))
    }

    pub fn config(&self) -> ApiResult<Config> {
        config_from_json(&self.body).map_err(ApiError::bad_request)
    }
}

impl Reply {
    pub fn ok(body: Json) -> ApiResult {
        Ok(Self { status: 200, body })
    }

    pub fn empty(status: u16) -> ApiResult {
        Ok(Self { status, body: Json::Null })
    }
}

impl ApiError {
    pub(super) fn new(status: u16, message: impl ToString) -> Self {
        Self { status, message: message.to_string() }
    }

    pub(super) fn bad_request(message: impl ToString) -> Self {
        Self::new(400, message)
    }

    pub(super) fn reply(self) -> Reply {
        Reply { status: self.status, body: json!({ "error_code": self.status, "message": self.message }) }
    }
}

impl From<TaskError> for ApiError {
    fn from(error: TaskError) -> Self {
        Self::new(500, error)
    }
}

impl From<klamm_client::Error> for ApiError {
    fn from(error: klamm_client::Error) -> Self {
        TaskError::from(error).into()
    }
}
