//! The text of a feed, in WHATWG's `text/event-stream`. This module is pure.
//!
//! **Invariant:** every line that comes from a record begins with `data: `, so no record can forge a field or an event.

use std::str::FromStr;

/// Each event's ID names every partition, and must fit into a request's headers.
pub(crate) const PARTITIONS_MAX: usize = 256;

/// How far a viewer has got. Its text is an event's ID, such as `TOPIC_ID.17.42~3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub(crate) topic_id: String,
    /// One for each partition.
    pub(crate) marks: Vec<Mark>,
}

/// A position in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The next offset.
    pub(crate) offset: i64,
    /// No record before the offset has a higher leader epoch. One that does has replaced a truncated record.
    pub(crate) epoch: u32,
}

/// Returns the `data` fields of an event.
#[must_use]
pub fn data_lines(text: &str) -> String {
    let mut lines = String::with_capacity(text.len() + "data: \n".len());
    for line in text.split("\r\n").flat_map(|part| part.split(['\r', '\n'])) {
        lines.extend(["data: ", line, "\n"]);
    }
    lines
}

impl Position {
    pub(crate) fn is_ahead_of(&self, other: &Self) -> bool {
        self.marks.iter().zip(&other.marks).any(|(own, other)| own.offset > other.offset)
    }

    /// Appends the `id` field, and ends the event.
    pub fn end_event(&self, out: &mut Vec<u8>) {
        let mut digits = itoa::Buffer::new();
        out.extend_from_slice(b"id: ");
        out.extend_from_slice(self.topic_id.as_bytes());
        for mark in &self.marks {
            out.push(b'.');
            out.extend_from_slice(digits.format(mark.offset).as_bytes());
            if mark.epoch > 0 {
                out.push(b'~');
                out.extend_from_slice(digits.format(mark.epoch).as_bytes());
            }
        }
        out.extend_from_slice(b"\n\n");
    }

    /// Appends an event that has a name instead of a record. A browser drops an event without `data`.
    pub(crate) fn write_named_event(&self, name: &str, out: &mut Vec<u8>) {
        for part in ["event: ", name, "\ndata: {}\n"] {
            out.extend_from_slice(part.as_bytes());
        }
        self.end_event(out);
    }
}

impl FromStr for Position {
    type Err = ();

    fn from_str(id: &str) -> Result<Self, ()> {
        let parse_mark = |text: &str| {
            let (offset, epoch) = text.split_once('~').unwrap_or((text, "0"));
            Some(Mark { offset: offset.parse().ok()?, epoch: epoch.parse().ok()? })
        };

        let (topic_id, marks) = id.split_once('.').ok_or(())?;
        let marks: Vec<_> = marks.split('.').map(parse_mark).collect::<Option<_>>().ok_or(())?;
        let is_id = topic_id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        (is_id && marks.len() <= PARTITIONS_MAX)
            .then(|| Self { topic_id: topic_id.to_owned(), marks })
            .ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_forge_a_field() {
        assert_eq!(
            data_lines(" a\r\n\nevent: gap\rid: 1"),
            "data:  a\ndata: \ndata: event: gap\ndata: id: 1\n"
        );
        assert_eq!(data_lines(""), "data: \n");
    }

    #[test]
    fn an_id_is_read_as_it_was_written() {
        let mut out = Vec::new();
        "a-b_c.17.42~3".parse::<Position>().unwrap().end_event(&mut out);
        assert_eq!(out, b"id: a-b_c.17.42~3\n\n");
        assert!(["", "a", "a.", "a.1~", "a\n.1"].iter().all(|id| id.parse::<Position>().is_err()));
    }
}
