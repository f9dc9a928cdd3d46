//! What can go wrong, each with its place. Messages quote a stranger's text only in part.

use std::fmt;

/// A text that is no schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at {place}: {reason}")]
pub struct InvalidSchema {
    /// Line and column, or a path; with the name of the reference if the mistake is there.
    pub place: String,
    /// What is wrong there.
    pub reason: String,
}

/// Bytes that are no record of the schema, or one beyond the limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at {place}: {reason}")]
pub struct DecodeError {
    /// The path to the value, or line and column in JSON.
    pub place: String,
    /// What is wrong there.
    pub reason: String,
}

/// JSON that is no record of the schema, or one beyond the limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at {place}: {reason}")]
pub struct EncodeError {
    /// The path to the value, or line and column.
    pub place: String,
    /// What is wrong there.
    pub reason: String,
}

/// A comparison that was given up: neither compatible nor incompatible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the schemas are too complex to compare")]
pub struct TooComplex;

/// Enough to recognise a name by.
const STEP_CHARACTERS_MAX: usize = 100;
/// Enough for a sentence with a few full names.
const REASON_BYTES_MAX: usize = 600;

/// A mistake on its way up, which collects its path as it goes. Boxed, so that recursive frames stay small.
#[derive(Debug)]
pub(crate) struct Fault(Box<Details>);

#[derive(Debug, Default)]
struct Details {
    reason: String,
    steps_upwards: Vec<String>,
    line_and_column: Option<(usize, usize)>,
    reference: Option<String>,
    is_final: bool,
}

/// `Err` of a [`Fault`] with a formatted reason.
macro_rules! fail {
    ($($argument:tt)*) => { Err($crate::error::Fault::new(format_args!($($argument)*))) };
}
pub(crate) use fail;

impl Fault {
    pub(crate) fn new(reason: impl fmt::Display) -> Self {
        Self(Box::new(Details { reason: shortened(reason), ..Details::default() }))
    }

    /// One that no other branch of a union can mend: a limit was reached, or the answer cannot be known.
    pub(crate) fn giving_up(reason: impl fmt::Display) -> Self {
        let mut fault = Self::new(reason);
        fault.0.is_final = true;
        fault
    }

    pub(crate) fn is_final(&self) -> bool {
        self.0.is_final
    }

    /// Of several branches that failed, the one that got furthest was probably meant.
    pub(crate) fn depth(&self) -> usize {
        self.0.steps_upwards.len()
    }

    pub(crate) fn below(mut self, step: impl fmt::Display) -> Self {
        self.0.steps_upwards.push(format!("{step:.STEP_CHARACTERS_MAX$}"));
        self
    }

    pub(crate) fn at_offset(mut self, text: &str, offset: usize) -> Self {
        let before = &text[..text.floor_char_boundary(offset)];
        let column = before.chars().rev().take_while(|character| *character != '\n').count();
        self.0.line_and_column = Some((before.matches('\n').count() + 1, column + 1));
        self
    }

    pub(crate) fn in_reference(mut self, name: &str) -> Self {
        self.0.reference.get_or_insert_with(|| shortened(name));
        self
    }

    fn place(&self) -> String {
        let place = match self.0.line_and_column {
            Some((line, column)) => format!("line {line}, column {column}"),
            None => path(self.0.steps_upwards.iter().rev()),
        };
        match &self.0.reference {
            Some(name) => format!("{place} of the reference `{name}`"),
            None => place,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "at {}: {}", self.place(), self.0.reason)
    }
}

impl std::error::Error for Fault {}

impl serde::ser::Error for Fault {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl serde::de::Error for Fault {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl From<Fault> for InvalidSchema {
    fn from(fault: Fault) -> Self {
        Self { place: fault.place(), reason: fault.0.reason }
    }
}

impl From<Fault> for DecodeError {
    fn from(fault: Fault) -> Self {
        Self { place: fault.place(), reason: fault.0.reason }
    }
}

impl From<Fault> for EncodeError {
    fn from(fault: Fault) -> Self {
        Self { place: fault.place(), reason: fault.0.reason }
    }
}

/// Adds a step to the path of a failure.
pub(crate) trait Below {
    fn below(self, step: impl fmt::Display) -> Self;
}

impl<T> Below for Result<T, Fault> {
    fn below(self, step: impl fmt::Display) -> Self {
        self.map_err(|fault| fault.below(step))
    }
}

/// `/a/b`, and `/` for the whole.
pub(crate) fn path(steps: impl Iterator<Item = impl fmt::Display>) -> String {
    let path: String = steps.map(|step| format!("/{step:.STEP_CHARACTERS_MAX$}")).collect();
    if path.is_empty() { "/".to_owned() } else { shortened(path) }
}

/// Stops formatting at the limit, so that a huge value costs no more than a small one.
pub(crate) fn shortened(text: impl fmt::Display) -> String {
    struct Bounded(String);
    impl fmt::Write for Bounded {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            let room = REASON_BYTES_MAX - self.0.len();
            self.0.push_str(&part[..part.floor_char_boundary(room)]);
            if part.len() > room { Err(fmt::Error) } else { Ok(()) }
        }
    }
    let mut bounded = Bounded(String::new());
    if fmt::write(&mut bounded, format_args!("{text}")).is_err() {
        bounded.0.push('…');
    }
    bounded.0
}
