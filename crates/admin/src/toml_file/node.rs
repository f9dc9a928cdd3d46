//! Reads TOML values with their lines, and accepts the forms in which people and templates write them.
//!
//! **Invariant:** no message repeats a value, because it may be a misplaced password.

use std::fmt::Display;
use std::ops::RangeInclusive;

use klamm_util::nearest::nearest_key;
use toml::de::{DeTable, DeValue};

use super::problem::Problem;

/// Text that is copied from a web page or a document has these in place of spaces and quotes.
pub const TYPOGRAPHIC: [char; 7] = ['\u{feff}', '\u{a0}', '\u{200b}', '“', '”', '‘', '’'];

/// A parsed file.
pub struct Document<'a> {
    table: DeTable<'a>,
    lines: Lines,
}

/// The positions of a text's line breaks.
struct Lines(Vec<usize>);

/// A value with its key. An item of an array has the array's key.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    /// The key, without those of the enclosing tables.
    pub key: &'a str,
    /// The line, counted from 1.
    pub line: usize,
    value: &'a DeValue<'a>,
    lines: &'a Lines,
}

/// The entries of a table whose keys are all known.
pub struct Fields<'a>(Vec<Node<'a>>);

impl<'a> Document<'a> {
    /// Fails if `text` is not valid TOML.
    pub fn parse(text: &'a str) -> Result<Self, Problem> {
        let lines = Lines::of(text);
        // The parser's own rendering would quote the line, which may hold a password.
        let table = DeTable::parse(text).map_err(|error| {
            let line = error.span().map(|span| lines.at(span.start));
            let typographic = line.and_then(|line| {
                text.lines().nth(line - 1)?.chars().find(|character| TYPOGRAPHIC.contains(character))
            });
            let cause = typographic.map_or(String::new(), |character| {
                format!(
                    "; the line has the character U+{:04X}, so type it again in plain text",
                    u32::from(character)
                )
            });
            Problem::new(line, format_args!("invalid TOML: {}{cause}", error.message()))
        })?;
        Ok(Self { table: table.into_inner(), lines })
    }

    /// Returns the entries at the top level.
    #[must_use]
    pub fn sections(&self) -> Vec<Node<'_>> {
        self.lines.entries(&self.table)
    }
}

impl Lines {
    fn of(text: &str) -> Self {
        Self(text.match_indices('\n').map(|(position, _)| position).collect())
    }

    fn at(&self, position: usize) -> usize {
        self.0.partition_point(|line_break| *line_break < position) + 1
    }

    fn entries<'a>(&'a self, table: &'a DeTable<'a>) -> Vec<Node<'a>> {
        let nodes = table.iter().map(|(key, value)| Node {
            key: key.get_ref(),
            line: self.at(key.span().start),
            value: value.get_ref(),
            lines: self,
        });
        nodes.collect()
    }
}

impl<'a> Node<'a> {
    /// Returns a problem at this key.
    pub fn problem(self, message: impl Display) -> Problem {
        Problem::new(self.line, format_args!("{}: {message}", self.key))
    }

    /// Returns the problem that this key is not one of `known`.
    pub fn unknown(self, known: &[&str]) -> Problem {
        match nearest_key(&self.key.to_lowercase(), known.iter().copied()) {
            Some(nearest) => self.problem(format_args!("unknown key; did you mean {nearest}?")),
            None => self.problem(format_args!("unknown key; the keys here are {}", known.join(", "))),
        }
    }

    /// Returns the value under `key`, which must be a name that Kafka's protocol can carry.
    pub fn named(self, key: &'a str) -> Result<Self, Problem> {
        if key.is_empty() {
            return Err(Problem::new(self.line, "a name must not be empty"));
        }
        self.check_length(key).map(|()| Self { key, ..self })
    }

    /// Returns whether the value is a table.
    pub fn is_table(self) -> bool {
        self.value.is_table()
    }

    /// Returns the entries of a table.
    pub fn entries(self) -> Result<Vec<Self>, Problem> {
        let table = self.value.as_table().ok_or_else(|| self.expected("a table"))?;
        Ok(self.lines.entries(table))
    }

    /// Returns the entries of a table that may have only the `known` keys.
    pub fn fields(self, known: &[&str]) -> Result<Fields<'a>, Problem> {
        let entries = self.entries()?;
        let Some(unknown) = entries.iter().find(|entry| !known.contains(&entry.key)) else {
            return Ok(Fields(entries));
        };

