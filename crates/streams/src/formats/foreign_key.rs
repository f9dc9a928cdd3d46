//! The records that the two sides of a foreign-key join exchange.
//!
//! Both begin with a version, whose highest bit is set if the hash of the left row is absent.
//!
//! | Record | After the version |
//! |---|---|
//! | Subscription | The instruction (1 byte), the hash (16), the primary key, and from version 1 on its partition (4). |
//! | Response | The hash (16), and the right row's value. |

use super::primitives::{Reader, put_nullable};

/// The hash of a left row's value, or `None` if the row was deleted.
pub(crate) type ValueHash = Option<[u8; 16]>;

const NO_HASH: u8 = 0x80;

/// What the right side must do with a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Instruction {
    Unsubscribe = 0,
    UnsubscribeAndRespond = 1,
    SubscribeAndRespond = 2,
    SubscribeAndRespondIfFound = 3,
}

/// Tells the task of a foreign key that a left row refers to that key, or no longer does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Subscription<'a> {
    pub(crate) instruction: Instruction,
    pub(crate) hash: ValueHash,
    pub(crate) primary_key: &'a [u8],
    /// The partition of the left row. Version 0 does not have it.
    pub(crate) partition: Option<i32>,
}

/// Tells the task of a left row what the row that it refers to contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Response<'a> {
    pub(crate) hash: ValueHash,
    /// The format cannot tell an empty value from a missing one.
    pub(crate) value: Option<&'a [u8]>,
}

impl<'a> Subscription<'a> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![first_byte(self.partition.is_some().into(), self.hash), self.instruction as u8];
        out.extend(self.hash.iter().flatten());
        out.extend(self.primary_key);
        out.extend(self.partition.iter().flat_map(|partition| partition.to_be_bytes()));
        out
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let first = reader.u8()?;
        let instruction = match reader.u8()? {
            0 => Instruction::Unsubscribe,
            1 => Instruction::UnsubscribeAndRespond,
            2 => Instruction::SubscribeAndRespond,
            3 => Instruction::SubscribeAndRespondIfFound,
            _ => return None,
        };
        let hash = read_hash(&mut reader, first)?;
        match first & !NO_HASH {
            0 => Some(Self { instruction, hash, primary_key: reader.0, partition: None }),
            1 => {
                let (primary_key, partition) = reader.0.split_last_chunk()?;
                let partition = Some(i32::from_be_bytes(*partition)).filter(|partition| *partition >= 0)?;
                Some(Self { instruction, hash, primary_key, partition: Some(partition) })
            }
            _ => None,
        }
    }
}

impl<'a> Response<'a> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![first_byte(0, self.hash)];
        out.extend(self.hash.iter().flatten());
        out.extend(self.value.unwrap_or_default());
        out
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let first = reader.u8().filter(|first| first & !NO_HASH == 0)?;
        let hash = read_hash(&mut reader, first)?;
        Some(Self { hash, value: Some(reader.0).filter(|value| !value.is_empty()) })
    }
}

/// Returns the key of a subscription in its store. With an empty `primary_key`, that is the prefix of all
/// subscriptions to `foreign_key`.
pub(crate) fn store_key(foreign_key: &[u8], primary_key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(4 + foreign_key.len() + primary_key.len());
    put_nullable(&mut out, Some(foreign_key));
    out.extend(primary_key);
    out
}

fn first_byte(version: u8, hash: ValueHash) -> u8 {
    if hash.is_some() { version } else { version | NO_HASH }
}

fn read_hash(reader: &mut Reader<'_>, first_byte: u8) -> Option<ValueHash> {
    if first_byte & NO_HASH == 0 { reader.array().map(Some) } else { Some(None) }
}
