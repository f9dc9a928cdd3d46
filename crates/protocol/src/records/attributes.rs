//! The attribute bits of a batch: codec, timestamp type, transactional, control, delete horizon.

use super::codec::Codec;

/// What a record's timestamp means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum TimestampType {
    /// Each record has its own timestamp, set by the producer.
    #[default]
    CreateTime,
    /// All records have the broker's time at the append, which is stored as the batch's max timestamp.
    LogAppendTime,
}

/// The error for a compression type number that does not belong to any codec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown compression type {0}")]
pub struct UnknownCodec(pub u8);

/// The attributes of a batch. Bits 0-2 are the codec, bit 3 is the timestamp type, bit 4 the transactional
/// flag, bit 5 the control flag and bit 6 the delete horizon flag. The other bits are unused and are
/// preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Attributes(pub i16);

impl Attributes {
    const CODEC: i16 = 0x07;
    const LOG_APPEND_TIME: i16 = 0x08;
    const TRANSACTIONAL: i16 = 0x10;
    const CONTROL: i16 = 0x20;
    const DELETE_HORIZON: i16 = 0x40;

    /// Returns the codec that compresses the records.
    ///
    /// # Errors
    /// Returns [`UnknownCodec`] for the numbers 5, 6 and 7.
    pub fn compression(self) -> Result<Codec, UnknownCodec> {
        let id = (self.0 & Self::CODEC) as u8;
        Codec::from_id(id).ok_or(UnknownCodec(id))
    }

    /// Returns the type of the records' timestamps.
    #[must_use]
    pub fn timestamp_type(self) -> TimestampType {
        if self.has(Self::LOG_APPEND_TIME) { TimestampType::LogAppendTime } else { TimestampType::CreateTime }
    }

    /// Returns true if the batch belongs to a transaction (KIP-98).
    #[must_use]
    pub fn is_transactional(self) -> bool {
        self.has(Self::TRANSACTIONAL)
    }

    /// Returns true if the batch holds control records, which are transaction markers or the Raft quorum's
    /// own records.
    #[must_use]
    pub fn is_control(self) -> bool {
        self.has(Self::CONTROL)
    }

    /// Returns true if the base timestamp field holds a delete horizon (KIP-534).
    #[must_use]
    pub fn has_delete_horizon(self) -> bool {
        self.has(Self::DELETE_HORIZON)
    }

    /// Returns the attributes with the codec replaced.
    #[must_use]
    pub fn with_compression(self, codec: Codec) -> Self {
        Self(self.0 & !Self::CODEC | i16::from(codec.id()))
    }

    /// Returns the attributes with the timestamp type replaced.
    #[must_use]
    pub fn with_timestamp_type(self, timestamp_type: TimestampType) -> Self {
        self.with(Self::LOG_APPEND_TIME, timestamp_type == TimestampType::LogAppendTime)
    }

    /// Returns the attributes with the transactional bit set or cleared.
    #[must_use]
    pub fn with_transactional(self, on: bool) -> Self {
        self.with(Self::TRANSACTIONAL, on)
    }

    /// Returns the attributes with the control bit set or cleared.
    #[must_use]
    pub fn with_control(self, on: bool) -> Self {
        self.with(Self::CONTROL, on)
    }

    /// Returns the attributes with the delete horizon bit set or cleared.
    #[must_use]
    pub fn with_delete_horizon(self, on: bool) -> Self {
        self.with(Self::DELETE_HORIZON, on)
    }

    fn has(self, bit: i16) -> bool {
        self.0 & bit != 0
    }

    fn with(self, bit: i16, on: bool) -> Self {
        Self(if on { self.0 | bit } else { self.0 & !bit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attribute_bits_are_independent() {
        let all = Attributes::default()
            .with_compression(Codec::Zstd)
            .with_timestamp_type(TimestampType::LogAppendTime)
            .with_transactional(true)
            .with_control(true)
            .with_delete_horizon(true);
        assert_eq!(all, Attributes(0x7c));
        assert_eq!(all.compression(), Ok(Codec::Zstd));
        assert!(all.is_transactional() && all.is_control() && all.has_delete_horizon());
        assert_eq!(all.timestamp_type(), TimestampType::LogAppendTime);
        let fewer = all.with_control(false).with_timestamp_type(TimestampType::CreateTime);
        assert_eq!(fewer, Attributes(0x54));
        assert_eq!(Attributes(7).compression(), Err(UnknownCodec(7)));
        assert_eq!(Attributes(-1).with_compression(Codec::None), Attributes(-8));
    }
}
