//! Formats keys and values for a page.

use klamm_admin::records::{Decoded, JsonForm, PARSED_BYTES_MAX};

use crate::display::truncate;

const INDENTS_MAX: usize = 16;

/// Returns the start of the text, or of the bytes in hex.
pub(crate) fn preview(data: &Decoded<'_>, bytes_max: usize) -> String {
    let hex = || format!("0x{}", hex::encode(&data.bytes[..data.bytes.len().min(bytes_max / 2)]));
    data.text.as_ref().map_or_else(|| truncate(&hex(), bytes_max), |text| truncate(text, bytes_max))
}

/// Like [`preview`], but a person can tell bytes from text that looks like them.
pub(crate) fn cell_text(data: &Decoded<'_>, form: JsonForm, bytes_max: usize) -> String {
    let is_marked = data.text.is_none() && form == JsonForm::Readable;
    preview(data, bytes_max) + if is_marked { " (bytes)" } else { "" }
}

/// Pretty-prints a JSON object or array with one line per member.
///
/// Key order, numbers and escapes stay as they were written, which parsing into a tree would not preserve.
pub(crate) fn pretty_json(json: &str) -> Option<String> {
    if json.len() > PARSED_BYTES_MAX || !json.trim_start().starts_with(['{', '[']) {
        return None;
    }
    serde_json::from_str::<serde::de::IgnoredAny>(json).ok()?;

    let mut out = String::new();
    let mut chars = json.chars();
    let mut depth = 0;
    while let Some(character) = chars.find(|character| !character.is_ascii_whitespace()) {
        let closes = matches!(character, '}' | ']');
        depth -= usize::from(closes);
        // A line ends after a comma or an opening bracket, and before a closing one, except in `{}` and `[]`.
        if out.ends_with([',', '{', '[']) != closes {
            out.push('\n');
            out.extend(std::iter::repeat_n("  ", depth.min(INDENTS_MAX)));
        }

        out.push(character);
        match character {
            '{' | '[' => depth += 1,
            ':' => out.push(' '),
            '"' => {
                while let Some(inner) = chars.next() {
                    out.push(inner);
                    match inner {
                        '\\' => out.extend(chars.next()),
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

/// Returns a hex dump. Each line has a position, sixteen bytes, and their printable ASCII characters.
pub(crate) fn hex_dump(bytes: &[u8]) -> String {
    let lines = bytes.chunks(16).enumerate().map(|(index, line)| {
        let printable: String =
            line.iter().map(|byte| if (32..127).contains(byte) { char::from(*byte) } else { '.' }).collect();
        format!(
            "{:04x}  {:48} {printable}\n",
            index * 16,
            line.iter().map(|byte| format!("{byte:02x} ")).collect::<String>()
        )
    });
    lines.collect()
}
