//! The data model of a page. Values keep their type until they are rendered, so that HTML can show `1.5 GiB`
//! while JSON has the number.

use super::form::{Field, Form, Purpose};
use super::input::Input;
use super::link::Link;

#[derive(Default)]
pub(crate) struct Page {
    pub(crate) title: String,
    /// Links to the parent pages.
    pub(crate) breadcrumbs: Vec<Cell>,
    /// Links to the sibling pages.
    pub(crate) tabs: Vec<(&'static str, Link)>,
    /// Whether the browser refreshes the page periodically.
    pub(crate) is_live: bool,
    /// When the page's oldest data was fetched, unless that was just now.
    pub(crate) as_of: Option<i64>,
    /// An error message, and the parameter that caused it if there is one.
    pub(crate) problem: Option<(Option<&'static str>, String)>,
    pub(super) blocks: Vec<Block>,
}

pub(crate) enum Block {
    Heading(&'static str),
    Text(Cell),
    Note(Tone, Cell),
    /// Links that look like buttons.
    Actions(Vec<(Label, Link)>),
    /// The link to the next page of a live view, the number of offsets that this page has skipped, and a search for those.
    Follow {
        next: Link,
        skipped: i64,
        search: Option<Link>,
    },
    Facts(Vec<(Label, Cell)>),
    Table(Table),
    Form(Form),
    /// The button that applies a preview, and the digest of that preview.
    Confirmation {
        button: String,
        shown: String,
    },
    /// Preformatted text.
    Listing {
        name: &'static str,
        shown: String,
        /// What a button copies. The shown text may be indented or shortened.
        exact: Option<String>,
    },
    /// A diff between an old and a new text.
    Diff(String, String),
    Chart(Chart),
}

/// The name of a column, fact, action or chart. HTML shows the text, and JSON has it in snake case as a key.
///
/// Scripts depend on the keys, so use Kafka's word, and give a rewording an entry in the changelog.
#[derive(Clone, Copy)]
pub(crate) struct Label {
    pub(super) text: &'static str,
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
    /// An offset or an ID. It has no thousands separators, because users copy it.
    Number(i64),
    Count(i64),
    Bytes(i64),
    Duration(i64),
    Time(i64),
    /// A rate per second.
    Rate(f64),
    /// A share from 0 to 100, which HTML also shows as a bar.
    Percent(i64),
    Badge(Tone, String),
    Link(Box<Cell>, Link),
    Row(Vec<Cell>),
}

pub(crate) struct Table {
    pub(crate) name: &'static str,
    pub(crate) columns: Vec<Label>,
    pub(crate) rows: Vec<Vec<Cell>>,
    /// The sortable columns, by key. The column that the table is sorted by has an `aria-sort` value.
    pub(crate) sort_links: Vec<(&'static str, Link, Option<&'static str>)>,
    /// For one page of a long table: the number of rows before it, the total number of rows, and the links to
    /// the previous and the next page.
    pub(crate) pagination: Option<(usize, usize, [Option<Link>; 2])>,
}

pub(crate) struct Chart {
    pub(crate) title: Label,
    pub(crate) unit: fn(i64) -> Cell,
    /// Points that are further apart than this are not connected.
    pub(crate) step_ms: i64,
    /// Times and values, oldest first.
    pub(crate) points: Vec<(i64, i64)>,
}

/// Builds a `Vec<Cell>` from values that convert into cells.
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { vec![$($crate::page::model::Cell::from($cell)),*] };
}
pub(crate) use cells;

/// Builds an array of labels.
macro_rules! labels {
    ($($text:literal),* $(,)?) => {
        [$($crate::page::model::Label::new($text)),*]
    };
}
pub(crate) use labels;

impl Page {
    /// Returns when the page's oldest data was fetched.
    pub(super) fn time(&self) -> i64 {
        self.as_of.unwrap_or_else(|| jiff::Timestamp::now().as_millisecond())
    }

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

    pub(crate) fn facts<const N: usize>(&mut self, names: [Label; N], values: Vec<Cell>) {
        self.add(Block::Facts(names.into_iter().zip(values).collect()));
    }

    pub(crate) fn form(&mut self, form: Form) {
        self.add(Block::Form(form));
    }

    /// Turns the page's form into that of a preview, and returns the values of its fields. The form also carries `hidden`.
    pub(crate) fn preview_form(
        &mut self,
        input: &Input,
        hidden: Option<(&'static str, String)>,
    ) -> Vec<String> {
        let form = self
            .blocks
            .iter_mut()
            .find_map(|block| if let Block::Form(form) = block { Some(form) } else { None });
        let form = form.expect("a preview follows its form");
        let values = form.shown_values(input).into_iter().map(str::to_owned).collect();
        form.purpose = Purpose::Preview;
        form.fields.extend(hidden.map(|(name, value)| Field::hidden(name, value)));
        values
    }

    pub(crate) fn table(&mut self, table: Table) {
        self.add(Block::Table(table));
    }
}

impl Table {
    pub(crate) fn new(name: &'static str, columns: &[Label], rows: impl Iterator<Item = Vec<Cell>>) -> Self {
        Self {
            name,
            columns: columns.to_vec(),
            rows: rows.collect(),
            sort_links: Vec::new(),
            pagination: None,
        }
    }
}

impl Label {
    pub(crate) const fn new(text: &'static str) -> Self {
        Self { text }
    }

    pub(super) fn key(self) -> String {
        self.text.to_lowercase().replace([' ', '-'], "_").replace(['(', ')'], "")
    }
}

impl Cell {
    /// Returns `part` as a percentage of `whole`, rounded down. It is unknown if `whole` is not positive.
    pub(crate) fn share(part: i64, whole: i64) -> Self {
        match whole {
            ..=0 => Self::Unknown,
            _ => Self::Percent((i128::from(part.clamp(0, whole)) * 100 / i128::from(whole)) as i64),
        }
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
    &String => |text| Cell::Text(text.clone()),
    &str => |text| Cell::Text(text.to_owned()),
    i64 => Cell::Number,
    i32 => |number| Cell::Number(number.into()),
    usize => |count| Cell::Count(count as i64),
    Vec<Cell> => Cell::Row,
}

impl<T: Into<Self>> From<Option<T>> for Cell {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Unknown, Into::into)
    }
}
