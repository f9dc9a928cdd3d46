//! The crate's error types, which say where the error occurred. Messages quote only a bounded part of
//! untrusted input.

use std::fmt;

/// The text is not a valid schema.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at {location}: {reason}")]
pub struct InvalidSchema {
    /// A line and column, or a path. Includes the name of the reference if the error is in a referenced
    /// schema.
    pub location: String,
    /// A description of the problem.
    pub reason: String,
}

/// The bytes are not a valid record of the schema, or the record exceeds the limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at {location}: {reason}")]
pub struct DecodeError {
    /// The path to the value, or a line and column if the record is JSON.
    pub location: String,
    /// A description of the problem.
    pub reason: String,
}

/// The JSON is not a valid record of the schema, or the record exceeds the limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at {location}: {reason}")]
pub struct EncodeError {
    /// The path to the value, or a line and column.
    pub location: String,
    /// A description of the problem.
    pub reason: String,
}

/// The comparison exceeded its limits, so it is unknown whether the schemas are compatible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the schemas are too complex to compare")]
pub struct TooComplex;

/// The length at which a path segment is truncated. It is enough to recognise a name.
const STEP_CHARACTERS_MAX: usize = 100;
/// The length at which a message is truncated. It is enough for a sentence with a few full names.
const REASON_BYTES_MAX: usize = 600;

/// The crate's internal error for an invalid schema or record. It collects its path as it propagates, and is
/// boxed to keep recursive stack frames small.
#[derive(Debug)]
pub struct InputError(Box<ErrorDetails>);

#[derive(Debug, Default)]
struct ErrorDetails {
    reason: String,
    reversed_path: Vec<String>,
    line_and_column: Option<(usize, usize)>,
    reference: Option<String>,
    is_fatal: bool,
}

/// Evaluates to an `Err` that holds a [`InputError`] with a formatted reason.
macro_rules! fail {
    ($($argument:tt)*) => { Err($crate::error::InputError::new(format_args!($($argument)*))) };
}
pub(crate) use fail;

impl InputError {
    pub(crate) fn new(reason: impl fmt::Display) -> Self {
        Self(Box::new(ErrorDetails { reason: truncated(reason), ..ErrorDetails::default() }))
    }

    /// Creates an error that trying another union branch cannot fix, because a limit was reached or the
    /// result cannot be determined.
    pub(crate) fn fatal(reason: impl fmt::Display) -> Self {
        let mut error = Self::new(reason);
        error.0.is_fatal = true;
        error
    }

    pub(crate) fn is_fatal(&self) -> bool {
        self.0.is_fatal
    }

    /// Returns the length of the path. When several branches fail, the one with the deepest error is probably
    /// the intended one.
    pub(crate) fn depth(&self) -> usize {
        self.0.reversed_path.len()
    }

    pub(crate) fn within(mut self, step: impl fmt::Display) -> Self {
        self.0.reversed_path.push(format!("{step:.STEP_CHARACTERS_MAX$}"));
        self
    }

    pub(crate) fn at_offset(mut self, text: &str, offset: usize) -> Self {
        let before = &text[..text.floor_char_boundary(offset)];
        let column = before.chars().rev().take_while(|character| *character != '\n').count();
        self.0.line_and_column = Some((before.matches('\n').count() + 1, column + 1));
        self
    }

    pub(crate) fn in_reference(mut self, name: &str) -> Self {
        self.0.reference.get_or_insert_with(|| truncated(name));
        self
    }

    fn location(&self) -> String {
        let location = match self.0.line_and_column {
            Some((line, column)) => format!("line {line}, column {column}"),
            None => format_path(self.0.reversed_path.iter().rev()),
        };
        match &self.0.reference {
            Some(name) => format!("{location} of the reference `{name}`"),
            None => location,
        }
    }
}

impl fmt::Display for InputError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "at {}: {}", self.location(), self.0.reason)
    }
}

impl std::error::Error for InputError {}

impl serde::ser::Error for InputError {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl serde::de::Error for InputError {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl From<InputError> for InvalidSchema {
    fn from(error: InputError) -> Self {
        Self { location: error.location(), reason: error.0.reason }
    }
}

impl From<InputError> for DecodeError {
    fn from(error: InputError) -> Self {
        Self { location: error.location(), reason: error.0.reason }
    }
}

impl From<InputError> for EncodeError {
    fn from(error: InputError) -> Self {
        Self { location: error.location(), reason: error.0.reason }
    }
}

/// Prepends a segment to the path of an error.
pub(crate) trait PathContext {
    fn within(self, step: impl fmt::Display) -> Self;
}

impl<T> PathContext for Result<T, InputError> {
    fn within(self, step: impl fmt::Display) -> Self {
        self.map_err(|error| error.within(step))
    }
}

/// Formats a path such as `/a/b`. The root is `/`.
pub(crate) fn format_path(steps: impl Iterator<Item = impl fmt::Display>) -> String {
    let path: String = steps.map(|step| format!("/{step:.STEP_CHARACTERS_MAX$}")).collect();
    if path.is_empty() { "/".to_owned() } else { truncated(path) }
}

/// Formats `text` up to `REASON_BYTES_MAX` bytes. Formatting stops at the limit, so a huge value costs no
/// more than a small one.
pub(crate) fn truncated(text: impl fmt::Display) -> String {
    struct Bounded(String);
    impl fmt::Write for Bounded {
        fn write_str(&mut self, part: &str) -> fmt::Result {
            let remaining = REASON_BYTES_MAX - self.0.len();
            self.0.push_str(&part[..part.floor_char_boundary(remaining)]);
            if part.len() > remaining { Err(fmt::Error) } else { Ok(()) }
        }
    }
    let mut bounded = Bounded(String::new());
    if fmt::write(&mut bounded, format_args!("{text}")).is_err() {
        bounded.0.push('…');
    }
    bounded.0
}
