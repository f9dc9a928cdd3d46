//! Decides whether a column can hold a value, and which type can hold the values of two types. This module is pure.
//!
//! PostgreSQL rounds numbers and times, and drops parts of them, without an error. Those cases must be found here. Other
//! invalid values are left to the server.

use crate::postgres::literals::array_items;

/// Each type of a chain can hold the values of those before it.
const CHAINS: [&[&str]; 6] = [
    &["smallint", "integer", "bigint", "numeric"],
    &["smallint", "real", "double precision", "numeric"],
    &["date", "timestamp", "timestamptz"],
    &["time", "timetz"],
    &["jsonb", "json"],
    &["halfvec", "vector"],
];
/// The modifier of a string or a numeric includes the size of a value's header.
const HEADER_BYTES: i32 = 4;

/// The significant digits of a number, and the power of ten of the last one.
#[derive(PartialEq, Eq)]
struct Digits {
    digits: String,
    exponent: i64,
}

/// Returns whether a column keeps all of `text`, which is a value of the type `field`.
pub fn fits(text: &str, field: &str, column: &str, modifier: i32) -> bool {
    if column.starts_with("jsonb") && !text.contains("\\u0000") {
        return true;
    }
    if field == column && modifier < 0 && !column.starts_with("jsonb") {
        return true;
    }
    if let Some(column) = column.strip_suffix("[]") {
        let items = array_items(text, ',').or_else(|| array_items(&flattened(text), ',')).unwrap_or_default();
        return items.iter().flatten().all(|item| fits(item, field.trim_end_matches("[]"), column, modifier));
    }

    let integer = || text.parse::<i64>().ok().filter(|number| number.to_string() == text);
    let is_same_number = |printed: String| Digits::parse(&printed) == Digits::parse(text);
    match column {
        "smallint" => integer().is_some_and(|number| i16::try_from(number).is_ok()),
        "integer" => integer().is_some_and(|number| i32::try_from(number).is_ok()),
        "bigint" => integer().is_some(),
        "real" => text.parse::<f32>().is_ok_and(|number| {
            is_same_number(number.to_string()) || is_same_number(f64::from(number).to_string())
        }),
        "double precision" => text.parse::<f64>().is_ok_and(|number| is_same_number(number.to_string())),
        "numeric" => text.trim().parse::<f64>().is_ok() && fits_numeric(text, modifier),
        "money" => Digits::parse(text).is_none_or(|number| number.exponent >= -2),
        "date" | "time" | "timetz" | "timestamp" | "timestamptz" => fits_time(text, column, modifier),
        "interval" => fits_interval(text, modifier),
        "character varying" if modifier >= 0 => text.chars().count() as i32 <= modifier - HEADER_BYTES,
        "bpchar" if modifier >= 0 => {
            text.trim_end_matches(' ').chars().count() as i32 <= modifier - HEADER_BYTES
        }
        "name" => text.len() < 64,
        "\"char\"" => text.len() <= 1 || text.len() == 4 && text.starts_with('\\'),
        "\"bit\"" if modifier >= 0 => text.len() as i32 == modifier,
        "varbit" if modifier >= 0 => text.len() as i32 <= modifier,
        "jsonb" => !text.replace("\\\\", "").contains("\\u0000"),
        _ => true,
    }
}

/// Returns whether the text of a time, or of an array of times, is finer than PostgreSQL's microseconds.
pub fn has_nanoseconds(text: &str) -> bool {
    text.split(',').any(|time| fraction_digits(time) > 6)
}

/// Returns a type without a length that can hold the values of both types.
pub fn common_type(column: &str, field: &str) -> String {
    if let (Some(column), Some(field)) = (column.strip_suffix("[]"), field.strip_suffix("[]")) {
        return common_type(column, field) + "[]";
    }

    let both = [column, field];
    let chain = CHAINS.iter().find(|chain| both.iter().all(|name| chain.contains(name)));
    let is_number = |name: &&str| CHAINS[..2].iter().any(|chain| chain.contains(name)) || *name == "money";
    let is_bits = |name: &&str| matches!(*name, "\"bit\"" | "varbit") || name.starts_with("bit(");
    let name = match chain.and_then(|chain| chain.iter().rfind(|name| both.contains(name))) {
        Some(wider) => *wider,
        None if both.iter().all(is_number) => "numeric",
        None if both.iter().all(is_bits) => "varbit",
        None if column == field => column,
        None => "text",
    };
    name.to_owned()
}

/// Returns an array with one dimension and the same numbers or times.
fn flattened(array: &str) -> String {
    format!("{{{}}}", array[array.find('{').unwrap_or(0)..].replace(['{', '}'], ""))
}

fn fits_numeric(text: &str, modifier: i32) -> bool {
    // The precision is in the high half, and a signed scale is in the low 11 bits.
    let packed = i64::from(modifier) - i64::from(HEADER_BYTES);
    let scale = ((packed & 0x7ff) ^ 0x400) - 0x400;
    packed < 0
        || Digits::parse(text).is_none_or(|Digits { digits, exponent }| {
            digits.is_empty()
                || exponent >= -scale && digits.len() as i64 + exponent <= (packed >> 16) - scale
        })
}

