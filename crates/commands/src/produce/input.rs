//! Reads the input of `klamm produce` on a thread of its own, because a blocking read cannot be interrupted.

use std::io::{self, Read};
use std::path::PathBuf;

use klamm_util::text::{Encoding, TextDecoder};
use tokio::sync::mpsc;

pub(super) const READ_BYTES: usize = 256 << 10;

/// How input becomes UTF-8.
#[derive(Clone, Copy)]
pub(crate) struct Text {
    pub(super) encoding: &'static Encoding,
    /// Otherwise, every line end becomes a line feed.
    pub(super) keeps_line_ends: bool,
}

/// Reads a file, or stdin if `path` is `None`. Without `text`, the bytes stay as they are.
pub(crate) fn read_ahead(path: Option<PathBuf>, text: Option<Text>) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, chunks) = mpsc::channel(4);
    std::thread::spawn(move || {
        let send = |chunk| sender.blocking_send(Ok(chunk)).map_err(io::Error::other);
        let read_all = || match path {
            Some(path) => copy(&mut std::fs::File::open(path)?, text, &send),
            None => copy(&mut io::stdin(), text, &send),
        };
        read_all().or_else(|error| sender.blocking_send(Err(error)))
    });
    chunks
}

fn copy(
    source: &mut dyn Read,
    text: Option<Text>,
    send: &dyn Fn(Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    let Some(Text { encoding, keeps_line_ends }) = text else {
        while let count @ 1.. = source.read(&mut buffer)? {
            send(buffer[..count].to_vec())?;
        }
        return Ok(());
    };

    let mut decoder = TextDecoder::new(encoding);
    let mut follows_carriage_return = false;
    loop {
        let count = source.read(&mut buffer)?;
        let mut chunk = String::new();
        let decoded = decoder.decode(&buffer[..count], count == 0, &mut chunk);

        if !keeps_line_ends && !chunk.is_empty() {
            if std::mem::replace(&mut follows_carriage_return, chunk.ends_with('\r'))
                && chunk.starts_with('\n')
            {
                chunk.remove(0);
            }
            if memchr::memchr(b'\r', chunk.as_bytes()).is_some() {
                chunk = chunk.replace("\r\n", "\n").replace('\r', "\n");
            }
        }
        send(chunk.into_bytes())?;

        decoded.map_err(|error| {
            io::Error::other(format!(
                "{error}; name its encoding, as in --encoding windows-1252 or --encoding utf-16le, or send binary lines \
                 unchanged with -f '%s\\n'"
            ))
        })?;
        if count == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn every_line_end_becomes_a_line_feed_wherever_the_input_is_split() {
        let file = "\u{feff}a:1\r\n\r\nb:ä\rc\n".as_bytes();
        for (first, second) in (0..file.len()).map(|index| file.split_at(index)) {
            let read = RefCell::new(Vec::new());
            let text = Text { encoding: klamm_util::text::UTF_8, keeps_line_ends: false };
            let send = |chunk: Vec<u8>| {
                read.borrow_mut().extend(chunk);
                Ok(())
            };
            copy(&mut first.chain(second), Some(text), &send).unwrap();
            assert_eq!(read.into_inner(), "a:1\n\nb:ä\nc\n".as_bytes());
        }
    }
}
