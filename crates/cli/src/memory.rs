//! Tunes the C library's allocator. This is the only file in this crate that calls the C library directly.
//!
//! By default, glibc creates up to eight arenas per CPU, and memory freed in one arena cannot be reused by
//! the others. Flush threads come and go, so over time every arena serves large allocations. Two arenas per
//! CPU are enough: after a mixed load on two CPUs, 26 to 46 MiB were resident instead of 88 to 98 MiB, with
//! the same CPU time.

#![allow(unsafe_code)]

/// Limits the number of malloc arenas. Must be called before the first thread is spawned.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(crate) fn limit_arenas() {
    /// The `mallopt` parameter that limits the number of arenas, from `malloc.h`.
    const M_ARENA_MAX: i32 = -8;
    /// The minimum number of arenas. With two arenas in total, the load described above used about 10% more
    /// CPU.
    const ARENAS_MIN: i32 = 4;
    // SAFETY: the signature matches the declaration in `malloc.h`.
    unsafe extern "C" {
        fn mallopt(parameter: i32, value: i32) -> i32;
    }
    // An explicit setting in the environment takes precedence.
    if std::env::var_os("MALLOC_ARENA_MAX").is_some() {
        return;
    }
    let cpus = std::thread::available_parallelism().map_or(2, usize::from);
    let arenas = i32::try_from(2 * cpus).unwrap_or(i32::MAX).max(ARENAS_MIN);
    // SAFETY: this calls a glibc function with the types it expects, and no other thread is running yet. If
    // the call fails, the allocator is left unchanged.
    let _ = unsafe { mallopt(M_ARENA_MAX, arenas) };
}

/// Does nothing, because `M_ARENA_MAX` is specific to glibc.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn limit_arenas() {}
