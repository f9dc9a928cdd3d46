//! A group's offsets as CSV: as `klamm group export` and `kafka-consumer-groups --export` write them, and as a spreadsheet
//! saves them.

use std::collections::BTreeMap;

use anyhow::Result;
use klamm_client::TopicPartition;

use crate::exit::wrong_use;

const DELIMITERS: [char; 3] = [',', ';', '\t'];

/// The offsets of one group.
#[derive(Debug, Default)]
pub(crate) struct OffsetsFile {
    pub(crate) offsets: BTreeMap<TopicPartition, i64>,
    /// The numbers of the lines that belong to other groups.
    pub(crate) other_lines: Vec<usize>,
}

/// Which cell holds what.
#[derive(Clone, Copy)]
struct Columns {
    group: Option<usize>,
    topic: usize,
    partition: usize,
    offset: usize,
}

/// Without a header, a row is `TOPIC,PARTITION,OFFSET` or `GROUP,TOPIC,PARTITION,OFFSET`. Rows above a header are a title.
pub(crate) fn read(text: &str, group: &str) -> Result<OffsetsFile> {
    let text = text.replace("\r\n", "\n");
    let lines: Vec<(usize, &str)> = (1..).zip(text.split(['\n', '\r'])).collect();
    let header = lines.iter().find_map(|(number, line)| Some((*number, Columns::of_header(&split(line).1)?)));
    let mut file = OffsetsFile::default();
    for (number, line) in lines {
        let (delimiter, cells) = split(line);
        let is_header =
            Columns::of_header(&cells).is_some() || line.starts_with("sep=") || line.starts_with('#');
        let columns = header.filter(|it| it.0 < number).map(|it| it.1).or(Columns::by_position(cells.len()));
        let row = columns.and_then(|columns| columns.read(&cells, delimiter));
        let Some((row_group, at, offset)) = row else {
            if cells.is_empty() || is_header || header.is_some_and(|it| number < it.0) {
                continue;
            }
            return Err(wrong_use(format!(
                "line {number} of the file is not TOPIC,PARTITION,OFFSET with two whole numbers"
            )));
        };
        if row_group.is_some_and(|it| it != group) {
            file.other_lines.push(number);
        } else if file.offsets.insert(at.clone(), offset).is_some_and(|before| before != offset) {
            return Err(wrong_use(format!(
                "line {number} of the file gives {at} a second, different offset"
            )));
        }
    }
    Ok(file)
}

impl Columns {
    fn of_header(cells: &[String]) -> Option<Self> {
        let names: Vec<String> = cells.iter().map(|cell| cell.to_lowercase()).collect();
        let find = |word: &str| names.iter().position(|name| name.contains(word));
        let preferred = ["new", "current"].into_iter().find_map(|word| {
            names.iter().position(|name| name.starts_with(word) && name.ends_with("offset"))
        });
        let columns = Self {
            group: find("group"),
            topic: find("topic")?,
            partition: find("partition")?,
            offset: preferred.or(find("offset"))?,
        };
        // A topic may be called `topic-partition-offsets`.
        (columns.topic != columns.partition && columns.partition != columns.offset).then_some(columns)
    }

    fn by_position(cell_count: usize) -> Option<Self> {
        match cell_count {
            3 => Some(Self { group: None, topic: 0, partition: 1, offset: 2 }),
            4 => Some(Self { group: Some(0), topic: 1, partition: 2, offset: 3 }),
            _ => None,
        }
    }

    fn read(self, cells: &[String], delimiter: char) -> Option<(Option<&str>, TopicPartition, i64)> {
        let partition = whole_number(cells.get(self.partition)?, delimiter)?.try_into().ok()?;
        let at = TopicPartition::new(cells.get(self.topic).filter(|topic| !topic.is_empty())?, partition);
        let group = self.group.map(|index| cells.get(index).map_or("", String::as_str));
        Some((group, at, whole_number(cells.get(self.offset)?, delimiter)?))
    }
}

/// The cells of a line, without empty ones at its end, by the delimiter that gives the most.
fn split(line: &str) -> (char, Vec<String>) {
    let by_each = DELIMITERS.map(|delimiter| (delimiter, split_at(line, delimiter)));
    let (delimiter, mut cells) =
        by_each.into_iter().max_by_key(|(_, cells)| cells.len()).expect("there are three");
    while cells.pop_if(|cell| cell.is_empty()).is_some() {}
    (delimiter, cells)
}

fn split_at(line: &str, delimiter: char) -> Vec<String> {
    let mut cells = vec![String::new()];
    let mut is_quoted = false;
    let mut rest = line.chars().peekable();
    while let Some(character) = rest.next() {
        let cell = cells.last_mut().expect("there is always one");
        match character {
            '"' if is_quoted && rest.next_if_eq(&'"').is_some() => cell.push('"'),
            '"' => is_quoted = !is_quoted,
            _ if character == delimiter && !is_quoted => cells.push(String::new()),
            _ => cell.push(character),
        }
    }
    cells.iter().map(|cell| cell.trim().to_owned()).collect()
}

/// Accepts separators between groups of three digits, and a fraction of zeros. A file with semicolons comes from a locale
/// where the comma is the decimal mark.
fn whole_number(text: &str, delimiter: char) -> Option<i64> {
    let (decimal_mark, separator) = if delimiter == ';' { (',', '.') } else { ('.', ',') };
    let (whole, fraction) = text.split_once(decimal_mark).unwrap_or((text, ""));
    // Three zeros could as well be a group of digits.
    if fraction.bytes().any(|digit| digit != b'0') || fraction.len() == 3 {
        return None;
    }
    let groups: Vec<&str> = whole.split([separator, ' ', '\'', '\u{2019}', '\u{a0}', '\u{202f}']).collect();
    groups[1..].iter().all(|group| group.len() == 3).then(|| groups.concat().parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(text: &str) -> String {
        read(text, "g").map_or_else(
            |error| error.to_string(),
            |file| format!("{:?} {:?}", file.offsets, file.other_lines),
        )
    }

    #[test]
    fn offsets_are_read_as_tools_and_spreadsheets_write_them() {
        for text in [
            "t,0,1200\nt,1,6",
            "t,0,\"1,200\"\r\n,,\r\n\"t\", 1,6.00,\r\n",
            "sep=;\nOffsets of g\n\nTopic;Partition;Offset\nt;0;1.200\nt;1;6,0",
            "NEW-OFFSET\tpartition\ttopic\tgroup\n1 200\t0\tt\tg\n6\t1\tt\tg",
        ] {
            assert_eq!(described(text), "{t-0: 1200, t-1: 6} []", "{text}");
        }
        assert_eq!(described("g,t,0,5\n\"a,b\",t,0,7\nt,0,1,200"), "{t-0: 5} [2, 3]");
    }

    #[test]
    fn a_row_that_is_unclear_is_refused_with_its_line() {
        for row in ["t,1", "t,1,1.200", "t,1,\"12,00\"", "t;1;1,200", "t,1,1.2E+10", "t,0,6", "a,b,t,1,5"] {
            assert!(described(&format!("t,0,5\n{row}")).starts_with("line 2"), "{row}");
        }
    }
}
