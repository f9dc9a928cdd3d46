//! Turns a `POST` into a record.
//!
//! **Invariant:** a body is neither parsed nor stored before its request has been verified.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::Response;
use http_body_util::BodyExt as _;
use klamm_admin::records::JsonPath;
use tokio::sync::SemaphorePermit;

use crate::guard::{Guard, json_response};
use crate::outcome::{Outcome, Refusal};
use crate::settings::{KeySource, RecordSettings};
use crate::writer::Writer;

const BODY_BYTES_MAX: usize = 1 << 20;
const BODY_TIME_MAX: Duration = Duration::from_secs(10);
/// A larger body is searched for its key on another thread, so that it delays no other endpoint.
const INLINE_BYTES_MAX: usize = 32 << 10;
/// The start of each body takes none of the endpoint's memory, so that forged requests cannot lock small ones out. The
/// number of connections limits these bytes.
const FREE_BYTES: usize = 16 << 10;
/// How much of a refused body is read and discarded.
const DISCARDED_BYTES_MAX: usize = 16 << 20;

/// The key and the value of a record.
type Payload = (Option<Vec<u8>>, Vec<u8>);

pub(crate) async fn receive(
    guard: &Guard,
    settings: &RecordSettings,
    writer: &Writer,
    request: &Parts,
    body: &mut Body,
) -> Result<Response, Refusal> {
    let early_grant = (!guard.needs_body()).then(|| guard.admit(request, &[])).transpose()?;
    let has_other = |name, plain: &str| {
        request
            .headers
            .get_all(name)
            .iter()
            .any(|coding| !coding.as_bytes().eq_ignore_ascii_case(plain.as_bytes()))
    };
    if has_other(header::CONTENT_ENCODING, "identity") || has_other(header::TRANSFER_ENCODING, "chunked") {
        return Err(Outcome::Encoded.into());
    }

    let reading = tokio::time::timeout(BODY_TIME_MAX, read_body(writer, body));
    let (bytes, _memory) = reading.await.map_err(|_| Outcome::SlowBody)??;
    let grant = early_grant.map_or_else(|| guard.admit(request, &bytes), Ok)?;

    let (key, value) = match (grant.key, &settings.key) {
        (None, Some(KeySource::Field(path))) => parse(writer, Some(path), bytes).await?,
        (granted, source) => {
            let sent =
                if let Some(KeySource::Header(name)) = source { request.headers.get(name) } else { None };
            let (_, value) = parse(writer, None, bytes).await?;
            (granted.map(String::into_bytes).or(sent.map(|key| key.as_bytes().to_vec())), value)
        }
    };

    let mut headers = Vec::new();
    for name in &settings.headers {
        let values = request.headers.get_all(name).iter();
        headers.extend(values.map(|value| (name.as_str().as_bytes(), Some(value.as_bytes()))));
    }
    let stored = writer.store(key, value, &headers).await?;
    Ok(json_response(
        StatusCode::OK,
        format!(r#"{{"partition":{},"offset":{}}}"#, stored.partition, stored.offset),
    ))
}

/// Reads what is left of a refused request. Many senders look at the response only after they have sent everything, and
/// closing the connection earlier would reset it.
pub(crate) fn discard(request: &Parts, mut body: Body) {
    // Reading would tell this sender to go ahead.
    let is_waiting = request.headers.contains_key(header::EXPECT) && body.size_hint().lower() > 0;
    if is_waiting || body.is_end_stream() {
        return;
    }

    tokio::spawn(tokio::time::timeout(BODY_TIME_MAX, async move {
        let mut size_bytes = 0;
        while size_bytes < DISCARDED_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            size_bytes += frame.data_ref().map_or(0, |data| data.len());
        }
    }));
}

/// Memory is taken as the bytes arrive, so that announcing a large body takes none.
async fn read_body<'a>(
    writer: &'a Writer,
    body: &mut Body,
) -> Result<(Vec<u8>, SemaphorePermit<'a>), Outcome> {
    let take_memory = |size_bytes: usize| {
        writer.memory.try_acquire_many(size_bytes as u32).map_err(|_| Outcome::OverMemory)
    };
    if body.size_hint().lower() > BODY_BYTES_MAX as u64 {
        return Err(Outcome::TooLarge);
    }

    let mut bytes = Vec::new();
    let mut memory = take_memory(0)?;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| Outcome::BrokenBody)?.into_data() else { continue };
        if bytes.len() + data.len() > BODY_BYTES_MAX {
            return Err(Outcome::TooLarge);
        }
        memory.merge(take_memory(
            (bytes.len() + data.len()).saturating_sub(FREE_BYTES + memory.num_permits()),
        )?);
        bytes.extend_from_slice(&data);
    }
    Ok((bytes, memory))
}

/// Finds the key in a body, and applies the endpoint's schema.
async fn parse(writer: &Writer, key_path: Option<&JsonPath>, body: Vec<u8>) -> Result<Payload, Refusal> {
    let encoder = writer.encoder()?;
    if encoder.is_none() && (key_path.is_none() || body.len() <= INLINE_BYTES_MAX) {
        return Ok((key_path.and_then(|path| find_key(path, &body)), body));
    }

    let waiting = tokio::time::timeout(BODY_TIME_MAX, Arc::clone(&writer.parsers).acquire_owned());
    let parser = waiting.await.map_err(|_| Outcome::OverMemory)?;
    let key_path = key_path.cloned();
    let parsing = tokio::task::spawn_blocking(move || {
        let _parser = parser;
        let key = key_path.and_then(|path| find_key(&path, &body));
        let encoded = encoder.map(|encoder| encoder.encode(&body)).transpose()?;
        Ok((key, encoded.unwrap_or(body)))
    });
    parsing.await.map_err(|_| Outcome::Unavailable)?
}

/// A string gives its characters, and any other value its JSON.
fn find_key(path: &JsonPath, body: &[u8]) -> Option<Vec<u8>> {
    let json = path.find_text(str::from_utf8(body).ok()?).filter(|json| *json != "null")?;
    let string = json.starts_with('"').then(|| serde_json::from_str::<String>(json).ok()).flatten();
    Some(string.map_or_else(|| json.into(), String::into_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_a_strings_text_or_the_json_of_another_value() {
        let path = "$.id".parse().unwrap();
        let key = |body: &str| find_key(&path, body.as_bytes()).map(|key| String::from_utf8(key).unwrap());
        assert_eq!(key(r#"{"id": "Zo\u00eb"}"#).unwrap(), "Zoë");
        assert_eq!(key(r#"{"id": 18446744073709551617}"#).unwrap(), "18446744073709551617");
        assert_eq!([r#"{"id": null}"#, "{}", "id=1", ""].map(key), [None, None, None, None]);
    }
}
