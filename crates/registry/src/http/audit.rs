//! The registry's entries in the audit log. Every change and every denial is logged with the user, the
//! address and the subject.
//!
//! Registering a schema that already exists is not a change, because serializers do that every time they
//! start.

use std::net::IpAddr;

use klamm_client::admin::Operation;
use serde_json::Value;

use super::request::{ApiRequest, Route};
use crate::error::{Code, Result};

/// An audit log entry. It is written on drop, because a change still takes effect if the caller disconnects.
pub struct AuditLine {
    principal: String,
    host: IpAddr,
    /// The method, the path and the query.
    request: String,
    subject: Option<String>,
    /// The alias, compatibility level or mode that the request sets.
    value: Option<String>,
    is_change: bool,
    /// `None` until the request has an outcome.
    outcome: Option<Result<(), Code>>,
}

impl AuditLine {
    pub fn new(user: Option<&str>, host: IpAddr, request: String, call: &ApiRequest) -> Self {
        Self {
            principal: format!("User:{}", user.unwrap_or("ANONYMOUS")),
            host,
            request,
            subject: if let Route::Subject(subject, _) = &call.route { Some(subject.clone()) } else { None },
            value: None,
            is_change: matches!(call.operation(), Operation::Delete | Operation::AlterConfigs),
            outcome: None,
        }
    }

    /// Records that the request is about to write to the topic.
    pub fn record_write(&mut self, body: &Value) {
        self.is_change = true;
        self.value = ["alias", "compatibility", "mode"]
            .iter()
            .find_map(|name| body[name].as_str())
            .map(|value| format!("{value:.250}"));
    }

    pub fn record_outcome<T>(&mut self, outcome: &Result<T>) {
        self.outcome = Some(outcome.as_ref().map(drop).map_err(|error| error.code));
    }
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        let Self { principal, host, request, subject, value, .. } = &*self;
        let (event, outcome) = match self.outcome {
            Some(Err(Code::Forbidden)) => ("denied", None),
            _ if !self.is_change => return,
            Some(Ok(())) => ("change", Some("ok".to_owned())),
            Some(Err(code)) => ("change", Some((code as u32).to_string())),
            None => ("change", Some("unanswered".to_owned())),
        };
        let host = host.to_string();
        tracing::info!(target: "klamm::audit", principal, host, api = "registry", request, subject, value, outcome, "{event}");
    }
}
