//! `http-sink`, which posts records to a webhook, in order and at least once.

use aws_lc_rs::hmac;
use axum::http::{HeaderName, HeaderValue};
use bytes::Bytes;
use klamm_client::runtime::BoxFuture;
use klamm_client::wire::HttpResponse;
use klamm_client::{Bootstrap, Properties};
use klamm_http::HttpClient;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::convert::plain_json;
use crate::data::{Datum, Record, Value};
use crate::error::{TaskError, TaskResult};
use crate::settings::{Problem, Settings};
use crate::task::{Environment, PartitionOffsets, Sink};

const RESPONSE_BYTES_MAX: usize = 64 << 10;
const QUOTED_CHARACTERS_MAX: usize = 300;
const RETRY_AFTER_MS_MAX: u64 = 3_600_000;
/// Servers limit the size of headers, so a longer key is not sent.
const KEY_BYTES_MAX: usize = 1_024;
const ESCAPED_IN_KEY: &AsciiSet = &CONTROLS.add(b'%').add(b' ');
const JSON: &str = "application/json";

pub struct HttpSink {
    environment: Environment,
    /// `None` only if the settings are invalid.
    client: Option<HttpClient>,
    headers: Vec<(String, String)>,
    signing_key: Option<hmac::Key>,
    batch_records_max: usize,
    timeout_ms: u64,
    retried_statuses: Vec<u16>,
    on_null: &'static str,
}

impl HttpSink {
    pub fn from_settings(settings: &Settings<'_>, environment: Environment) -> Self {
        let url = settings.required("http.url");
        let ssl = settings.all_within("http.ssl.").into_iter();
        let ssl =
            ssl.fold(Properties::new(), |ssl, (key, value)| ssl.set_verbatim(&format!("ssl.{key}"), value));
        let client = match url.as_str() {
            "" => None,
            url => HttpClient::new(url, &ssl).map_err(|error| settings.problem("http.url", error)).ok(),
        };
        if let Err(error) = Bootstrap::from(&ssl).check() {
            settings.problem("http.ssl", error);
        }

        let mut headers = Vec::new();
        for (name, value) in settings.all_within("http.header.") {
            let is_reserved =
                ["host", "content-length", "transfer-encoding"].contains(&name.to_lowercase().as_str());
            if is_reserved
                || HeaderName::try_from(name).is_err()
                || HeaderValue::try_from(value.trim()).is_err()
            {
                settings.problem(&format!("http.header.{name}"), "is not a header that can be sent");
            }
            headers.push((name.to_lowercase(), value.trim().to_owned()));
        }

        Self {
            environment,
            client,
            headers,
            signing_key: settings
                .password("http.signing.secret")
                .map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())),
            batch_records_max: settings.number("batch.max.size", 1, 1..=100_000) as usize,
            timeout_ms: settings.number("http.timeout.ms", 30_000, 1..=240_000) as u64,
            retried_statuses: retried_statuses(settings),
            on_null: settings.choice("behavior.on.null.values", &["ignore", "send", "fail"]),
        }
    }

    async fn post(&self, records: &[Record]) -> TaskResult<()> {
        if self.on_null == "fail" && records.iter().any(|record| record.value.value.is_null()) {
            return Err(TaskError::BadRecord(
                "the value is null, and behavior.on.null.values is fail".to_owned(),
            ));
        }

        let records: Vec<_> =
            records.iter().filter(|record| self.on_null == "send" || !record.value.value.is_null()).collect();
        let (content_type, body) = match records[..] {
            [] => return Ok(()),
            [record] if self.batch_records_max == 1 => single_body(&record.value)?,
            _ => {
                let items =
                    records.iter().map(|record| json(&record.value)).collect::<TaskResult<Vec<_>>>()?;
                (JSON, format!("[{}]", items.join(",")).into())
            }
        };

        // A configured header replaces the connector's own header of that name.
        let own_headers = self.own_headers(&records, content_type, &body);
        let own_headers = own_headers
            .iter()
            .filter(|(name, _)| self.headers.iter().all(|(configured, _)| configured != name));
        let configured = self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let headers: Vec<_> =
            own_headers.map(|(name, value)| (*name, value.as_str())).chain(configured).collect();

        let client = self.client.as_ref().expect("a connector with invalid settings is not run");
        let runtime = &self.environment.runtime;
        let deadline = runtime.mono().plus_ms(self.timeout_ms);
        match runtime.timeout_at(deadline, client.post(&**runtime, &headers, body)).await {
            None => Err(TaskError::transient("the webhook did not respond within http.timeout.ms")),
            Some(Err(error)) => Err(TaskError::transient(format!("cannot reach the webhook: {error}"))),
            Some(Ok(response)) => self.interpret(response).await,
        }
    }

    fn own_headers(
        &self,
        records: &[&Record],
        content_type: &str,
        body: &[u8],
    ) -> Vec<(&'static str, String)> {
        let mut headers =
            vec![("content-type", content_type.to_owned()), ("user-agent", "klamm-connect".to_owned())];
        if let [record] = records {
            headers.push(("idempotency-key", record_id(record)));
            let key = record.key.value.as_str().map(str::to_owned).or_else(|| json(&record.key).ok());
            let key = key.filter(|key| !record.key.value.is_null() && key.len() <= KEY_BYTES_MAX);
            headers
                .extend(key.map(|key| ("kafka-key", utf8_percent_encode(&key, ESCAPED_IN_KEY).to_string())));
            headers.push(("kafka-topic", utf8_percent_encode(&record.topic, ESCAPED_IN_KEY).to_string()));
        } else {
            // A retry can group the records differently, so the key must identify all of them.
            let ids: Vec<String> = records.iter().map(|record| record_id(record)).collect();
            let hash = xxhash_rust::xxh3::xxh3_64(ids.join(" ").as_bytes());
            headers.push(("idempotency-key", format!("{}+{hash:016x}", ids[0])));
        }

        if let Some(key) = &self.signing_key {
            let seconds = self.environment.runtime.wall().0 / 1_000;
            let signature = hmac::sign(key, &[format!("{seconds}.").as_bytes(), body].concat());
            headers.push(("klamm-signature", format!("t={seconds},v1={}", hex::encode(signature.as_ref()))));
        }
        headers
    }

    async fn interpret(&self, response: HttpResponse) -> TaskResult<()> {
        /// The status alone decides, so the body is not awaited for long.
        const BODY_MS_MAX: u64 = 1_000;

        let runtime = &self.environment.runtime;
        let status = response.status();
        let retry_after_ms =
            response.header("retry-after").and_then(|text| retry_after_ms(text, runtime.wall().0));

        let client = self.client.as_ref().expect("a connector with invalid settings is not run");
        let reading = client.read_body(&**runtime, response, RESPONSE_BYTES_MAX);
        let body = runtime
            .timeout_at(runtime.mono().plus_ms(BODY_MS_MAX), reading)
            .await
            .and_then(Result::ok)
            .unwrap_or_default();

        // Truncating first could cut a secret in two, and leave its start.
        let body = self.environment.secrets.redact(String::from_utf8_lossy(&body).trim());
        let message = format!("the webhook responded with {status}: {body:.QUOTED_CHARACTERS_MAX$}");
        match status {
            200..300 => Ok(()),
            _ if status >= 500 || self.retried_statuses.contains(&status) => {
                Err(TaskError::Transient { message, retry_after_ms: retry_after_ms.unwrap_or(0) })
            }
            400..500 if ![401, 403, 404, 405, 407].contains(&status) => Err(TaskError::BadRecord(message)),
            _ => Err(TaskError::Fatal(format!(
                "{message}. Check http.url and the credentials; redirects are not followed"
            ))),
        }
    }
}

