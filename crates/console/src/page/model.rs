//! A page as data. Values keep their kind until they are written: people get `1.5 GiB`, programs the number.

use super::form::Form;
use super::link::Link;

#[derive(Default)]
pub(crate) struct Page {
    pub(crate) title: String,
    /// The pages above it.
    pub(crate) trail: Vec<Cell>,
    /// The pages beside it.
    pub(crate) tabs: Vec<(&'static str, Link)>,
    /// A browser fetches it again now and then.
    pub(crate) is_live: bool,
    /// What has gone wrong, perhaps with a parameter.
    pub(crate) problem: Option<(Option<&'static str>, String)>,
    pub(super) blocks: Vec<Block>,
}

pub(crate) enum Block {
    Heading(&'static str),
    Text(Cell),
    Note(Tone, Cell),
    /// Links that look like buttons.
    Actions(Vec<(&'static str, Link)>),
    Facts(Vec<(&'static str, Cell)>),
    Table(Table),
    Form(Form),
    /// A name, and lines as they are.
    Listing(&'static str, String),
    /// The old text and the new.
    Difference(String, String),
    Chart(Chart),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tone {
    Good,
    Plain,
    Warn,
    Bad,
}

#[derive(Clone)]
pub(crate) enum Cell {
    Unknown,
    Text(String),
    Code(String),
    /// An offset or an id: it is copied rather than read.
    Number(i64),
    Count(i64),
    Bytes(i64),
    Span(i64),
    Time(i64),
    /// In a second.
    Rate(f64),
    Badge(Tone, String),
    Link(Box<Cell>, Link),
    Row(Vec<Cell>),
}

pub(crate) struct Table {
    pub(crate) name: &'static str,
    pub(crate) columns: Vec<&'static str>,
    pub(crate) rows: Vec<Vec<Cell>>,
    /// Columns to sort by, each with its `aria-sort` if the table is so.
    pub(crate) orders: Vec<(&'static str, Link, Option<&'static str>)>,
    /// Of a part of a long one: how many rows come before it, how many there are, the way back and on.
    pub(crate) part: Option<(usize, usize, [Option<Link>; 2])>,
}

pub(crate) struct Chart {
    pub(crate) title: &'static str,
    pub(crate) unit: fn(i64) -> Cell,
    /// Points that are further apart are not joined.
    pub(crate) step_ms: i64,
    /// Times and values, the oldest first.
    pub(crate) points: Vec<(i64, i64)>,
}

/// A list of whatever turns into cells.
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { vec![$($crate::page::model::Cell::from($cell)),*] };
}
pub(crate) use cells;

impl Page {
    pub(crate) fn add(&mut self, block: Block) {
        self.blocks.push(block);
    }

    pub(crate) fn heading(&mut self, text: &'static str) {
        self.add(Block::Heading(text));
    }

    pub(crate) fn text(&mut self, text: impl Into<Cell>) {
        self.add(Block::Text(text.into()));
    }

    pub(crate) fn note(&mut self, tone: Tone, text: impl Into<Cell>) {
        self.add(Block::Note(tone, text.into()));
    }

    pub(crate) fn facts<const N: usize>(&mut self, names: [&'static str; N], values: Vec<Cell>) {
        self.add(Block::Facts(names.into_iter().zip(values).collect()));
    }

    pub(crate) fn form(&mut self, form: Form) {
        self.add(Block::Form(form));
    }

    pub(crate) fn table(&mut self, table: Table) {
        self.add(Block::Table(table));
    }
}

impl Table {
    pub(crate) fn new(
        name: &'static str,
        columns: &[&'static str],
        rows: impl Iterator<Item = Vec<Cell>>,
    ) -> Self {
        Self { name, columns: columns.to_vec(), rows: rows.collect(), orders: Vec::new(), part: None }
    }
}

impl Link {
    pub(crate) fn named(self, text: impl Into<Cell>) -> Cell {
        Cell::Link(Box::new(text.into()), self)
    }
}

macro_rules! into_cell {
    ($($type:ty => $make:expr,)*) => {$(
        impl From<$type> for Cell {
            fn from(value: $type) -> Self {
                let make: fn($type) -> Self = $make;
                make(value)
            }
        }
    )*};
}
into_cell! {
    String => Cell::Text,
    &String => |it| Cell::Text(it.clone()),
    &str => |it| Cell::Text(it.to_owned()),
    i64 => Cell::Number,
    i32 => |it| Cell::Number(it.into()),
    usize => |it| Cell::Count(it as i64),
    Vec<Cell> => Cell::Row,
}

impl<T: Into<Self>> From<Option<T>> for Cell {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Unknown, Into::into)
    }
}
