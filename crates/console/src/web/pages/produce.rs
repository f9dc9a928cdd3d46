//! The pages that produce a record, either from a form or as a copy of an existing record.

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use klamm_client::{Header, Producer, Record, TopicPartition};

use super::messages;
use crate::page::form::Form;
use crate::page::input::Mistake;
use crate::page::model::{Page, Tone};
use crate::web::visit::{Shown, Stop, Visit, digest};

const FORMATS: [&str; 4] = ["text", "JSON", "base64", "schema"];
/// The producer's limit is set high so that the broker's limit is the one that applies.
const RECORD_BYTES_MAX: usize = 256 << 20;

pub(super) async fn by_hand(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.topic_head(page, name);
    let topic = visit.topic(name).await?;
    let input = visit.input;
    let formats = &FORMATS[..3 + usize::from(visit.registry.is_some())];
    page.form(
        Form::change(visit.here(), "Send the record")
            .line("key", "Key")
            .hint("Leave empty for a null key")
            .choice("key-format", "Key format", formats)
            .lines("value", "Value")
            .choice("value-format", "Value format", formats)
            .hint(if visit.registry.is_some() {
                "The schema format encodes JSON with the latest schema of the topic's subject"
            } else {
                ""
            })
            .check("tombstone", "Send a tombstone (null value)")
            .lines("headers", "Headers")
            .hint("One per line, as NAME=VALUE")
            .line("p", "Partition")
            .hint("Leave empty to partition by key"),
    );
    if !visit.is_sent {
        return Ok(());
    }
    let key = match input.exact("key") {
        "" => None,
        _ => Some(encoded(visit, name, "key", input.one_of("key-format", formats)?).await?),
    };
    let value = match (input.is_set("tombstone"), input.text("value")) {
        (true, Some(_)) => return Err(Mistake("value", "a tombstone cannot have a value".to_owned()).into()),
        (true, None) => None,
        (false, _) => Some(encoded(visit, name, "value", input.one_of("value-format", formats)?).await?),
    };
    let headers: Vec<Header<'_>> = input
        .pairs("headers")?
        .into_iter()
        .map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())))
        .collect();
    let partition = input.number("p", 0..=topic.partitions.len() as i64 - 1)?.map(|it| it as i32);
    send(
        visit,
        name,
        Record::to(name).key(key.as_deref()).value(value.as_deref()).headers(&headers).partition(partition),
    )
    .await
}

async fn encoded(
    visit: &Visit<'_>,
    topic: &str,
    part: &'static str,
    format: &str,
) -> Result<Vec<u8>, Mistake> {
    let text = visit.input.exact(part);
    let wrong = |why: &dyn std::fmt::Display| Mistake(part, why.to_string());
    match (format, &visit.registry) {
        ("JSON", _) => {
            serde_json::from_str(text).map(|serde::de::IgnoredAny| text.into()).map_err(|why| wrong(&why))
        }
        ("base64", _) => {
            let letters = text.replace(char::is_whitespace, "").replace('-', "+").replace('_', "/");
            STANDARD_NO_PAD
                .decode(letters.trim_end_matches('='))
                .map_err(|why| wrong(&format!("invalid base64: {why}")))
        }
        ("schema", Some(registry)) => {
            let (id, schema) = registry
                .schema_for_writing(&format!("{topic}-{part}"), None)
                .await
                .map_err(|why| wrong(&why))?;
            let encoded = schema.encode(text, None);
            schema.release_patterns();
            Ok([id.prefix(), encoded.map_err(|why| wrong(&why))?].concat())
        }
        _ => Ok(text.into()),
    }
}

pub(super) async fn again(visit: &Visit<'_>, page: &mut Page, place @ [name, ..]: [&str; 3]) -> Shown {
    visit.head(page, "Topics", Some(name), "Send this record again?");
    let held = visit.record(place).await?;
    let record = held.record.get();
    let topic = visit.input.text("topic").unwrap_or(name);
    let state = digest(&(record.offset(), record.timestamp()));
    page.note(
        Tone::Warn,
        "A copy with the same key, value and headers will be appended with a new timestamp. Every group \
         that consumes the topic will receive it.",
    );
    page.form(
        Form::change(visit.again(&["topic"]), "Send the copy")
            .hidden("shown", &state)
            .line("topic", "Destination topic")
            .value(name)
            .hint(
                "In the same topic, the copy goes to the same partition. In another topic, it is \
                 partitioned by key.",
            ),
    );
    messages::whole(visit, page, &record).await?;
    if !visit.confirms(&state)? {
        return Ok(());
    }
    // Check that the topic exists, so that a typo does not auto-create one.
    visit.topic(topic).await.map_err(|error| Mistake("topic", error.to_string()))?;
    let headers = Vec::from_iter(record.headers());
    let partition = (topic == name).then(|| record.partition());
    send(
        visit,
        topic,
        Record::to(topic).key(record.key()).value(record.value()).headers(&headers).partition(partition),
    )
    .await
}

async fn send(visit: &Visit<'_>, topic: &str, record: Record<'_, Option<&[u8]>, Option<&[u8]>>) -> Shown {
    let producer = Producer::builder(visit.admin)
        .set("linger.ms", 0)
        .set("max.block.ms", 5_000)
        .set("delivery.timeout.ms", 10_000)
        .set("max.request.size", RECORD_BYTES_MAX)
        .set("buffer.memory", RECORD_BYTES_MAX);
    let sent =
        producer.connect().await?.send(record).await.map_err(|failed| match failed.may_be_written {
            true => Stop::Failure(
                StatusCode::SERVICE_UNAVAILABLE,
                format!(
                    "The record may or may not have been written. Check the topic before you send it \
                     again: {}",
                    failed.cause
                ),
            ),
            false => Stop::blame("value", failed.cause),
        })?;
    let at = TopicPartition::new(topic, sent.partition);
    // Include uncommitted records, because the new record may come after an open transaction.
    Err(Stop::Done(
        visit.record_link(&at, sent.offset).with("aborted", "on"),
        format!("Wrote the record to {at} at offset {}.", sent.offset),
    ))
}
