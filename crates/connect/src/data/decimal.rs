//! Decimal numbers of any precision, with the byte representation of Java's `BigDecimal`.

use std::fmt;

use num_bigint::{BigInt, Sign};

/// PostgreSQL allows 131,072 digits before the point. The limit bounds the time that a conversion takes.
const DIGITS_MAX: usize = 150_000;
const BYTES_MAX: usize = DIGITS_MAX / 2;

/// The number `unscaled` × 10^-`scale`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decimal {
    unscaled: BigInt,
    pub scale: i16,
}

impl Decimal {
    /// Parses text such as `-12.50` or `1e3`.
    pub fn parse(text: &str) -> Option<Self> {
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let unsigned = whole.strip_prefix(['-', '+']).unwrap_or(whole);
        let is_numeric = unsigned.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
        if !is_numeric || mantissa.len() > DIGITS_MAX {
            return None;
        }
        let scale = i16::try_from(fraction.len()).ok()?.checked_sub(exponent.parse().ok()?)?;
        Some(Self { unscaled: [whole, fraction].concat().parse().ok()?, scale })
    }

    /// Reads a big-endian number in two's complement.
    pub fn from_bytes(bytes: &[u8], scale: i16) -> Option<Self> {
        (bytes.len() <= BYTES_MAX).then(|| Self { unscaled: BigInt::from_signed_bytes_be(bytes), scale })
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.unscaled.to_signed_bytes_be()
    }

    /// Returns the same number with another scale, or `None` if that would drop digits other than zeros.
    pub fn with_scale(self, scale: i16) -> Option<Self> {
        if scale == self.scale {
            return Some(self);
        }
        let factor = BigInt::from(10).pow(scale.abs_diff(self.scale).into());
        if scale > self.scale {
            return Some(Self { unscaled: self.unscaled * factor, scale });
        }
        ((&self.unscaled % &factor).sign() == Sign::NoSign)
            .then(|| Self { unscaled: self.unscaled / factor, scale })
    }

    pub fn unscaled_i128(&self) -> Option<i128> {
        i128::try_from(&self.unscaled).ok()
    }

    pub fn to_f64(&self) -> f64 {
        self.to_string().parse().expect("a decimal's text is a valid float")
    }

    /// Drops the fraction, and keeps the low 64 bits as Java does.
    pub fn to_i64(&self) -> i64 {
        let factor = BigInt::from(10).pow(self.scale.unsigned_abs().into());
        let whole = if self.scale > 0 { &self.unscaled / factor } else { &self.unscaled * factor };
        let low = whole.iter_u64_digits().next().unwrap_or(0) as i64;
        if whole.sign() == Sign::Minus { low.wrapping_neg() } else { low }
    }
}

/// Writes the number without an exponent.
impl fmt::Display for Decimal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.unscaled.sign() == Sign::Minus { "-" } else { "" };
        let digits = self.unscaled.magnitude().to_string();
        let places = usize::from(self.scale.unsigned_abs());
        if self.scale <= 0 {
            let zeros = if digits == "0" { 0 } else { places };
            return write!(formatter, "{sign}{digits}{}", "0".repeat(zeros));
        }
        let padded = "0".repeat((places + 1).saturating_sub(digits.len())) + &digits;
        let (whole, fraction) = padded.split_at(padded.len() - places);
        write!(formatter, "{sign}{whole}.{fraction}")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bytes_are_those_of_java() {
        for (text, bytes) in [("0", &[0][..]), ("1.28", &[0, 128]), ("-1.28", &[128]), ("-0.01", &[255])] {
            assert_eq!(Decimal::parse(text).unwrap().to_bytes(), bytes, "{text}");
        }
        for text in ["", "-", ".", "1_0", "NaN", "1e99999", "1.-2"] {
            assert_eq!(Decimal::parse(text), None, "{text}");
        }
        assert_eq!(Decimal::parse("1.25").unwrap().with_scale(1), None);
        assert_eq!(Decimal::parse("1200").unwrap().with_scale(-2).unwrap().to_bytes(), [12]);
        assert_eq!(Decimal::parse("-7.9").unwrap().to_i64(), -7);
    }

    proptest! {
        #[test]
        fn text_survives_the_bytes(text in "-?[1-9][0-9]{0,40}(\\.[0-9]{1,20})?|0\\.0{0,5}[1-9]") {
            let decimal = Decimal::parse(&text).unwrap();
            prop_assert_eq!(Decimal::from_bytes(&decimal.to_bytes(), decimal.scale).unwrap().to_string(), text);
        }
    }
}
