//! The pages that produce a record, either from a form or as a copy of an existing record.

use std::time::Duration;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use klamm_admin::connect::value_without_secrets;
use klamm_admin::keys::{KeyFormat, StoredKeys};
use klamm_admin::records::{JsonForm, NumberType, RecordPart};
use klamm_admin::risks;
use klamm_admin::topics::Roles;
use klamm_client::admin::{ConfigKind, ConfigResource, TopicDescription};
use klamm_client::schema_registry::escape;
use klamm_client::{Header, Producer, Record, TopicPartition};

use super::messages;
use crate::page::form::Form;
use crate::page::input::ValidationError;
use crate::page::model::{Page, Tone};
use crate::snapshot::visibility::is_authorization_error;
use crate::web::context::{Outcome, PageError, PageResult, RequestContext, digest};

/// The form must appear even if the registry is down.
const SUBJECT_LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);
/// The producer's limit is set high so that the broker's limit is the one that applies.
const RECORD_BYTES_MAX: usize = 256 << 20;

pub(super) async fn from_form(
    context: &RequestContext<'_>,
    page: &mut Page,
    name: &str,
) -> PageResult<Outcome> {
    context.set_topic_header(page, name);
    let topic = context.topic(name).await?;
    let input = context.input;

    let mut formats = vec!["text", "JSON", "base64"];
    formats.extend(context.registry.as_ref().map(|_| "schema"));
    formats.extend(NumberType::ALL.map(NumberType::name));
    let formats = &formats[..];
    let (key_format, value_format) = tokio::join!(
        usual_format(context, name, RecordPart::Key),
        usual_format(context, name, RecordPart::Value)
    );
    if key_format.and(value_format).is_none() {
        page.note(
            Tone::Warn,
            "The registry has not said whether this topic has a schema, so check the formats.",
        );
    }

    page.form(
        Form::change(context.self_link(), "Send the record")
            .text("key", "Key")
            .hint("Leave empty for a null key")
            .select("key-format", "Key format", formats)
            .value(key_format.unwrap_or("text"))
            .text_area("value", "Value")
            .select("value-format", "Value format", formats)
            .value(value_format.unwrap_or("text"))
            .hint(if context.registry.is_some() {
                "The schema format encodes JSON with the latest schema of the topic's subject"
            } else {
                ""
            })
            .checkbox("tombstone", "Send a tombstone (null value)")
            .text_area("headers", "Headers")
            .hint("One per line, as NAME=VALUE")
            .text("p", "Partition")
            .hint("Leave empty to partition by key"),
    );
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    let is_tombstone = input.is_set("tombstone");
    let stored = stored_keys(context, &topic, is_tombstone).await;
    let key = match input.raw_or_empty("key") {
        "" => None,
        _ => {
            let id = stored.as_ref().and_then(StoredKeys::schema_id);
            Some(encode_part(context, name, "key", input.one_of("key-format", formats)?, id).await?)
        }
    };
    let value = match (is_tombstone, input.text("value")) {
        (true, Some(_)) => {
            return Err(ValidationError("value", "a tombstone cannot have a value".to_owned()).into());
        }
        (true, None) => None,
        (false, _) => {
            Some(encode_part(context, name, "value", input.one_of("value-format", formats)?, None).await?)
        }
    };
    let headers: Vec<Header<'_>> = input
        .pairs("headers")?
        .into_iter()
        .map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())))
        .collect();
    let mut partition = input.number("p", 0..=topic.partitions.len() as i64 - 1)?.map(|index| index as i32);
    if let Some((stored, key)) = stored.as_ref().zip(key.as_deref()).filter(|_| partition.is_none()) {
        let format = match input.one_of("key-format", formats)? {
            "schema" => KeyFormat::Schema,
            name => NumberType::named(name).map_or(KeyFormat::AsGiven, |_| KeyFormat::Number),
        };
        partition = place(stored, key, format, is_tombstone, "key")?;
    }

    let concern = risks::of_write(&Roles::fetch(context.admin).await, name);
    if !context.accepts(page, concern, "Send the record anyway")? {
        return Ok(Outcome::Page);
    }
    send(
        context,
        name,
        Record::to(name).key(key.as_deref()).value(value.as_deref()).headers(&headers).partition(partition),
    )
    .await
}

/// Returns a sample of the keys, if the topic is compacted, or if that is unknown and a key is to be deleted.
async fn stored_keys(
    context: &RequestContext<'_>,
    topic: &TopicDescription,
    is_tombstone: bool,
) -> Option<StoredKeys> {
    let resource = ConfigResource::new(ConfigKind::Topic, &topic.name);
    let described = context.admin.describe_config_keys(vec![resource], &["cleanup.policy"]).await;
    let policy = described
        .and_then(|results| results.one())
        .ok()
        .and_then(|mut entries| entries.remove("cleanup.policy")?.value);
    match policy.map_or(is_tombstone, |policy| policy.contains("compact")) {
        true => Some(Box::pin(StoredKeys::fetch(context.admin, topic, is_tombstone)).await),
        false => None,
    }
}

fn place(
    stored: &StoredKeys,
    key: &[u8],
    format: KeyFormat,
    is_tombstone: bool,
    field: &'static str,
) -> Result<Option<i32>, ValidationError> {
    match stored.check_tombstone(key, format) {
        Err(miss) if is_tombstone => Err(ValidationError(
            field,
            format!(
                "the tombstone could miss its key, because {miss}; send it with the key's format and partition"
            ),
        )),
        _ => Ok(stored.partition(key)),
    }
}

