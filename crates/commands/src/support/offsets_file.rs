//! Reads a group's offsets from CSV, as written by `klamm group export` or `kafka-consumer-groups --export`,
//! or as saved by a spreadsheet.

use std::collections::BTreeMap;

use anyhow::Result;
use klamm_admin::format::csv::RowReader;
use klamm_client::TopicPartition;

use crate::support::exit::usage_error;

const DELIMITERS: [char; 3] = [',', ';', '\t'];

const HEADER_WORDS: [&str; 3] = ["topic", "partition", "offset"];
/// Column names in lower case with all non-letters removed, in order of preference.
const OFFSET_COLUMNS: [&str; 5] = ["newoffset", "targetoffset", "offset", "committedoffset", "currentoffset"];
const GROUP_COLUMNS: [&str; 6] =
    ["group", "groupid", "groupname", "consumergroup", "consumergroupid", "consumer"];

/// The offsets of one group.
#[derive(Debug, Default)]
pub(crate) struct OffsetsFile {
    pub(crate) offsets: BTreeMap<TopicPartition, i64>,
    /// The line numbers of the rows that belong to other groups.
    pub(crate) other_lines: Vec<usize>,
}

/// The number of columns, and the index of each one.
#[derive(Clone, Copy)]
struct Columns {
    count: usize,
    group: Option<usize>,
    topic: usize,
    partition: usize,
    offset: usize,
}

/// Parses the offsets of `group`. Without a header, a row is `TOPIC,PARTITION,OFFSET` or
/// `GROUP,TOPIC,PARTITION,OFFSET`. Text above a header is ignored as a title.
pub(crate) fn read(text: &str, group: &str) -> Result<OffsetsFile> {
    let text = text.replace("\r\n", "\n");
    let lines: Vec<(usize, &str)> = (1..).zip(text.split(['\n', '\r'])).collect();
    let header_number = lines.iter().find(|(_, line)| is_header(&split(line).1)).map(|(number, _)| *number);

    let mut header = None;
    let mut file = OffsetsFile::default();
    for (number, line) in lines {
        let (delimiter, mut cells) = split(line);
        let is_comment = line.starts_with('#') && cells[0] != group;
        if is_header(&cells) {
            let columns = Columns::from_header(&cells);
            header = Some(columns.ok_or_else(|| {
                usage_error(format!(
                    "line {number} of the file has several offset columns; rename the one to use to \
                     \"offset\""
                ))
            })?);
            continue;
        }

        let is_title = header_number
            .map_or(number == 1 && line.to_lowercase().contains("offset"), |header| number < header)
            && cells.iter().all(|cell| cell.parse::<i64>().is_err());
        if cells.is_empty() || is_comment || is_title || line.starts_with("sep=") {
            continue;
        }

        let columns = match header {
            Some(columns) if cells.len() <= columns.count => Some(columns),
            // An extra cell may be the rest of a number such as 1,200, so the row is rejected unless it
            // starts with this group.
            Some(_) if cells[0] != group => None,
            _ => {
                cells.retain(|cell| !cell.is_empty());
                Columns::by_position(cells.len())
            }
        };
        let Some((row_group, topic_partition, offset)) =
            columns.and_then(|columns| columns.read(&cells, delimiter))
        else {
            return Err(usage_error(format!(
                "line {number} of the file is not TOPIC,PARTITION,OFFSET with an integer partition \
                 and offset: {line:.100}"
            )));
        };

        if row_group.is_some_and(|named| named != group) {
            file.other_lines.push(number);
        } else if file.offsets.insert(topic_partition.clone(), offset).is_some_and(|before| before != offset)
        {
            return Err(usage_error(format!(
                "line {number} of the file gives {topic_partition} a second, different offset"
            )));
        }
    }
    Ok(file)
}

/// Returns whether a row is a header. A data row contains numbers, even if its topic is called
/// `topic-partition-offsets`.
fn is_header(cells: &[String]) -> bool {
    // In a header, unlike in a sentence, each of these words is in a separate cell.
    let has = |word: &&str| {
        cells.iter().map(|cell| cell.to_lowercase()).any(|cell| {
            cell.contains(word) && HEADER_WORDS.iter().filter(|other| cell.contains(*other)).count() == 1
        })
    };
    HEADER_WORDS.iter().all(has) && cells.iter().all(|cell| cell.parse::<i64>().is_err())
}

