//! An open file on the in-memory disk, including the faults that affect each call.
//!
//! The handle keeps its content even if the file is renamed or deleted.

use std::io::{self, IoSlice};
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;

use klamm_util::sync::Poison;

use super::names::{self, File};
use super::{Call, DiskOperation, Fault, MemoryDisk, touched_pages};
use crate::disk::{DIRECT_ALIGN_BYTES, DiskFile, IO_SLICES_MAX, ReadAt, Residency};

pub(super) struct MemoryFile {
    pub(super) disk: MemoryDisk,
    pub(super) path: PathBuf,
    pub(super) content: File,
    pub(super) writable: bool,
    /// The number of device failures that this handle has reported or that occurred before it was opened.
    pub(super) seen_failures: AtomicU64,
}

impl MemoryFile {
    fn read(&self, buf: &mut [u8], position: u64, fills_cache: bool) -> io::Result<usize> {
        let slow_ms = self.disk.state().faults.slow_ms(&self.path);
        if slow_ms > 0 && self.disk.state().is_cold(&self.path, position, buf.len() as u64) {
            self.disk.wait(slow_ms)?;
        }
        let mut state = self.disk.state();
        state.check_power()?;
        state.apply_fault(Call::Read, &self.path)?;
        let content = self.content.lock().unpoisoned();
        let bytes = content.bytes();
        let start = usize::try_from(position).unwrap_or(usize::MAX).min(bytes.len());
        let count = buf.len().min(bytes.len() - start);
        buf[..count].copy_from_slice(&bytes[start..start + count]);
        let path = self.path.clone();
        if state.is_cold(&path, position, count as u64) && state.is_wait_forbidden {
            return Err(io::Error::other("the read would block on the device, but blocking is forbidden"));
        }
        if fills_cache && let Some(hot) = state.evicted.get_mut(&path) {
            hot.extend(touched_pages(position, count as u64));
        }
        state.journal.push(DiskOperation::Read { path, position, len_bytes: count as u64 });
        Ok(count)
    }
}

impl ReadAt for MemoryFile {
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        self.read(buf, position, true)
    }
}

impl DiskFile for MemoryFile {
    fn read_at_nonblocking(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        match self.residency(position, buf.len() as u64) {
            Residency::Cold => {
                // The kernel starts the device read even though the call fails.
                let path = self.path.clone();
                self.disk.state().journal.push(DiskOperation::Read { path, position, len_bytes: 0 });
                Err(io::ErrorKind::WouldBlock.into())
            }
            Residency::Hot | Residency::Unknown => self.read_at(buf, position),
        }
    }

    fn read_direct(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        let aligned = |number: usize| number.is_multiple_of(DIRECT_ALIGN_BYTES);
        assert!(aligned(buf.len()) && aligned(buf.as_ptr().addr()) && aligned(position as usize));
        let count = self.read(buf, position, false)?;
        if self.disk.state().faults.take(Call::ReadDirect, &self.path).is_some() {
            buf[count / 2] ^= 1;
        }
        Ok(count)
    }

    fn write_vectored_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        assert!(slices.len() <= IO_SLICES_MAX, "a vectored write must not exceed `IOV_MAX` slices");

        self.disk.wait(0)?;
        let mut state = self.disk.state();
        state.begin_step()?;

        let mut bytes = slices.iter().map(|s| &**s).collect::<Vec<_>>().concat();
        match state.faults.take(Call::Write, &self.path) {
            Some(Fault::Write(kind)) => return Err(kind.into()),
            Some(Fault::ShortWrite(len)) => bytes.truncate(len),
            _ => {}
        }

        let start = usize::try_from(position).map_err(io::Error::other)?;
        let growth = (position + bytes.len() as u64).saturating_sub(names::used_bytes(&self.content));
        let is_allocated = position + bytes.len() as u64 <= self.content.lock().unpoisoned().allocated_end;
        if !is_allocated {
            state.check_capacity(&self.path, growth)?;
        }

        let len = bytes.len();
        self.content.lock().unpoisoned().write(start, bytes);
        state.finish_step(DiskOperation::Write {
            path: self.path.clone(),
            position,
            len_bytes: len as u64,
            slice_count: slices.len(),
        })?;
        Ok(len)
    }

    fn allocate(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        let state = self.disk.state();
        state.check_power()?;
        let end = position + len_bytes;
        state.check_capacity(&self.path, end.saturating_sub(names::used_bytes(&self.content)))?;
        self.content.lock().unpoisoned().allocated_end = end;
        Ok(())
    }

    fn release_spare_space(&self) -> io::Result<()> {
        self.disk.state().check_power()?;
        self.content.lock().unpoisoned().allocated_end = 0;
        Ok(())
    }

    fn write_out(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.disk.wait_for_sync(&self.path)?;
        let mut state = self.disk.state();
        state.begin_step()?;
        // The device may keep all or none of the data. A power cut chooses that at random anyway.
        state
            .apply_fault(Call::Sync, &self.path)
            .inspect_err(|_| self.content.lock().unpoisoned().fail_sync())?;
        state.finish_step(DiskOperation::WriteOut { path: self.path.clone(), position, len_bytes })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.wait_for_sync(&self.path)?;
        let mut state = self.disk.state();
        if state.begin_step()? {
            return state.finish_step(DiskOperation::Sync(self.path.clone()));
        }
        let result = state.apply_fault(Call::Sync, &self.path);
        let mut content = self.content.lock().unpoisoned();
        match result {
            Err(_) => content.fail_sync(),
            Ok(()) => content.sync(),
        }
        let has_failed = content.report_failure(&self.seen_failures);
        result?;
        if has_failed {
            return Err(io::Error::other("an earlier write failed"));
        }
        state.finish_step(DiskOperation::Sync(self.path.clone()))
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn is_uncached(&self, _position: u64, _len_bytes: u64) -> bool {
        false
    }

    fn evict_clean_pages(&self, position: u64, len_bytes: u64) -> io::Result<()> {
        self.disk.state().check_power()?;
        let start = position as usize;
        let end = (position + len_bytes) as usize;
        self.content.lock().unpoisoned().evict_clean_pages(start..end);
        Ok(())
    }

    fn set_len(&self, len_bytes: u64) -> io::Result<()> {
        self.disk.wait(0)?;
        let mut state = self.disk.state();
        state.begin_step()?;
        state.apply_fault(Call::SetLen, &self.path)?;
        let len = usize::try_from(len_bytes).map_err(io::Error::other)?;
        self.content.lock().unpoisoned().set_len(len);
        state.finish_step(DiskOperation::SetLen(self.path.clone(), len_bytes))
    }

    fn len(&self) -> io::Result<u64> {
        self.disk.state().check_power()?;
        Ok(names::file_len(&self.content))
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn residency(&self, position: u64, len_bytes: u64) -> Residency {
        let len_bytes = len_bytes.min(names::file_len(&self.content).saturating_sub(position));
        let is_cold = self.disk.state().is_cold(&self.path, position, len_bytes);
        if is_cold { Residency::Cold } else { Residency::Hot }
    }
}
