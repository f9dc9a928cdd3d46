//! Converts a text file, as Windows or a spreadsheet has saved it, to UTF-8 with line feeds.
//!
//! **Invariant:** the result does not depend on how the input is divided into chunks.

/// The characters of the bytes from 0x80 to 0x9f in Windows-1252. All others are those of Latin-1.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";
/// The bytes that it takes to recognize an encoding.
const HEAD_BYTES: usize = 4;

/// The encoding of a text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "these are the usual names")]
pub enum TextEncoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

/// Converts one file, a chunk at a time.
#[derive(Debug, Default)]
pub struct TextDecoder {
    /// Whether carriage returns and bytes that are not UTF-8 are kept, as they can be in lines of JSON.
    pub is_lossless: bool,
    /// Whether any byte has been read as Windows-1252, which is a guess.
    pub has_guessed: bool,
    encoding: Option<TextEncoding>,
    /// The start of a character whose end has not arrived yet.
    pending: Vec<u8>,
    follows_carriage_return: bool,
}

impl TextEncoding {
    /// Returns the encoding that the start of a file suggests, and the size of its byte order mark.
    #[must_use]
    pub fn detect(head: &[u8]) -> (Self, usize) {
        match head {
            [0xef, 0xbb, 0xbf, ..] => (Self::Utf8, 3),
            [0xff, 0xfe, ..] => (Self::Utf16Le, 2),
            [0xfe, 0xff, ..] => (Self::Utf16Be, 2),
            [b'\t'..0x7f, 0, b'\t'..0x7f, 0, ..] => (Self::Utf16Le, 0),
            [0, b'\t'..0x7f, 0, b'\t'..0x7f, ..] => (Self::Utf16Be, 0),
            _ => (Self::Utf8, 0),
        }
    }
}

impl TextDecoder {
    /// Appends the text of `chunk` to `out`. `is_eof` says that no further chunk follows.
    pub fn decode(&mut self, chunk: &[u8], is_eof: bool, out: &mut Vec<u8>) {
        let mut input = std::mem::take(&mut self.pending);
        input.extend_from_slice(chunk);

        let mut rest = &input[..];
        // A short first line must not wait for the next one, which a person may not have typed yet.
        let is_short_line = rest.ends_with(b"\n") && !rest.contains(&0) && rest.len() > 1;
        if self.encoding.is_none() && (rest.len() >= HEAD_BYTES || is_eof || is_short_line) {
            let (encoding, mark_bytes) = TextEncoding::detect(rest);
            self.encoding = Some(encoding);
            rest = &rest[mark_bytes..];
        }

        let mut text = Vec::with_capacity(rest.len());
        let read_bytes = match self.encoding {
            None => 0,
            Some(TextEncoding::Utf8) => self.read_utf8(rest, is_eof, &mut text),
            Some(TextEncoding::Utf16Le) => read_utf16(rest, u16::from_le_bytes, is_eof, &mut text),
            Some(TextEncoding::Utf16Be) => read_utf16(rest, u16::from_be_bytes, is_eof, &mut text),
        };
        self.pending = rest[read_bytes..].to_vec();

        if self.is_lossless {
            return out.extend(text);
        }
        for byte in text {
            if !(std::mem::replace(&mut self.follows_carriage_return, byte == b'\r') && byte == b'\n') {
                out.push(if byte == b'\r' { b'\n' } else { byte });
            }
        }
    }

    fn read_utf8(&mut self, input: &[u8], is_eof: bool, out: &mut Vec<u8>) -> usize {
        let mut read_bytes = 0;
        for chunk in input.utf8_chunks() {
            out.extend(chunk.valid().bytes());
            read_bytes += chunk.valid().len();
            let is_incomplete =
                str::from_utf8(chunk.invalid()).is_err_and(|error| error.error_len().is_none());
            if !is_eof && is_incomplete && read_bytes + chunk.invalid().len() == input.len() {
                break;
            }

            read_bytes += chunk.invalid().len();
            if self.is_lossless {
                out.extend(chunk.invalid());
                continue;
            }
            for byte in chunk.invalid() {
                self.has_guessed = true;
                push(WINDOWS_1252.chars().nth(usize::from(byte - 0x80)).unwrap_or(char::from(*byte)), out);
            }
        }
        read_bytes
    }
}

fn read_utf16(input: &[u8], unit: fn([u8; 2]) -> u16, is_eof: bool, out: &mut Vec<u8>) -> usize {
    let mut units = Vec::from_iter(input.as_chunks().0.iter().copied().map(unit));
    units.pop_if(|last| !is_eof && (0xd800..0xdc00).contains(last));
    for character in char::decode_utf16(units.iter().copied()) {
        push(character.unwrap_or(char::REPLACEMENT_CHARACTER), out);
    }
    2 * units.len()
}

fn push(character: char, out: &mut Vec<u8>) {
    out.extend(character.encode_utf8(&mut [0; 4]).bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_of_saving_a_text_gives_the_same_lines_in_any_chunks() {
        let saved = "ab:€ ü\r\n\r\nc:“x”\rd\n";
        let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
        let clean = "ab:€ ü\n\nc:“x”\nd\n";
        for (file, expected) in [
            (saved.as_bytes().to_vec(), clean),
            (format!("\u{feff}{saved}").into_bytes(), clean),
            (utf16(&format!("\u{feff}{saved}"), u16::to_le_bytes), clean),
            (utf16(saved, u16::to_be_bytes), clean),
            (utf16("\u{feff}😀\r\n", u16::to_le_bytes), "😀\n"),
            (b"ab:\x80 \xfc\r\n\r\nc:\x93x\x94\rd\n".to_vec(), clean),
            (b"caf\xe9".to_vec(), "café"),
        ] {
            for chunk_bytes in 1..=file.len() {
                let mut decoder = TextDecoder::default();
                let mut text = Vec::new();
                file.chunks(chunk_bytes).for_each(|chunk| decoder.decode(chunk, false, &mut text));
                decoder.decode(&[], true, &mut text);
                assert_eq!(String::from_utf8(text).unwrap(), expected, "{chunk_bytes}");
            }
        }
    }
}