impl Columns {
    /// Returns `None` if it is ambiguous which column holds the offset.
    fn from_header(cells: &[String]) -> Option<Self> {
        let names: Vec<String> = cells
            .iter()
            .map(|cell| cell.to_lowercase().replace(|character: char| !character.is_alphabetic(), ""))
            .collect();
        let named = |candidates: &[&str]| {
            candidates.iter().find_map(|candidate| names.iter().position(|name| name == candidate))
        };
        let containing =
            |word: &str| named(&[word]).or_else(|| names.iter().position(|name| name.contains(word)));
        let is_offset_unique = names.iter().filter(|name| name.contains("offset")).count() == 1;
        let columns = Self {
            count: cells.len(),
            group: named(&GROUP_COLUMNS),
            topic: containing("topic")?,
            partition: containing("partition")?,
            offset: named(&OFFSET_COLUMNS).or(containing("offset").filter(|_| is_offset_unique))?,
        };
        (columns.topic != columns.partition && columns.partition != columns.offset).then_some(columns)
    }

    fn by_position(cell_count: usize) -> Option<Self> {
        match cell_count {
            3 => Some(Self { count: 3, group: None, topic: 0, partition: 1, offset: 2 }),
            4 => Some(Self { count: 4, group: Some(0), topic: 1, partition: 2, offset: 3 }),
            _ => None,
        }
    }

    fn read(self, cells: &[String], delimiter: char) -> Option<(Option<&str>, TopicPartition, i64)> {
        let partition = parse_integer(cells.get(self.partition)?, delimiter)?.try_into().ok()?;
        let topic_partition =
            TopicPartition::new(cells.get(self.topic).filter(|topic| !topic.is_empty())?, partition);
        let group = self.group.map(|index| cells.get(index).map_or("", String::as_str));
        Some((group, topic_partition, parse_integer(cells.get(self.offset)?, delimiter)?))
    }
}

/// Splits a line with the delimiter that yields the most cells, and drops trailing empty cells.
fn split(line: &str) -> (char, Vec<String>) {
    let split_at = |delimiter: char| {
        let row = RowReader::new(delimiter as u8).read(line.as_bytes(), true).ok().flatten();
        (delimiter, row.map_or_else(|| vec![line.to_owned()], |(cells, _)| cells))
    };
    let by_each = DELIMITERS.into_iter().map(split_at);
    let (delimiter, cells) = by_each.max_by_key(|(_, cells)| cells.len()).expect("`DELIMITERS` is not empty");

    let mut cells = Vec::from_iter(cells.iter().map(|cell| cell.trim().to_owned()));
    while cells.pop_if(|cell| cell.is_empty()).is_some() {}
    (delimiter, cells)
}

/// Parses an integer that may have thousands separators and a fraction of only zeros. A file with semicolons
/// comes from a locale in which the comma is the decimal mark.
fn parse_integer(text: &str, delimiter: char) -> Option<i64> {
    let (decimal_mark, separator) = if delimiter == ';' { (',', '.') } else { ('.', ',') };
    let (integer_part, fraction) = text.split_once(decimal_mark).unwrap_or((text, ""));
    // A fraction of three zeros is ambiguous, because it could also be a group of digits.
    if fraction.bytes().any(|digit| digit != b'0') || fraction.len() == 3 {
        return None;
    }
    let groups: Vec<&str> =
        integer_part.split([separator, ' ', '\'', '\u{2019}', '\u{a0}', '\u{202f}']).collect();
    groups[1..].iter().all(|group| group.len() == 3).then(|| groups.concat().parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_to_string(text: &str) -> String {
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
            "topic,partition,end offset,committed offset,group lag\nt,0,3000,1200,1800\nt,1,7,6,1",
            "topic,partition,current offset,target offset\nt,0,1,1200\n# t,0,5\nt,1,2,6",
            "# topic, partition and offset, saved Monday\nt,0,1200\nt,1,6",
            "name,part,offset\n,t,0,1200\nt,,1,6",
            "topic,partition,offset\ng,t,0,1200\ng,t,1,6",
        ] {
            assert_eq!(parse_to_string(text), "{t-0: 1200, t-1: 6} []", "{text}");
        }
        assert_eq!(parse_to_string("g,t,0,5\n\"a,b\",t,0,7\nt,0,1,200"), "{t-0: 5} [2, 3]");
    }

    #[test]
    fn ambiguous_rows_are_rejected_with_their_line_number() {
        for row in ["t,1", "t,1,1.200", "t,1,\"12,00\"", "t;1;1,200", "t,1,1.2E+10", "t,0,6", "a,b,t,1,5"] {
            assert!(parse_to_string(&format!("t,0,5\n{row}")).starts_with("line 2"), "{row}");
        }
        for text in [
            "topic,partition,offset\nt,0,1,200",
            "\ntopic,partition,start offset,end offset",
            "\nt,0,12x\ntopic,partition,offset",
        ] {
            assert!(parse_to_string(text).starts_with("line 2"), "{text}");
        }
        assert_eq!(parse_to_string("consumer,topic,partition,offset\nother,t,1,7"), "{} [2]");
    }
}
