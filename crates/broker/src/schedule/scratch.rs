//! The files of an index, in the directory of its partition.
//!
//! Their names end in `.tmp`, so a start removes them and Kafka ignores them. They are opened for each call, which takes no
//! descriptors from the logs. Everything here blocks.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use klamm_coordinator::schedule::ScratchFiles;
use klamm_host::Host;
use klamm_log::disk::{Disk, OpenMode, read_full_at, write_all_at};
use klamm_storage::partition::Partition;

const PREFIX: &str = "klamm-schedule-";

pub(super) struct ScratchDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// A job for an abandoned index may still be writing its own files.
    tag: u32,
}

impl ScratchDir {
    pub(super) fn new(host: &Host, log: &Partition) -> Self {
        let (_, segments) = log.view.load();
        let dir = segments.active().file().path().parent().expect("a segment is in a directory").to_owned();
        Self { disk: host.disk(), dir, tag: host.random() as u32 }
    }

    /// Removes the files of all indexes, as far as that is possible.
    pub(super) fn clear(&self) {
        for entry in self.disk.list_dir(&self.dir).unwrap_or_default() {
            if entry.name.starts_with(PREFIX) {
                let _ = self.disk.remove_file(&self.dir.join(entry.name));
            }
        }
    }

    fn path(&self, file: u64) -> PathBuf {
        self.dir.join(format!("{PREFIX}{:08x}-{file}.tmp", self.tag))
    }
}

impl ScratchFiles for ScratchDir {
    fn write(&mut self, file: u64, position: u64, bytes: &[u8]) -> io::Result<()> {
        write_all_at(&*self.disk.open(&self.path(file), OpenMode::Create)?, bytes, position)
    }

    fn read(&mut self, file: u64, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        let count = read_full_at(&*self.disk.open(&self.path(file), OpenMode::Read)?, buffer, position)?;
        if count == buffer.len() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    fn remove(&mut self, file: u64) {
        let _ = self.disk.remove_file(&self.path(file));
    }
}
