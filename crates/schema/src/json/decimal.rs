//! The exact value of a JSON number. Doubles are not precise enough: as doubles, 0.3 is not a multiple of
//! 0.1, and neighbouring large integers are equal.

use std::cmp::Ordering;
use std::fmt;

/// A decimal number. Equal values are displayed identically.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Decimal {
    sign: i8,
    /// The significant digits, without leading or trailing zeros.
    digits: String,
    /// The power of ten of the last digit.
    exponent: i64,
}

impl Decimal {
    /// Returns `None` if the text is not a number or its exponent does not fit in 32 bits.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (sign, magnitude) = text.strip_prefix('-').map_or((1, text), |magnitude| (-1, magnitude));
        let (mantissa, exponent) = magnitude.split_once(['e', 'E']).unwrap_or((magnitude, "0"));
        let (integer_part, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all_digits = [integer_part, fraction].concat();
        if integer_part.is_empty() || !all_digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let leading = all_digits.trim_end_matches('0');
        let exponent =
            i64::from(exponent.parse::<i32>().ok()?) + integer_part.len() as i64 - leading.len() as i64;
        let digits = leading.trim_start_matches('0').to_owned();
        Some(if digits.is_empty() { Self::default() } else { Self { sign, digits, exponent } })
    }

    pub(crate) fn one() -> Self {
        Self { sign: 1, digits: "1".to_owned(), exponent: 0 }
    }

    /// Returns whether the number is negative, its significant digits, and the power of ten of the last
    /// digit.
    pub(crate) fn parts(&self) -> (bool, &str, i64) {
        (self.sign < 0, &self.digits, self.exponent)
    }

    pub(crate) fn is_integer(&self) -> bool {
        self.exponent >= 0
    }

    pub(crate) fn as_integer(&self) -> Option<i128> {
        let digits: i128 = if self.sign == 0 { 0 } else { self.digits.parse().ok()? };
        (digits * i128::from(self.sign)).checked_mul(10_i128.checked_pow(self.exponent.try_into().ok()?)?)
    }

    /// Returns whether the number is positive and short enough that ten times its digits fit in 128 bits.
    pub(crate) fn is_valid_divisor(&self) -> bool {
        self.sign > 0 && self.digits.len() <= 37
    }

    pub(crate) fn is_multiple_of(&self, divisor: &Self) -> bool {
        let modulus = divisor.digits.parse::<u128>().ok().filter(|_| divisor.is_valid_divisor());
        let (Some(modulus), Ok(zero_count)) = (modulus, usize::try_from(self.exponent - divisor.exponent))
        else {
            return self.sign == 0;
        };
        // Trailing zeros only contribute the factors two and five, and the modulus has fewer than 128 of
        // each.
        let digits = self.digits.bytes().chain(std::iter::repeat_n(b'0', zero_count.min(128)));
        digits.fold(0, |remainder, digit| (remainder * 10 + u128::from(digit - b'0')) % modulus) == 0
    }

    fn digits_before_point(&self) -> i64 {
        self.digits.len() as i64 + self.exponent
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_magnitude =
            (self.digits_before_point(), &self.digits).cmp(&(other.digits_before_point(), &other.digits));
        self.sign.cmp(&other.sign).then(if self.sign < 0 { by_magnitude.reverse() } else { by_magnitude })
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.sign < 0 { "-" } else { "" };
        let places = self.exponent.unsigned_abs() as usize;
        match self.exponent {
            0..20 => write!(formatter, "{sign}{:0>1}{}", self.digits, "0".repeat(places)),
            -20..0 => {
                let (integer_part, fraction) = self.digits.split_at(self.digits.len().saturating_sub(places));
                write!(formatter, "{sign}{integer_part:0>1}.{fraction:0>places$}")
            }
            exponent => write!(formatter, "{sign}{}e{exponent}", self.digits),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn decimal_arithmetic_matches_integer_arithmetic(left in -300..300_i128, scale in 0..5_u32, right in -30..30_i128) {
            let left = left * 10_i128.pow(scale);
            let parse = |number: i128| Decimal::parse(&format!("{number}.0e-3")).unwrap();
            let one = parse(left);
            let other = parse(right);
            prop_assert_eq!(one.cmp(&other), left.cmp(&right));
            prop_assert_eq!(one.as_integer(), (left % 1_000 == 0).then_some(left / 1_000));
            prop_assert_eq!(one.to_string(), (left as f64 / 1e3).to_string());
            prop_assert!(right <= 0 || one.is_multiple_of(&other) == (left % right == 0));
        }
    }
}
