//! Disks that intentionally break a guarantee, to verify that the simulation detects each violation.
//!
//! Each broken guarantee is equivalent to a missing or misplaced line in the log's code.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

use klamm_log::disk::{
    DirectoryEntry, Disk, DiskFile, DiskLock, FileSystem, MemoryDisk, Metadata, OpenMode, ReadAt, Residency,
};

/// The guarantee that the disk breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sabotage {
    /// The disk behaves correctly.
    None,
    /// Flushing a file does nothing.
    SkipFlush,
    /// Flushing a directory does nothing.
    SkipDirectoryFlush,
    /// Temporary files are flushed after they are renamed instead of before.
    RenameBeforeFlush,
    /// A failed flush is reported as successful.
    IgnoreFlushError,
    /// A truncated file is left one byte too long.
    TruncateOneByteLong,
    /// A truncated file is left one byte too short.
    TruncateOneByteShort,
    /// Pages that a failed flush lost stay in the page cache while they are rewritten.
    KeepLostPages,
}

impl Sabotage {
    /// All sabotages that the simulation must detect.
    pub const ALL: [Self; 7] = [
        Self::SkipFlush,
        Self::SkipDirectoryFlush,
        Self::RenameBeforeFlush,
        Self::IgnoreFlushError,
        Self::TruncateOneByteLong,
        Self::TruncateOneByteShort,
        Self::KeepLostPages,
    ];
}

/// Wraps `disk` so that it applies `sabotage`.
pub(crate) fn sabotaged(disk: &MemoryDisk, sabotage: Sabotage) -> Arc<dyn Disk> {
    match sabotage {
        Sabotage::None => Arc::new(disk.clone()),
        _ => Arc::new(Saboteur { disk: disk.clone(), sabotage }),
    }
}

struct Saboteur {
    disk: MemoryDisk,
    sabotage: Sabotage,
}

struct SaboteurFile {
    file: Arc<dyn DiskFile>,
    /// True for a file that will be renamed.
    is_temporary: bool,
    sabotage: Sabotage,
}

fn is_temporary(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "tmp")
}

fn apply_to_flush_result(result: io::Result<()>, sabotage: Sabotage) -> io::Result<()> {
    if sabotage == Sabotage::IgnoreFlushError { Ok(()) } else { result }
}

impl Disk for Saboteur {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(path, mode)?;
        Ok(Arc::new(SaboteurFile { file, is_temporary: is_temporary(path), sabotage: self.sabotage }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)?;
        if self.sabotage == Sabotage::RenameBeforeFlush && is_temporary(from) {
            self.disk.open(to, OpenMode::Write)?.sync_data()?;
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(path)
    }

    fn list_dir(&self, path: &Path) -> io::Result<Vec<DirectoryEntry>> {
        self.disk.list_dir(path)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.disk.metadata(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        match self.sabotage {
            Sabotage::SkipDirectoryFlush => Ok(()),
            sabotage => apply_to_flush_result(self.disk.sync_dir(path), sabotage),
        }
    }

    fn file_system(&self, path: &Path) -> io::Result<Arc<dyn FileSystem>> {
        self.disk.file_system(path)
    }

    fn lock_file(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.disk.lock_file(path)
    }

    fn available_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.available_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.total_bytes(path)
    }
}

impl ReadAt for SaboteurFile {
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_at(buf, position)
    }
}

impl DiskFile for SaboteurFile {
    fn read_at_nonblocking(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_at_nonblocking(buf, position)
    }

    fn read_direct(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.file.read_direct(buf, position)
    }

    fn write_vectored_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.file.write_vectored_at(slices, position)
    }

    fn allocate(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.file.allocate(position, len_bytes)
    }

    fn release_spare_space(&self) -> io::Result<()> {
        self.file.release_spare_space()
    }

    fn write_out(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        apply_to_flush_result(self.file.write_out(position, len_bytes), self.sabotage)
    }

    fn sync_data(&self) -> io::Result<()> {
        match self.sabotage {
            Sabotage::SkipFlush => Ok(()),
            Sabotage::RenameBeforeFlush if self.is_temporary => Ok(()),
            sabotage => apply_to_flush_result(self.file.sync_data(), sabotage),
        }
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn set_len(&self, len_bytes: u64) -> io::Result<()> {
        match self.sabotage {
            Sabotage::TruncateOneByteLong if len_bytes > 0 && len_bytes < self.file.len()? => {
                self.file.set_len(len_bytes + 1)
            }
            Sabotage::TruncateOneByteShort if len_bytes > 0 => self.file.set_len(len_bytes - 1),
            _ => self.file.set_len(len_bytes),
        }
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.fd()
    }

    fn residency(&self, position: u64, len_bytes: u64) -> Residency {
        self.file.residency(position, len_bytes)
    }

    fn is_uncached(&self, position: u64, len_bytes: u64) -> bool {
        self.file.is_uncached(position, len_bytes)
    }

    fn evict_clean_pages(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        match self.sabotage {
            Sabotage::KeepLostPages => Ok(()),
            _ => self.file.evict_clean_pages(position, len_bytes),
        }
    }
}
