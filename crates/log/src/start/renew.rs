//! Rewrites the data after the recovery point following an unclean shutdown.
//!
//! After a failed flush, the pages stay in the page cache marked as clean, and no later flush writes them.
//! The process that received the error has exited, the next process reads the pages successfully, and the
//! next reboot loses them. All data that may be affected is therefore written to the device again (see
//! `docs/adr/0015-written-again.md`).
//!
//! Simply writing the same bytes again is not enough. ext4 allocates blocks for a page at its first
//! write-back, and presents them as zeros until that write has succeeded. A page that stays in the cache is
//! assumed to have its blocks, so later writes to it never make them visible. (On Linux 6.18, the flush
//! succeeds but the data reads as zeros after a reboot.) A page that is evicted from the cache first is
//! written normally.
//!
//! **Invariants:** data found after the recovery point at startup is on the device before it is used (see
//! `log/tests/failed_flush.rs` and `broker/src/simulation/failed_flushes.rs`). The rewrite never removes data
//! from the device, so power may fail at any step.

use std::io;

use crate::disk::{DiskFile, read_full_at, write_all_at};
use crate::remnant::is_blank;

/// Each window that is read, evicted and written ends at a multiple of this size. The kernel evicts whole
/// folios, which are at most half this size and are aligned to their own size.
const WINDOW_BYTES: u64 = 4 << 20;
/// The first window starts at a multiple of this size. Our own writes are no longer than this, so they never
/// create a larger folio.
const FIRST_ALIGN_BYTES: u64 = 64 << 10;

/// Rewrites the file from `start` to its end, and flushes it.
///
/// # Errors
/// Returns an error if the device is still failing.
pub(crate) fn rewrite_unflushed(file: &dyn DiskFile, start: u32, len_bytes: u64) -> io::Result<()> {
    let start = u64::from(start);
    let mut buffer = Vec::new();
    let mut has_rewritten = false;

    // The bytes before `start` in the same folio are durable, but are rewritten with it.
    let mut next = if start < len_bytes { start - start % FIRST_ALIGN_BYTES } else { len_bytes };
    while next < len_bytes {
        let window = next;
        next = (window - window % WINDOW_BYTES + WINDOW_BYTES).min(len_bytes);
        let size_bytes = next - window;
        if file.is_uncached(window, size_bytes) {
            continue;
        }

        buffer.resize(size_bytes as usize, 0);
        let count = read_full_at(file, &mut buffer, window)?;
        // Skip prefilled space.
        let in_doubt = buffer[..count].get(start.saturating_sub(window) as usize..).unwrap_or_default();
        if is_blank(in_doubt, start >= window) {
            continue;
        }

        if !has_rewritten {
            // Flush first, because only clean pages can be evicted. An error here is the earlier failure that
            // was never reported.
            let _ = file.sync_data();
            has_rewritten = true;
        }
        file.evict_clean_pages(window, size_bytes)?;
        write_all_at(file, &buffer[..count], window)?;
    }
    if has_rewritten {
        return file.sync_data();
    }

    // A page can be affected although no data in it is, if a truncation removed the data whose flush failed. The
    // next append would go to that page.
    let last_window = start - start % FIRST_ALIGN_BYTES;
    if last_window < len_bytes {
        file.evict_clean_pages(last_window, len_bytes - last_window)?;
    }
    Ok(())
}
