//! The entry point for fuzzing the parsers that read data from outside. It is not part of the API.

use bytes::Bytes;
use klamm_schema::json::Json;
use klamm_schema::{SchemaType, Validation};

use crate::connectors::{Codec, History, Position, Signal, Spatial, Visibility};
use crate::convert::{AvroType, FieldUsage, JsonReader, NestedType, RowType, plain_json};
use crate::data::Datum;
use crate::postgres::{Row, pgoutput, url_parts, x509};
use crate::rest::{Request, offset_changes};
use crate::transform::Expander;

/// Passes `data` to every parser. None of them may panic.
pub fn parse_all(data: &[u8]) {
    let _ = pgoutput::decode(Bytes::copy_from_slice(data));
    let _ = Row::decode(Bytes::copy_from_slice(data));
    if let Ok(datum) = JsonReader::default().read(data) {
        let _ = plain_json(datum.schema.as_deref(), &datum.value);
        crate::lake::check_datum(&datum);
    }

    let text = String::from_utf8_lossy(data);
    if let Ok(request) = Request::parse("PUT", &text, data) {
        let _ = request.config();
        let _ = offset_changes(&request.body);
        let _ = Position::from_json(&request.body);
    }

    let _ = url_parts(&text);
    let _ = x509::normalize(data, Some("localhost"));
    let _ = x509::end_point_hash(data);
    let _ = x509::pem_label(data);
    let _ = History::parse(2, &text);
    let _ = Signal::parse("execute-snapshot", &text);
    let _ = Visibility::parse(&text);

    crate::lake::check_documents(data);
    parse_column(&text);
    parse_avro(data);
    parse_row(SchemaType::Protobuf, data);
    parse_row(SchemaType::Json, data);
    let _ = Expander::default().expand(None, &text);
}

fn parse_column(text: &str) {
    let codecs = [
        Codec::Binary("bytes"),
        Codec::Bits,
        Codec::Money(Box::new(Codec::Decimal(2))),
        Codec::VariableDecimal,
        Codec::Date,
        Codec::ZonedTime,
        Codec::Timestamp(1),
        Codec::ZonedTimestamp(3),
        Codec::IntervalMicros,
        Codec::IntervalText,
        Codec::NanoTime,
        Codec::NanoTimestamp,
        Codec::IsoTimestamp,
        Codec::Money(Box::new(Codec::Decimal(0))),
        Codec::HstoreJson,
        Codec::Array(Box::new(Codec::Time(1)), ','),
    ];

    for codec in codecs.into_iter().chain(Spatial::BY_NAME.map(|(_, spatial)| Codec::Spatial(spatial))) {
        let _ = codec.parse(&text.into());
        let _ = codec.is_exact(text);
    }
}

/// The input is a schema, a line feed, and a payload.
fn parse_avro(data: &[u8]) -> Option<()> {
    let (text, payload) = data.split_at(data.iter().position(|byte| *byte == b'\n')?);
    let schema = klamm_schema::Schema::parse(
        SchemaType::Avro,
        std::str::from_utf8(text).ok()?,
        &[],
        Validation::Strict,
    )
    .ok()?;
    crate::lake::check_datum(&AvroType::new(&schema).ok()?.datum(&payload[1..], false).ok()?);
    Some(())
}

/// The input is a schema, a line feed, and a payload.
fn parse_row(schema_type: SchemaType, data: &[u8]) -> Option<Datum> {
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    let text = std::str::from_utf8(parts.next()?).ok()?;
    let payload = parts.next()?;

    let schema = klamm_schema::Schema::parse(schema_type, text, &[], Validation::Strict).ok()?;
    let outline = schema.outline(schema.message_of(payload));
    let json = Json::parse(&schema.decode(payload).ok()?).ok()?;
    crate::lake::check_datum(&NestedType::new(outline.clone()).datum(&json, 0, true).ok()?);
    Some(RowType::new(outline, &FieldUsage::default()).datum(&json))
}
