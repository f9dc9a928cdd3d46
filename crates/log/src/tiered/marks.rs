//! Two small files in a partition's directory, which tell a later process why the log may have fewer records than the archive.

use crate::error::LogError;
use crate::log::Log;
use crate::marker::Marker;

/// A fact about a log. It lapses when the log start offset changes.
#[derive(Clone, Copy, Debug)]
pub enum Mark {
    /// The start offset is this replica's own, because its disk cap has raised it.
    OwnStart,
    /// The log was created empty for a partition that already existed.
    Recreated,
}

impl Mark {
    fn file_name(self) -> &'static str {
        match self {
            Self::OwnStart => "klamm-own-start",
            Self::Recreated => "klamm-recreated",
        }
    }
}

impl Log {
    /// Durably sets a mark.
    pub fn set_mark(&mut self, mark: Mark) -> Result<(), LogError> {
        self.marker(mark).write(&format!("{}\n", self.view.limits().log_start))
    }

    /// Removes a mark if it is set.
    pub fn clear_mark(&mut self, mark: Mark) -> Result<(), LogError> {
        self.marker(mark).remove()
    }

    /// Returns whether a mark is set. This reads a file.
    #[must_use]
    pub fn has_mark(&self, mark: Mark) -> bool {
        self.marker(mark).text().parse() == Ok(self.view.limits().log_start.0)
    }

    fn marker(&self, mark: Mark) -> Marker<'_> {
        Marker::new(&*self.disk, &self.dir, mark.file_name())
    }
}
