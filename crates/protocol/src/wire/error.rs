//! The errors of decoding and encoding a message.

/// An error from decoding a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends before the next value does.
    #[error("the input is truncated: {wanted_bytes} bytes are needed, but only {left_bytes} are left")]
    Truncated {
        /// The size of the next value.
        wanted_bytes: usize,
        /// The number of unread bytes.
        left_bytes: usize,
    },
    /// A varint has more than 32 bits.
    #[error("a varint has more than 32 bits")]
    InvalidVarint,
    /// A length is negative and is not -1, which means null.
    #[error("invalid length {0}")]
    InvalidLength(i32),
    /// A string exceeds Kafka's limit of 32767 bytes.
    #[error("a string of {0} bytes exceeds the limit of 32767")]
    StringTooLong(usize),
    /// An array's elements cannot fit in the remaining bytes.
    #[error("an array of {count} elements cannot fit in the remaining {left_bytes} bytes")]
    ArrayTooLong {
        /// The element count that the message declares.
        count: usize,
        /// The number of unread bytes.
        left_bytes: usize,
    },
    /// The decoded message would need more memory than the budget allows.
    #[error(
        "decoding needs {wanted_bytes} more bytes of memory, but only {left_bytes} are left in the budget"
    )]
    BudgetExceeded {
        /// The memory needed for the current array.
        wanted_bytes: usize,
        /// The remaining budget.
        left_bytes: usize,
    },
    /// A string is not valid UTF-8.
    #[error("a string is not valid UTF-8")]
    InvalidUtf8,
    /// A field is null, but it is not nullable in this version.
    #[error("a non-nullable field is null")]
    NullNotAllowed,
    /// A tag is not greater than the previous tag.
    #[error("tag {0} is duplicated or out of order")]
    DuplicateTag(u32),
    /// The value of a known tagged field is shorter than its declared size.
    #[error("tagged field {tag} is {left_bytes} bytes shorter than its declared size")]
    TagSizeMismatch {
        /// The field's tag.
        tag: u32,
        /// The number of bytes left unread.
        left_bytes: usize,
    },
    /// There are bytes after the end of the message.
    #[error("{0} trailing bytes after the message")]
    TrailingBytes(usize),
    /// The schema does not define this version.
    #[error("{message} has no version {version}")]
    UnsupportedVersion {
        /// Kafka's name for the message.
        message: &'static str,
        /// The requested version.
        version: i16,
    },
}

/// An error from encoding a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// A field that this version lacks is set, and the schema does not mark it as ignorable.
    #[error("{field} is set, but version {version} does not have that field")]
    FieldNotInVersion {
        /// Kafka's name for the field.
        field: &'static str,
        /// The version of the message.
        version: i16,
    },
    /// A field is null, but it is not nullable in this version.
    #[error("{field} is null, which this version does not allow")]
    NullNotAllowed {
        /// Kafka's name for the field.
        field: &'static str,
    },
    /// A string exceeds Kafka's limit of 32767 bytes.
    #[error("a string of {length_bytes} bytes exceeds the limit of 32767")]
    StringTooLong {
        /// The string's length in UTF-8 bytes.
        length_bytes: usize,
    },
    /// A count or length does not fit in 31 bits.
    #[error("the length {length} is too large to encode")]
    TooLong {
        /// The number of elements or bytes.
        length: usize,
    },
    /// A frame's size does not fit in 31 bits or exceeds the sender's limit.
    #[error("a frame of {size_bytes} bytes is too large")]
    FrameTooLarge {
        /// The frame's size, excluding its length field.
        size_bytes: usize,
    },
    /// The schema does not define this version.
    #[error("{message} has no version {version}")]
    UnsupportedVersion {
        /// Kafka's name for the message.
        message: &'static str,
        /// The requested version.
        version: i16,
    },
    /// Records that are not in memory can only be encoded as a separate part of a response.
    #[error("external records cannot be encoded into a single buffer")]
    ExternalRecords,
}