impl Sink for HttpSink {
    /// A webhook cannot be tried without sending it something.
    fn check(&self) -> BoxFuture<'_, Vec<Problem>> {
        Box::pin(async { Vec::new() })
    }

    fn batch_records_max(&self) -> usize {
        self.batch_records_max
    }

    fn write<'a>(
        &'a mut self,
        records: &'a [Record],
        _next: &'a PartitionOffsets,
    ) -> BoxFuture<'a, TaskResult<()>> {
        Box::pin(self.post(records))
    }
}

/// A restored topic reuses offsets, and a producer can repeat a timestamp. A topic's ID would change in a move.
fn record_id(record: &Record) -> String {
    let origin = record.origin.as_ref().expect("a sink's record has an origin");
    format!("{}-{}-{}-{:016x}", origin.partition, origin.offset, origin.timestamp_ms, origin.fingerprint)
}

fn retried_statuses(settings: &Settings<'_>) -> Vec<u16> {
    const KEY: &str = "http.retry.statuses";
    let text = settings.text(KEY, "408,425,429");
    let statuses =
        text.split(',').map(|item| item.trim().parse().ok().filter(|status| (300..500).contains(status)));
    statuses.collect::<Option<_>>().unwrap_or_else(|| {
        settings.problem(KEY, "must be a list of statuses from 300 to 499");
        Vec::new()
    })
}

/// Returns the content type and the body. Text and bytes are sent as they are.
fn single_body(datum: &Datum) -> TaskResult<(&'static str, Bytes)> {
    Ok(match &datum.value {
        Value::String(text) => ("text/plain; charset=utf-8", text.clone().into_bytes()),
        Value::Bytes(bytes) => ("application/octet-stream", bytes.clone()),
        _ => (JSON, json(datum)?.into()),
    })
}

fn json(datum: &Datum) -> TaskResult<String> {
    plain_json(datum.schema.as_deref().filter(|_| !datum.value.is_null()), &datum.value)
        .map_err(TaskError::bad_record)
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn retry_after_ms(text: &str, now_ms: i64) -> Option<u64> {
    let until_date =
        || u64::try_from(jiff::fmt::rfc2822::parse(text).ok()?.timestamp().as_millisecond() - now_ms).ok();
    let seconds = text.trim().parse::<u64>().ok();
    seconds
        .map(|seconds| seconds.saturating_mul(1_000))
        .or_else(until_date)
        .map(|ms| ms.min(RETRY_AFTER_MS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let delays = ["2", "Thu, 01 Jan 1970 00:00:09 GMT", "99999999999999999", "soon"]
            .map(|text| retry_after_ms(text, 4_000));
        assert_eq!(delays, [Some(2_000), Some(5_000), Some(RETRY_AFTER_MS_MAX), None]);
    }
}
