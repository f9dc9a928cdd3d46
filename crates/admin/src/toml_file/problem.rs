//! The reasons why a file cannot be used. This module is pure.

use std::fmt;

use klamm_util::sort::SharedSort;

/// A fault in a file, or a conflict between a file and a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The line of the file, counted from 1.
    pub line: Option<usize>,
    /// What is wrong, and what to do.
    pub message: String,
}

/// One or more problems.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(|problem| &*problem.message).collect::<Vec<_>>().join("; "))]
pub struct Problems(pub Vec<Problem>);

impl Problem {
    /// Creates a problem, with or without a line.
    pub fn new(line: impl Into<Option<usize>>, message: impl fmt::Display) -> Self {
        Self { line: line.into(), message: message.to_string() }
    }

    /// Formats the problem as `FILE:LINE: MESSAGE`.
    #[must_use]
    pub fn in_file(&self, file: &str) -> String {
        match self.line {
            Some(line) => format!("{file}:{line}: {}", self.message),
            None => format!("{file}: {}", self.message),
        }
    }
}

impl Problems {
    /// Succeeds if there are no problems.
    ///
    /// # Errors
    /// Returns the problems in the order of their lines.
    pub fn check(mut problems: Vec<Problem>) -> Result<(), Self> {
        problems.shared_sort();
        problems.dedup();
        if problems.is_empty() { Ok(()) } else { Err(Self(problems)) }
    }

    /// Formats each problem on its own line, with its place in `file`.
    #[must_use]
    pub fn in_file(&self, file: &str) -> String {
        self.0.iter().map(|problem| problem.in_file(file)).collect::<Vec<_>>().join("\n")
    }
}
