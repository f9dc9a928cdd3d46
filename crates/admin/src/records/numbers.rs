//! Numbers as the serializers of Kafka's clients write them: big-endian, and with a fixed size.

/// The doubles whose bytes are taken for a double. As an integer, each of them would have 19 digits.
const ORDINARY_DOUBLES: std::ops::Range<f64> = 1e-6..1e13;

/// The type of a binary number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NumberType {
    /// Java's `Short`.
    Int16,
    /// Java's `Integer`.
    Int32,
    /// Java's `Long`.
    Int64,
    /// Java's `Float`.
    Float,
    /// Java's `Double`.
    Double,
}

impl NumberType {
    /// Every type.
    pub const ALL: [Self; 5] = [Self::Int16, Self::Int32, Self::Int64, Self::Float, Self::Double];

    /// Returns the name that options and forms use.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["int16", "int32", "int64", "float", "double"][self as usize]
    }

    /// The inverse of [`Self::name`].
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|number_type| number_type.name() == name)
    }

    /// Returns the type that binary data of this size and shape most likely has.
    #[must_use]
    pub fn guess(bytes: &[u8]) -> Option<Self> {
        match bytes.try_into().map(f64::from_be_bytes) {
            Ok(double) if ORDINARY_DOUBLES.contains(&double.abs()) => Some(Self::Double),
            _ => [Self::Int16, Self::Int32, Self::Int64]
                .into_iter()
                .find(|integer| integer.size() == bytes.len()),
        }
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn size(self) -> usize {
        [2, 4, 8, 4, 8][self as usize]
    }

    /// Returns `None` if `bytes` has another size. The text encodes to the same number again.
    #[must_use]
    pub fn decode(self, bytes: &[u8]) -> Option<String> {
        Some(match self {
            Self::Int16 => i16::from_be_bytes(bytes.try_into().ok()?).to_string(),
            Self::Int32 => i32::from_be_bytes(bytes.try_into().ok()?).to_string(),
            Self::Int64 => i64::from_be_bytes(bytes.try_into().ok()?).to_string(),
            Self::Float => format!("{:?}", f32::from_be_bytes(bytes.try_into().ok()?)),
            Self::Double => format!("{:?}", f64::from_be_bytes(bytes.try_into().ok()?)),
        })
    }

    /// Returns `None` if `text` is not a number, or is out of this type's range.
    #[must_use]
    pub fn encode(self, text: &str) -> Option<Vec<u8>> {
        let text = text.trim();
        // Parsing turns a number that is too large into infinity.
        let may_be_infinite = !text.ends_with(|last: char| last.is_ascii_digit() || last == '.');
        Some(match self {
            Self::Int16 => text.parse::<i16>().ok()?.to_be_bytes().into(),
            Self::Int32 => text.parse::<i32>().ok()?.to_be_bytes().into(),
            Self::Int64 => text.parse::<i64>().ok()?.to_be_bytes().into(),
            Self::Float => text
                .parse::<f32>()
                .ok()
                .filter(|number| number.is_finite() || may_be_infinite)?
                .to_be_bytes()
                .into(),
            Self::Double => text
                .parse::<f64>()
                .ok()
                .filter(|number| number.is_finite() || may_be_infinite)?
                .to_be_bytes()
                .into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_the_bytes_of_javas_serializers() {
        for (number_type, text, bytes) in [
            (NumberType::Int16, "-2", &b"\xff\xfe"[..]),
            (NumberType::Int32, "42", b"\0\0\0\x2a"),
            (NumberType::Int64, "1769817600000", b"\0\0\x01\x9c\x11\x59\x70\x00"),
            (NumberType::Float, "1.5", b"\x3f\xc0\0\0"),
            (NumberType::Double, "-2.0", b"\xc0\0\0\0\0\0\0\0"),
        ] {
            assert_eq!(number_type.encode(text).unwrap(), bytes, "{text}");
            assert_eq!(number_type.decode(bytes).unwrap(), text);
            assert!(number_type == NumberType::Float || NumberType::guess(bytes) == Some(number_type));
        }
        for (number_type, text) in
            [(NumberType::Int16, "32768"), (NumberType::Int64, "1.5"), (NumberType::Float, "1e39")]
        {
            assert_eq!(number_type.encode(text), None, "{text}");
        }
    }
}
