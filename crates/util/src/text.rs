//! Turns the bytes of a file into text, and users' text into something that a terminal only shows.
//!
//! Nothing is guessed. A byte order mark decides the encoding, or else the caller does, and the default is UTF-8.
//!
//! **Invariant:** the result does not depend on how the input is divided into chunks.

use std::borrow::Cow;

use encoding_rs::DecoderResult;
pub use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};

/// The input is not text in the encoding that it was read in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text is not in {}", .0.name())]
pub struct WrongEncoding(&'static Encoding);

/// A file is not text in UTF-8, or in the encoding of its byte order mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {cause}; save the file as UTF-8")]
pub struct UnreadableText {
    line: usize,
    cause: WrongEncoding,
}

impl From<UnreadableText> for std::io::Error {
    fn from(error: UnreadableText) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Decodes one file, a chunk at a time.
pub struct TextDecoder(encoding_rs::Decoder);

impl TextDecoder {
    /// Reads `encoding`, unless the file has a byte order mark.
    #[must_use]
    pub fn new(encoding: &'static Encoding) -> Self {
        Self(encoding.new_decoder())
    }

    /// Appends the text of `chunk` to `out`. After an error or the last chunk, the decoder must not be used again.
    ///
    /// # Errors
    /// Fails at a malformed sequence, and at a zero byte, which UTF-16 has where it looks like UTF-8. `out` then has the
    /// text before it.
    pub fn decode(&mut self, chunk: &[u8], is_last: bool, out: &mut String) -> Result<(), WrongEncoding> {
        let start = out.len();
        out.reserve(self.0.max_utf8_buffer_length_without_replacement(chunk.len()).unwrap_or(usize::MAX));
        let (result, _) = self.0.decode_to_string_without_replacement(chunk, out, is_last);

        let zero = memchr::memchr(0, &out.as_bytes()[start..]);
        out.truncate(zero.map_or(out.len(), |index| start + index));
        match (result, zero) {
            (DecoderResult::InputEmpty, None) => Ok(()),
            _ => Err(WrongEncoding(self.0.encoding())),
        }
    }
}

impl std::fmt::Debug for TextDecoder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.encoding().fmt(formatter)
    }
}

/// Decodes a whole file.
///
/// # Errors
/// See [`TextDecoder::decode`].
pub fn decode_text(bytes: &[u8]) -> Result<String, UnreadableText> {
    let mut text = String::new();
    match TextDecoder::new(UTF_8).decode(bytes, true, &mut text) {
        Ok(()) => Ok(text),
        Err(cause) => Err(UnreadableText { line: text.split('\n').count(), cause }),
    }
}

/// Escapes the characters that control a terminal or reorder a line, except those in `kept`. The escapes are valid in JSON.
#[must_use]
pub fn escape_controls<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |character: char| {
        let reorders = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        (character.is_control() || reorders) && !kept.contains(&character)
    };
    if !text.contains(is_escaped) {
        return text.into();
    }

    let escaped = text.chars().map(|character| match character {
        _ if !is_escaped(character) => character.to_string(),
        '\n' | '\r' | '\t' => character.escape_default().to_string(),
        _ => format!("\\u{:04x}", u32::from(character)),
    });
    Cow::Owned(escaped.collect())
}

/// Returns output in which only line feeds and tabs control a terminal. Bytes that are not UTF-8 are escaped too.
#[must_use]
pub fn for_terminal(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks
        .map(|chunk| {
            format!("{}{}", escape_controls(chunk.valid(), &['\n', '\t']), chunk.invalid().escape_ascii())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn a_mark_or_the_caller_decides_the_encoding_in_any_chunks() {
        for (file, label) in [
            ("a€\r\n".as_bytes().to_vec(), "utf-8"),
            ("\u{feff}a€\r\n".as_bytes().to_vec(), "windows-1252"),
            (utf16("\u{feff}a€\r\n", u16::to_le_bytes), "utf-8"),
            (utf16("a€\r\n", u16::to_be_bytes), "utf-16be"),
            (b"a\x80\r\n".to_vec(), "windows-1252"),
            (b"a\x88\r\n".to_vec(), "windows-1251"),
        ] {
            for chunk_bytes in 1..=file.len() {
                let mut decoder = TextDecoder::new(Encoding::for_label(label.as_bytes()).unwrap());
                let mut text = String::new();
                file.chunks(chunk_bytes).for_each(|chunk| decoder.decode(chunk, false, &mut text).unwrap());
                decoder.decode(&[], true, &mut text).unwrap();
                assert_eq!(text, "a€\r\n", "{label} in chunks of {chunk_bytes}");
            }
        }
    }

    #[test]
    fn other_input_is_refused_with_its_line() {
        for (file, line) in
            [(b"a\nM\xfcller".to_vec(), 2), (b"\xc3".to_vec(), 1), (utf16("a\nb", u16::to_le_bytes), 1)]
        {
            assert_eq!(decode_text(&file), Err(UnreadableText { line, cause: WrongEncoding(UTF_8) }));
        }
    }

    #[test]
    fn no_text_controls_a_terminal() {
        assert_eq!(escape_controls("ä\x1b[2J\u{9b}\u{202e}\r\n", &['\n']), "ä\\u001b[2J\\u009b\\u202e\\r\n");
    }
}
