//! A key or a value as text, by the first that fits: Kafka's own topics, a registry's schema, JSON, UTF-8, hex.

use std::borrow::Cow;

use bytes::Bytes;
use klamm_client::ConsumedRecord;
use klamm_protocol::messages::{group_records as group, transaction_records as transaction};
use klamm_protocol::wire::{Message, decode_data, decode_versioned};
use klamm_registry::{KEY_SCHEMA_ID_HEADER, Remote, VALUE_SCHEMA_ID_HEADER};

use crate::words::{beginning, size};

/// Larger ones are not taken apart: a tree of values is many times its text.
pub(crate) const PARSED_BYTES_MAX: usize = 2 << 20;
const INDENTS_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Part {
    Key,
    Value,
}

pub(crate) struct Decoded<'a> {
    pub(crate) bytes: &'a [u8],
    /// `None` for what is no text.
    pub(crate) text: Option<Cow<'a, str>>,
    /// What has made text of it, unless it was text.
    pub(crate) by: Option<String>,
    /// Why it is not what it seems to be.
    pub(crate) problem: Option<String>,
}

impl Part {
    pub(crate) fn of<'a>(self, record: &ConsumedRecord<'a>) -> Option<&'a [u8]> {
        if self == Self::Key { record.key() } else { record.value() }
    }

    /// `None` for null.
    pub(crate) async fn decode<'a>(
        self,
        record: &ConsumedRecord<'a>,
        registry: Option<&Remote>,
    ) -> Option<Decoded<'a>> {
        let (plain, is_key) = (Decoded::plain(self.of(record)?), self == Self::Key);
        let header = record.header(if is_key { KEY_SCHEMA_ID_HEADER } else { VALUE_SCHEMA_ID_HEADER });
        let found = match (internal(record, self), registry) {
            (Some(text), _) => Some(Ok((text, "Kafka's own format".to_owned()))),
            _ if header.is_none() && !matches!(plain.bytes, [0 | 1, ..]) => None,
            (_, Some(_)) if plain.bytes.len() > PARSED_BYTES_MAX => {
                Some(Err(format!("it is larger than {}", size(PARSED_BYTES_MAX as i64))))
            }
            (_, Some(registry)) => {
                let found = registry.decode(record.topic(), is_key, header, plain.bytes).await;
                found.map(|it| {
                    it.map(|it| (it.json, format!("{} by schema {}", it.schema_type.name(), it.id)))
                })
            }
            (_, None) => None,
        };
        Some(match found {
            Some(Ok((text, by))) => Decoded { text: Some(text.into()), by: Some(by), ..plain },
            Some(Err(why)) => Decoded { problem: Some(why), ..plain },
            None => plain,
        })
    }
}

impl<'a> Decoded<'a> {
    pub(crate) fn plain(bytes: &'a [u8]) -> Self {
        // Small numbers are valid UTF-8 too.
        let is_binary = bytes.iter().take(64).any(|byte| *byte < b'\t');
        Self {
            bytes,
            text: str::from_utf8(bytes).ok().filter(|_| !is_binary).map(Cow::from),
            by: None,
            problem: None,
        }
    }

    /// For a table.
    pub(crate) fn line(&self, bytes_max: usize) -> String {
        let hex = || {
            format!(
                "0x{}",
                self.bytes.iter().take(bytes_max / 2).map(|byte| format!("{byte:02x}")).collect::<String>()
            )
        };
        self.text.as_ref().map_or_else(|| beginning(&hex(), bytes_max), |text| beginning(text, bytes_max))
    }
}

fn internal(record: &ConsumedRecord<'_>, part: Part) -> Option<String> {
    fn text<K: Message + std::fmt::Debug, V: Message + std::fmt::Debug>(
        part: Part,
        bytes: Bytes,
    ) -> Option<String> {
        Some(match part {
            Part::Key => format!("{:?}", decode_data::<K>(bytes.slice(2..), 0).ok()?),
            Part::Value => format!("{:?}", decode_versioned::<V>(bytes).ok()?.1),
        })
    }
    let text = match (record.topic(), i16::from_be_bytes(*record.key()?.first_chunk()?)) {
        ("__transaction_state", 0) => {
            text::<transaction::TransactionLogKey, transaction::TransactionLogValue>
        }
        ("__consumer_offsets", kind) => match kind {
            0 | 1 => text::<group::OffsetCommitKey, group::OffsetCommitValue>,
            2 => text::<group::GroupMetadataKey, group::GroupMetadataValue>,
            3 => text::<group::ConsumerGroupMetadataKey, group::ConsumerGroupMetadataValue>,
            5 => text::<group::ConsumerGroupMemberMetadataKey, group::ConsumerGroupMemberMetadataValue>,
            6 => {
                text::<
                    group::ConsumerGroupTargetAssignmentMetadataKey,
                    group::ConsumerGroupTargetAssignmentMetadataValue,
                >
            }
            7 => {
                text::<
                    group::ConsumerGroupTargetAssignmentMemberKey,
                    group::ConsumerGroupTargetAssignmentMemberValue,
                >
            }
            8 => {
                text::<
                    group::ConsumerGroupCurrentMemberAssignmentKey,
                    group::ConsumerGroupCurrentMemberAssignmentValue,
                >
            }
            16 => {
                text::<group::ConsumerGroupRegularExpressionKey, group::ConsumerGroupRegularExpressionValue>
            }
            _ => return None,
        },
        _ => return None,
    };
    text(part, Bytes::copy_from_slice(part.of(record).filter(|it| it.len() <= PARSED_BYTES_MAX)?))
}

/// An object or an array with a line for each member. Order, numbers and escapes stay as written, which a parser's tree
/// would not keep.
pub(crate) fn indented(json: &str) -> Option<String> {
    if json.len() > PARSED_BYTES_MAX || !json.trim_start().starts_with(['{', '[']) {
        return None;
    }
    serde_json::from_str::<serde::de::IgnoredAny>(json).ok()?;
    let (mut out, mut letters, mut depth) = (String::new(), json.chars(), 0);
    while let Some(letter) = letters.find(|it| !it.is_ascii_whitespace()) {
        let closes = matches!(letter, '}' | ']');
        depth -= usize::from(closes);
        if out.ends_with([',', '{', '[']) != closes {
            out.push('\n');
            out.extend(std::iter::repeat_n("  ", depth.min(INDENTS_MAX)));
        }
        out.push(letter);
        match letter {
            '{' | '[' => depth += 1,
            ':' => out.push(' '),
            '"' => {
                while let Some(inner) = letters.next() {
                    out.push(inner);
                    match inner {
                        '\\' => out.extend(letters.next()),
                        '"' => break,
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    Some(out)
}

/// Lines of position, sixteen bytes, and those of them that are letters.
pub(crate) fn dump(bytes: &[u8]) -> String {
    let lines = bytes.chunks(16).enumerate().map(|(index, line)| {
        let letters: String =
            line.iter().map(|byte| if (32..127).contains(byte) { char::from(*byte) } else { '.' }).collect();
        format!(
            "{:04x}  {:48} {letters}\n",
            index * 16,
            line.iter().map(|byte| format!("{byte:02x} ")).collect::<String>()
        )
    });
    lines.collect()
}
