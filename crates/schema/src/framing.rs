//! How a record identifies its schema: with a prefix before the payload, or with the same bytes in a header.

use std::borrow::Cow;
use std::fmt;

/// The header that identifies the schema of a record's key.
pub const KEY_SCHEMA_ID_HEADER: &str = "__key_schema_id";
/// The header that identifies the schema of a record's value.
pub const VALUE_SCHEMA_ID_HEADER: &str = "__value_schema_id";

/// The identifier under which a registry stores a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SchemaId {
    /// A numeric ID within a context. It is encoded as the byte 0 followed by four big-endian bytes.
    Id(i32),
    /// The schema's fingerprint. It is encoded as the byte 1 followed by sixteen bytes.
    Guid([u8; 16]),
}

impl SchemaId {
    /// Splits `bytes` into the leading schema ID and the rest. Returns `None` if they do not start with an
    /// ID.
    pub fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        match bytes.split_first()? {
            (0, rest) => rest.split_first_chunk().map(|(id, rest)| (Self::Id(i32::from_be_bytes(*id)), rest)),
            (1, rest) => rest.split_first_chunk().map(|(guid, rest)| (Self::Guid(*guid), rest)),
            _ => None,
        }
    }

    /// Returns the encoded ID, which precedes the payload.
    pub fn prefix(&self) -> Vec<u8> {
        match self {
            Self::Id(id) => [&[0][..], &id.to_be_bytes()].concat(),
            Self::Guid(guid) => [&[1][..], guid].concat(),
        }
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(formatter),
            Self::Guid(guid) => formatter.write_str(&crate::logical::print_uuid(*guid)),
        }
    }
}

/// Splits a key or value into its schema ID and the payload for [`Schema::decode`](crate::Schema::decode).
///
/// `header` is the value of [`KEY_SCHEMA_ID_HEADER`] or [`VALUE_SCHEMA_ID_HEADER`]. If it holds an ID, `data`
/// has no prefix, and the Protobuf message indexes follow the ID in the header.
pub fn split_record<'a>(header: Option<&[u8]>, data: &'a [u8]) -> Option<(SchemaId, Cow<'a, [u8]>)> {
    match header.and_then(SchemaId::split) {
        Some((id, [])) => Some((id, Cow::Borrowed(data))),
        Some((id, message_path)) => Some((id, Cow::Owned([message_path, data].concat()))),
        None => SchemaId::split(data).map(|(id, payload)| (id, Cow::Borrowed(payload))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_found_in_the_data_or_in_the_header() {
        let guid = SchemaId::Guid(std::array::from_fn(|index| index as u8));
        assert_eq!(guid.to_string(), "00010203-0405-0607-0809-0a0b0c0d0e0f");
        assert_eq!(SchemaId::Id(258).prefix(), [0, 0, 0, 1, 2]);
        for id in [SchemaId::Id(258), guid] {
            let expected = Some((id, Cow::Borrowed(&[0, 9][..])));
            let framed = [id.prefix(), vec![0, 9]].concat();
            assert_eq!(split_record(None, &framed), expected);
            assert_eq!(split_record(Some(b"no id"), &framed), expected);
            assert_eq!(split_record(Some(&id.prefix()), &[0, 9]), expected);
            assert_eq!(split_record(Some(&framed[..framed.len() - 1]), &[9]), expected);
            assert_eq!(split_record(None, &framed[..framed.len() - 3]), None);
        }
        assert_eq!(split_record(None, b""), None);
        assert_eq!(split_record(None, b"plain text, and long enough"), None);
    }
}
