//! Formats strings and numbers exactly as Java's Jackson does, because other registries compute fingerprints
//! over that text.

use std::fmt::{self, Write};

/// Displays a string as a JSON string literal.
pub struct Quoted<'a>(pub &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_char('"')?;
        let mut rest = self.0;
        while let Some(index) = rest.bytes().position(|byte| matches!(byte, ..b' ' | b'"' | b'\\')) {
            formatter.write_str(&rest[..index])?;
            match rest.as_bytes()[index] {
                b'"' => formatter.write_str("\\\""),
                b'\\' => formatter.write_str("\\\\"),
                b'\n' => formatter.write_str("\\n"),
                b'\r' => formatter.write_str("\\r"),
                b'\t' => formatter.write_str("\\t"),
                0x08 => formatter.write_str("\\b"),
                0x0c => formatter.write_str("\\f"),
                other => write!(formatter, "\\u{other:04X}"),
            }?;
            rest = &rest[index + 1..];
        }
        formatter.write_str(rest)?;
        formatter.write_char('"')
    }
}

/// Appends the `Display` output of `value`.
pub(crate) fn push(out: &mut String, value: impl fmt::Display) {
    write!(out, "{value}").expect("writing to a String cannot fail");
}

/// Formats a float as JSON, such as `1.0` or `1.5E-7`. Special values are the strings `"NaN"`, `"Infinity"`
/// and `"-Infinity"`.
pub fn java_float<Float: Copy + Into<f64> + fmt::Debug + fmt::UpperExp>(value: Float) -> String {
    let wide: f64 = value.into();
    if wide.is_nan() {
        "\"NaN\"".to_owned()
    } else if wide.is_infinite() {
        if wide > 0.0 { "\"Infinity\"" } else { "\"-Infinity\"" }.to_owned()
    } else if wide == 0.0 || (1e-3..1e7).contains(&wide.abs()) {
        format!("{value:?}")
    } else {
        let shortest = format!("{value:E}");
        if shortest.contains('.') { shortest } else { format!("{value:.1E}") }
    }
}
