//! A small text file beside a log, whose presence or content tells a later process about it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::disk::Disk;
use crate::error::LogError;

const BYTES_MAX: u64 = 1 << 10;

/// One such file. All methods block.
pub struct FlagFile<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    path: PathBuf,
}

impl<'a> FlagFile<'a> {
    /// Names the flag `name` in `dir`.
    #[must_use]
    pub fn new(disk: &'a dyn Disk, dir: &'a Path, name: &str) -> Self {
        Self { disk, dir, path: dir.join(name) }
    }

    /// Returns the text without its line end, or `None` if the flag is not set.
    pub fn read(&self) -> Result<Option<String>, LogError> {
        match self.disk.read_file(&self.path, BYTES_MAX) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim().to_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(LogError::io("read", &self.path)(error)),
        }
    }

    /// Returns the text, which is empty if the flag is not set or cannot be read.
    #[must_use]
    pub fn text(&self) -> String {
        self.read().ok().flatten().unwrap_or_default()
    }

    /// Durably sets the flag.
    pub fn write(&self, text: &str) -> Result<(), LogError> {
        self.disk
            .write_file_atomically(&self.path, text.as_bytes())
            .map_err(LogError::io("write", &self.path))
    }

    /// Durably removes the flag, if it is set.
    pub fn remove(&self) -> Result<(), LogError> {
        match self.disk.remove_file(&self.path) {
            Ok(()) => self.disk.sync_dir(self.dir).map_err(LogError::io("sync", self.dir)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(LogError::io("remove", &self.path)(error)),
        }
    }
}
