//! Tunes the C library's allocator. This is the only file in this crate that calls the C library directly.
//!
//! By default, glibc creates up to eight arenas per CPU, and memory freed in one arena cannot be reused by
//! the others. Flush threads come and go, so over time every arena serves large allocations. Two arenas per
//! CPU are enough: after a mixed load on two CPUs, 26 to 46 MiB were resident instead of 88 to 98 MiB, with
//! the same CPU time.

#![allow(unsafe_code)]

use std::time::Duration;

/// A page that is used again after a trim costs a page fault, so trims must be rare.
pub(crate) const TRIM_INTERVAL: Duration = Duration::from_secs(30);

/// Limits the number of malloc arenas, and the free memory at their ends. Must be called before the first thread is
/// spawned.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(crate) fn limit_arenas() {
    // The parameters of `mallopt`, from `malloc.h`.
    const M_TRIM_THRESHOLD: i32 = -1;
    const M_MMAP_THRESHOLD: i32 = -3;
    const M_ARENA_MAX: i32 = -8;
    /// The minimum number of arenas. With two arenas in total, the load described above used about 10% more
    /// CPU.
    const ARENAS_MIN: i32 = 4;
    /// The free bytes that an arena may keep at its end, which `malloc_trim` returns only for the main arena.
    /// By default, glibc raises this limit to twice the largest block that was ever freed.
    const FREE_END_BYTES_MAX: i32 = 2 << 20;
    /// The size from which a block gets its own mapping. glibc raises it from 128 KiB up to this value, but not
    /// once the trim threshold is set. Every large batch would then cost page faults.
    const MAPPED_BYTES_MIN: i32 = 32 << 20;
    // SAFETY: the signature matches the declaration in `malloc.h`.
    unsafe extern "C" {
        fn mallopt(parameter: i32, value: i32) -> i32;
    }

    let cpus = std::thread::available_parallelism().map_or(2, usize::from);
    let arenas = i32::try_from(2 * cpus).unwrap_or(i32::MAX).max(ARENAS_MIN);
    let tunables = std::env::var("GLIBC_TUNABLES").unwrap_or_default();
    for (parameter, variable, tunable, value) in [
        (M_ARENA_MAX, "MALLOC_ARENA_MAX", "malloc.arena_max=", arenas),
        (M_TRIM_THRESHOLD, "MALLOC_TRIM_THRESHOLD_", "malloc.trim_threshold=", FREE_END_BYTES_MAX),
        (M_MMAP_THRESHOLD, "MALLOC_MMAP_THRESHOLD_", "malloc.mmap_threshold=", MAPPED_BYTES_MIN),
    ] {
        // An explicit setting in the environment takes precedence.
        if std::env::var_os(variable).is_none() && !tunables.contains(tunable) {
            // SAFETY: this calls a glibc function with the types it expects, and no other thread is running yet.
            // If the call fails, the allocator is left unchanged.
            let _ = unsafe { mallopt(parameter, value) };
        }
    }
}

/// Does nothing, because these limits are specific to glibc.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn limit_arenas() {}

/// Starts a thread that returns free pages to the operating system. By itself, glibc returns only the end of an arena,
/// so a few long-lived allocations keep each arena at its peak size.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(clippy::disallowed_methods, reason = "the allocator belongs to the process, and is not simulated")]
pub(crate) fn start_trimming(interval: Duration) {
    // SAFETY: the signature matches the declaration in `malloc.h`, and any thread may call it at any time.
    unsafe extern "C" {
        safe fn malloc_trim(pad: usize) -> i32;
    }

    // Every command also works without this thread.
    let _ = std::thread::Builder::new().name("klamm-trim".to_owned()).spawn(move || {
        let mut pause = interval;
        loop {
            std::thread::sleep(pause);
            let started = std::time::Instant::now();
            malloc_trim(0);
            // A trim locks each arena in turn, so a large, fragmented heap is trimmed less often.
            pause = (started.elapsed() * 1_000).clamp(interval, interval * 20);
        }
    });
}

/// Does nothing, because `malloc_trim` is specific to glibc.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn start_trimming(_interval: Duration) {}

#[cfg(test)]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(clippy::disallowed_methods, reason = "the test polls the real process")]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Both tests measure the whole process, which they share under `cargo test`.
    static PROCESS: Mutex<()> = Mutex::new(());

    fn resident_mib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1).unwrap();
        kib.parse::<u64>().unwrap() >> 10
    }

    #[test]
    fn the_end_of_an_arena_is_returned_after_a_large_block_was_freed() {
        let _alone = PROCESS.lock();
        limit_arenas();
        let before_mib = resident_mib();

        drop(std::hint::black_box(vec![1u8; 24 << 20]));
        drop(std::hint::black_box(vec![vec![1u8; 64 << 10]; 400]));

        let after_mib = resident_mib();
        assert!(after_mib < before_mib + 8, "{after_mib} MiB are resident, and {before_mib} were before");
    }

    #[test]
    fn free_space_between_allocations_is_returned() {
        let _alone = PROCESS.lock();
        let blocks = std::hint::black_box(vec![vec![1u8; 64 << 10]; 2_001]);
        let peak_mib = resident_mib();
        let kept: Vec<_> = blocks.into_iter().step_by(10).collect();

        start_trimming(Duration::from_millis(100));

        let has_shrunk = (0..200).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            resident_mib() + 64 < peak_mib
        });
        assert!(has_shrunk, "{} of {peak_mib} MiB are still resident", resident_mib());
        assert!(kept.iter().all(|block| *block == vec![1; 64 << 10]));
    }
}