        let mut problem = unknown.unknown(known);
        if unknown.is_table() && !problem.message.ends_with('?') {
            problem.message +=
                &format!("; a name with dots needs quotes, as in \"{}.{}\"", self.key, unknown.key);
        }
        Err(problem)
    }

    /// Returns the values of a table by their dotted keys. Without quotes, `retention.ms` is a table within the table.
    pub fn leaves(self) -> Result<Vec<(String, Self)>, Problem> {
        let mut leaves = Vec::new();
        for entry in self.entries()? {
            if entry.value.as_table().is_some_and(|table| !table.is_empty()) {
                leaves.extend(
                    entry.leaves()?.into_iter().map(|(key, leaf)| (format!("{}.{key}", entry.key), leaf)),
                );
            } else {
                leaves.push((entry.key.to_owned(), entry));
            }
        }
        Ok(leaves)
    }

    /// Returns the items of an array, or any other value as the only item.
    pub fn items(self) -> Vec<Self> {
        let Some(array) = self.value.as_array() else { return vec![self] };
        array
            .iter()
            .map(|item| Self { line: self.lines.at(item.span().start), value: item.get_ref(), ..self })
            .collect()
    }

    /// Returns a string, number or boolean as Kafka would be given it.
    pub fn text(self) -> Result<String, Problem> {
        let text = match self.value {
            DeValue::String(text) => text.to_string(),
            DeValue::Boolean(flag) => flag.to_string(),
            DeValue::Integer(integer) => i64::from_str_radix(integer.as_str(), integer.radix())
                .map_err(|_| self.problem("the number does not fit in 64 bits"))?
                .to_string(),
            // Templates such as Helm's print large numbers as floats.
            DeValue::Float(float) => match float.as_str().parse::<f64>() {
                Ok(number) if number.fract() == 0.0 && number.abs() <= i64::MAX as f64 => {
                    (number as i64).to_string()
                }
                _ => float.as_str().to_owned(),
            },
            _ => return Err(self.expected("a string or a number")),
        };
        self.check_length(&text).map(|()| text)
    }

    /// Returns the text of each of the [items](Self::items).
    pub fn texts(self) -> Result<Vec<String>, Problem> {
        self.items().into_iter().map(Self::text).collect()
    }

    /// Parses words that are in an array or separated by commas.
    pub fn words<T: std::str::FromStr<Err: Display>>(self) -> Result<Vec<T>, Problem> {
        let text = self.texts()?.join(",");
        text.split(',').map(|word| word.trim().parse().map_err(|error| self.problem(error))).collect()
    }

    /// Reads a whole number within `range`.
    pub fn number(self, range: RangeInclusive<i32>) -> Result<i32, Problem> {
        let number = self.text()?.trim().parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| {
            self.problem(format_args!("expected a whole number from {} to {}", range.start(), range.end()))
        })
    }

    /// Reads a boolean.
    pub fn flag(self) -> Result<bool, Problem> {
        self.text()?.to_lowercase().parse().map_err(|_| self.problem("expected true or false"))
    }

    /// Fails if `text` is too long for a string in Kafka's protocol.
    pub fn check_length(self, text: &str) -> Result<(), Problem> {
        let too_long =
            |_| Problem::new(self.line, format_args!("a name or value has at most {} bytes", i16::MAX));
        i16::try_from(text.len()).map(drop).map_err(too_long)
    }

    fn expected(self, kind: &str) -> Problem {
        self.problem(format_args!("expected {kind}, but the value has the type {}", self.value.type_str()))
    }
}

impl<'a> Fields<'a> {
    /// Returns the value of `key`.
    pub fn get(&self, key: &str) -> Option<Node<'a>> {
        self.0.iter().find(|node| node.key == key).copied()
    }

    /// Reads a boolean that is false by default.
    pub fn flag(&self, key: &str) -> Result<bool, Problem> {
        self.get(key).map_or(Ok(false), Node::flag)
    }

    /// Reads an optional whole number within `range`.
    pub fn number(&self, key: &str, range: RangeInclusive<i32>) -> Result<Option<i32>, Problem> {
        self.get(key).map(|node| node.number(range)).transpose()
    }

    /// Returns one or several names, or none if the key is absent.
    pub fn names(&self, key: &str) -> Result<Vec<String>, Problem> {
        let Some(node) = self.get(key) else { return Ok(Vec::new()) };
        let names = node.texts()?;
        if names.is_empty() || names.iter().any(String::is_empty) {
            return Err(node.problem("must not be empty"));
        }
        Ok(names)
    }
}