/// Consumers of a topic that has a subject cannot read a record without a schema. Returns `None` if the registry fails.
async fn usual_format(context: &RequestContext<'_>, topic: &str, part: RecordPart) -> Option<&'static str> {
    let Some(registry) = context.registry.as_ref().filter(|_| !context.is_post) else { return Some("text") };
    let path = format!("/subjects/{}/versions", escape(&part.subject(topic)));
    let versions = tokio::time::timeout(SUBJECT_LOOKUP_TIME_MAX, registry.call("GET", &path, None)).await;
    match versions.ok()? {
        Ok(_) => Some("schema"),
        Err(error) => matches!(error.code(), Some(404 | 40400..40500)).then_some("text"),
    }
}

async fn encode_part(
    context: &RequestContext<'_>,
    topic: &str,
    part: &'static str,
    format: &str,
    schema_id: Option<i32>,
) -> Result<Vec<u8>, ValidationError> {
    let text = context.input.raw_or_empty(part);
    let invalid = |error: &dyn std::fmt::Display| ValidationError(part, error.to_string());

    match (format, &context.registry) {
        ("JSON", _) => serde_json::from_str(text)
            .map(|serde::de::IgnoredAny| text.into())
            .map_err(|error| invalid(&error)),
        ("base64", _) => {
            let normalized = text.replace(char::is_whitespace, "").replace('-', "+").replace('_', "/");
            STANDARD_NO_PAD
                .decode(normalized.trim_end_matches('='))
                .map_err(|error| invalid(&format!("invalid base64: {error}")))
        }
        ("schema", Some(registry)) => {
            let (id, schema) = registry
                .schema_for_writing(&format!("{topic}-{part}"), schema_id)
                .await
                .map_err(|error| invalid(&error))?;
            // The pages show the readable form, so that is what people paste.
            let encoded = schema.encode_as(text, None, JsonForm::Readable);
            schema.release_patterns();
            Ok([id.prefix(), encoded.map_err(|error| invalid(&error))?].concat())
        }
        _ => match NumberType::named(format) {
            Some(number_type) => {
                number_type.encode(text).ok_or_else(|| invalid(&format!("this is not a valid {format}")))
            }
            None => Ok(text.into()),
        },
    }
}

pub(super) async fn resend(
    context: &RequestContext<'_>,
    page: &mut Page,
    location @ [name, ..]: [&str; 3],
) -> PageResult<Outcome> {
    context.set_header(page, "Topics", Some(name), "Send this record again?");
    let fetched = context.fetch_record(location).await?;
    let record = fetched.record.get();
    if value_without_secrets(&record).is_some() {
        return Err(PageError::not_found(
            "This record has a connector's secrets, which the console does not copy.",
        ));
    }
    let topic = context.input.text("topic").unwrap_or(name);
    let state = digest(&(record.offset(), record.timestamp()));

    page.note(
        Tone::Warn,
        "A copy with the same key, value and headers will be appended with a new timestamp. Every group \
         that consumes the topic will receive it.",
    );
    page.form(
        Form::change(context.self_link_with_params(&["topic"]), "Send the copy")
            .hidden("shown", &state)
            .text("topic", "Destination topic")
            .value(name)
            .hint(
                "In the same topic, the copy goes to the same partition. In another topic, it is \
                 partitioned by key.",
            ),
    );
    messages::show_record(context, page, &record).await?;
    if !context.is_confirmed(&state)? {
        return Ok(Outcome::Page);
    }

    // Check that the topic exists, so that a typo does not auto-create one.
    let target = context.topic(topic).await.map_err(|error| ValidationError("topic", error.to_string()))?;
    if let Some(concern) = risks::of_write(&Roles::fetch(context.admin).await, topic) {
        return Err(ValidationError("topic", format!("{concern}; use its Produce page instead")).into());
    }
    let headers = Vec::from_iter(record.headers());
    let mut partition = (topic == name).then(|| record.partition());
    let is_tombstone = record.value().is_none();
    if let Some(key) = record.key().filter(|_| partition.is_none())
        && let Some(stored) = stored_keys(context, &target, is_tombstone).await
    {
        partition = place(&stored, key, KeyFormat::AsGiven, is_tombstone, "topic")?;
    }
    send(
        context,
        topic,
        Record::to(topic).key(record.key()).value(record.value()).headers(&headers).partition(partition),
    )
    .await
}

async fn send(
    context: &RequestContext<'_>,
    topic: &str,
    record: Record<'_, Option<&[u8]>, Option<&[u8]>>,
) -> PageResult<Outcome> {
    let producer = Producer::builder(context.admin)
        .set("linger.ms", 0)
        .set("max.block.ms", 5_000)
        .set("delivery.timeout.ms", 10_000)
        .set("max.request.size", RECORD_BYTES_MAX)
        .set("buffer.memory", RECORD_BYTES_MAX);

    // A user who may write to no topic is already refused a producer ID, with an error about the cluster.
    let refusal = |error| match is_authorization_error(&error) {
        true => PageError::Failure(
            StatusCode::FORBIDDEN,
            format!("You need WRITE on the topic {topic} to do this."),
        ),
        false => PageError::for_field("value", error),
    };
    let sent =
        producer.connect().await.map_err(refusal)?.send(record).await.map_err(|failed| {
            match failed.may_be_written {
                true => PageError::Failure(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!(
                        "The record may or may not have been written. Check the topic before you send it \
                     again: {}",
                        failed.cause
                    ),
                ),
                false => refusal(failed.cause),
            }
        })?;

    let topic_partition = TopicPartition::new(topic, sent.partition);
    // Include uncommitted records, because the new record may come after an open transaction.
    Ok(Outcome::Changed(
        context.record_link(&topic_partition, sent.offset).with("aborted", "on"),
        format!("Wrote the record to {topic_partition} at offset {}.", sent.offset),
    ))
}
