//! Avro's container files, with their records in the readable JSON of `klamm-schema`.

use std::io::{Read as _, Write as _};

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use klamm_protocol::varint;
use klamm_schema::{JsonForm, Schema, SchemaType, Validation};
use serde_json::Value as Json;

use super::types::LakeError;
use crate::convert::AvroInput;

const MAGIC: &[u8] = b"Obj\x01";
/// Nothing splits these files, so the marker between their blocks need not be random.
const SYNC_MARKER: &[u8; 16] = b"klamm-iceberg-v2";
/// The limit for the blocks of one file after decompression.
const CONTENT_BYTES_MAX: u64 = 16 << 20;

/// The schema and the records of a file.
pub(super) struct Container {
    pub(super) schema: Json,
    pub(super) records: Vec<Json>,
}

pub(super) fn write(
    schema: &str,
    metadata: &[(&str, &str)],
    records: &mut dyn Iterator<Item = &Json>,
) -> Result<Vec<u8>, LakeError> {
    let parsed = parse_schema(schema)?;
    let mut block = DeflateEncoder::new(Vec::new(), Compression::fast());
    let mut count = 0;
    for record in records {
        block
            .write_all(&parsed.encode_as(&record.to_string(), None, JsonForm::Readable).map_err(invalid)?)
            .map_err(invalid)?;
        count += 1;
    }

    let mut out = MAGIC.to_vec();
    write_count(&mut out, metadata.len() + 2);
    for (key, value) in metadata.iter().chain(&[("avro.schema", schema), ("avro.codec", "deflate")]) {
        write_bytes(&mut out, key.as_bytes());
        write_bytes(&mut out, value.as_bytes());
    }
    write_count(&mut out, 0);
    out.extend(SYNC_MARKER);

    if count > 0 {
        write_count(&mut out, count);
        write_bytes(&mut out, &block.finish().map_err(invalid)?);
        out.extend(SYNC_MARKER);
    }
    Ok(out)
}

pub(super) fn read(file: &[u8]) -> Result<Container, LakeError> {
    let mut input = AvroInput(file.strip_prefix(MAGIC).ok_or_else(|| invalid("it is not Avro"))?);
    let (mut codec, mut schema): (&[u8], &[u8]) = (b"null", b"");
    while let count @ 1.. = input.block_count().map_err(invalid)? {
        for _ in 0..count {
            match (input.bytes().map_err(invalid)?, input.bytes().map_err(invalid)?) {
                (b"avro.codec", value) => codec = value,
                (b"avro.schema", value) => schema = value,
                _ => {}
            }
        }
    }
    let sync_marker = input.take(SYNC_MARKER.len()).map_err(invalid)?;

    // A block is its count and its records, so the blocks together are an array once a count of zero follows.
    let mut array = Vec::new();
    while !input.0.is_empty() {
        write_count(&mut array, input.long().map_err(invalid)?.try_into().map_err(invalid)?);
        let block = input.bytes().map_err(invalid)?;
        let bytes_left = CONTENT_BYTES_MAX.saturating_sub(array.len() as u64);
        match codec {
            b"null" => array.extend(block),
            b"deflate" => {
                _ = DeflateDecoder::new(block).take(bytes_left).read_to_end(&mut array).map_err(invalid)?
            }
            _ => {
                return Err(invalid(
                    "its compression is not supported; set write.avro.compression-codec=gzip",
                ));
            }
        }
        if input.take(SYNC_MARKER.len()).map_err(invalid)? != sync_marker
            || array.len() as u64 >= CONTENT_BYTES_MAX
        {
            return Err(invalid("a block is damaged or too large"));
        }
    }
    write_count(&mut array, 0);

    let schema = String::from_utf8_lossy(schema);
    let text = parse_schema(&format!(r#"{{"type":"array","items":{schema}}}"#))?
        .decode_as(&array, JsonForm::Readable)
        .map_err(invalid)?;
    let parse = |text: &str| text.parse::<Json>().map_err(invalid);
    let Json::Array(records) = parse(&text)? else { return Err(invalid("its schema is malformed")) };
    Ok(Container { schema: parse(&schema)?, records })
}

fn parse_schema(text: &str) -> Result<Schema, LakeError> {
    Schema::parse(SchemaType::Avro, text, &[], Validation::Lenient).map_err(invalid)
}

fn write_count(out: &mut Vec<u8>, count: usize) {
    varint::write_u64(out, (count as u64) << 1);
}

fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    write_count(out, bytes.len());
    out.extend(bytes);
}

fn invalid(reason: impl std::fmt::Display) -> LakeError {
    LakeError(format!("has a manifest that cannot be used: {reason}"))
}