fn fits_time(text: &str, column: &str, precision: i32) -> bool {
    let Some(colon) = text.find(':') else { return true };
    let (date, rest) = text.split_at(text[..colon].rfind([' ', 'T']).map_or(0, |index| index + 1));
    let (time, zone) = rest.split_once(['+', '-']).unwrap_or((rest, ""));
    let is_zero = |part: &str| !part.contains(|digit| ('1'..='9').contains(&digit));

    let keeps_date = date.is_empty() || !matches!(column, "time" | "timetz");
    let keeps_time = column != "date" || is_zero(time);
    let keeps_zone = column.ends_with("tz") || is_zero(zone);
    keeps_date && keeps_time && keeps_zone && (precision < 0 || fraction_digits(time) <= precision)
}

fn fits_interval(text: &str, modifier: i32) -> bool {
    // The high half has a bit for each field. These are the seconds, minutes and hours, with their microseconds.
    let precision = (modifier & 0xffff).min(6);
    let fields = [(12, 10_i64.pow(6 - precision as u32)), (11, 60_000_000), (10, 3_600_000_000)];
    let unit =
        fields.iter().find(|(bit, _)| modifier >> (16 + bit) & 1 == 1).map_or(i64::MAX, |(_, unit)| *unit);
    let micros =
        text.strip_suffix(" microseconds").and_then(|rest| rest.rsplit(' ').next()?.parse::<i64>().ok());
    modifier < 0 || micros.map_or(fraction_digits(text) <= precision, |micros| micros % unit == 0)
}

fn fraction_digits(text: &str) -> i32 {
    let fraction =
        text.split_once('.').and_then(|(_, rest)| rest.split(|next: char| !next.is_ascii_digit()).next());
    fraction.unwrap_or_default().trim_end_matches('0').len() as i32
}

impl Digits {
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim().trim_start_matches(['+', '-']);
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = [whole, fraction].concat();
        let significant = all.trim_end_matches('0');

        let exponent =
            i64::from(exponent.parse::<i32>().ok()?) + whole.len() as i64 - significant.len() as i64;
        all.bytes().all(|digit| digit.is_ascii_digit()).then(|| Self {
            digits: significant.trim_start_matches('0').to_owned(),
            exponent: if significant.is_empty() { 0 } else { exponent },
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NUMERIC_5_2: i32 = (5 << 16) + 2 + HEADER_BYTES;
    /// A column's type and modifier, a value that fits, and one that does not.
    const CASES: [(&str, i32, &str, &str); 14] = [
        ("integer", -1, "-2147483648", "2147483648"),
        ("bigint", -1, "7", "007"),
        ("real", -1, "1.50E3", "1234567.89"),
        ("double precision", -1, "NaN", "9007199254740993"),
        ("numeric", NUMERIC_5_2, "-999.990", "0.001"),
        ("numeric", NUMERIC_5_2, "0.000", "1e3"),
        ("numeric[]", NUMERIC_5_2, "{1.5,NULL}", "{{1},{1.555}}"),
        ("date", -1, "2024-01-02 00:00:00.000000+00", "2024-01-02 15:30:00"),
        ("timestamp", 3, "2024-01-02T03:04:05.678000Z", "2024-01-02T03:04:05.6789Z"),
        ("timestamp", -1, "infinity", "2024-01-02T03:04:05-02:00"),
        ("time", -1, "03:04:05", "2024-01-02 03:04:05"),
        ("interval", 0x7fff_0000, "1 days 2000000 microseconds", "PT1.5S"),
        ("character varying", 2 + HEADER_BYTES, "äö", "ab "),
        ("jsonb", -1, r#""\\u0000""#, r#""\u0000""#),
    ];

    #[test]
    fn a_value_fits_only_if_nothing_is_lost() {
        for (column, modifier, kept, cut) in CASES {
            assert!(fits(kept, "text", column, modifier), "{kept}");
            assert!(!fits(cut, "text", column, modifier), "{cut}");
        }
    }

    #[test]
    fn the_common_type_does_not_depend_on_the_order_of_records() {
        for (left, right, expected) in [
            ("date", "timestamp", "timestamp"),
            ("bigint", "real", "numeric"),
            ("integer[]", "bigint[]", "bigint[]"),
            ("halfvec", "vector", "vector"),
            ("integer", "uuid", "text"),
        ] {
            assert_eq!([common_type(left, right), common_type(right, left)], [expected; 2]);
        }
    }

    proptest! {
        #[test]
        fn no_text_causes_a_panic(text in "[-+0-9eT:.,{}\" ä]{0,24}") {
            for (column, modifier, ..) in CASES {
                fits(&text, "text", column, modifier);
            }
        }
    }
}
