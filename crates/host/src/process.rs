//! The signals, limits and resource usage of this process, on Linux and macOS.
//!
//! None of this is simulated, so a decision of a node may depend on it only through its host.

#![allow(unsafe_code)]

use std::io;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

/// The limit on open files that is used if the hard limit is infinite. It is Linux's `fs.nr_open`.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Returns whether SIGHUP is ignored, as it is under `nohup`.
#[must_use]
pub fn is_hangup_ignored() -> bool {
    // SAFETY: `sigaction` is a plain C struct for which all zeros is a valid value.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: without a new action, the call only writes the current one to `action`, which outlives it.
    let result = unsafe { libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action) };
    result == 0 && action.sa_sigaction == libc::SIG_IGN
}

/// Raises the soft limit on open files as far as the system allows, and returns the new limit.
///
/// # Errors
/// Fails if the system refuses to set any limit.
pub fn raise_open_files_limit() -> io::Result<u64> {
    let limit = getrlimit(Resource::Nofile);
    let highest = limit.maximum.unwrap_or(OPEN_FILES_MAX).min(kernel_open_files_max().unwrap_or(u64::MAX));
    let raised = highest.max(limit.current.unwrap_or(0));
    setrlimit(Resource::Nofile, Rlimit { current: Some(raised), ..limit })?;
    Ok(raised)
}

/// Returns the soft limit on open files, or `None` if it is infinite.
#[must_use]
pub fn open_files_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Returns the number of open files and sockets.
#[must_use]
pub fn open_file_count() -> Option<u64> {
    let is_linux = cfg!(all(target_os = "linux", not(feature = "portable")));
    let entries = std::fs::read_dir(if is_linux { "/proc/self/fd" } else { "/dev/fd" }).ok()?;
    Some(entries.count() as u64)
}

/// Returns the user and system CPU time of all threads.
#[must_use]
pub fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Returns the bytes that the process has read from and written to storage devices. Only Linux reports them.
#[must_use]
pub fn disk_bytes() -> Option<[u64; 2]> {
    let text = std::fs::read_to_string("/proc/self/io").ok()?;
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok();
    Some([field("read_bytes:")?, field("write_bytes:")?])
}

/// Returns the release of the operating system's kernel.
#[must_use]
pub fn kernel_release() -> String {
    rustix::system::uname().release().to_string_lossy().into_owned()
}

/// Returns the resident memory.
#[cfg(not(target_os = "macos"))]
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib: u64 = status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

/// Returns the resident memory.
#[cfg(target_os = "macos")]
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    const INFO_BYTES: libc::c_int = size_of::<libc::proc_taskinfo>() as libc::c_int;
    let pid = std::process::id().cast_signed();
    // SAFETY: `proc_taskinfo` is a plain C struct for which all zeros is a valid value.
    let mut info: libc::proc_taskinfo = unsafe { std::mem::zeroed() };
    let buffer = (&raw mut info).cast();
    // SAFETY: the call writes at most `INFO_BYTES` to `info`, which outlives it.
    let written = unsafe { libc::proc_pidinfo(pid, libc::PROC_PIDTASKINFO, 0, buffer, INFO_BYTES) };
    (written == INFO_BYTES).then_some(info.pti_resident_size)
}

/// macOS has an infinite hard limit, but lets no process open more files than this.
#[cfg(target_os = "macos")]
fn kernel_open_files_max() -> Option<u64> {
    let name = c"kern.maxfilesperproc".as_ptr();
    let mut count: libc::c_int = 0;
    let mut len_bytes = size_of_val(&count);
    let buffer = (&raw mut count).cast();
    // SAFETY: the call writes at most `len_bytes` to `count`, and both outlive it.
    let result = unsafe { libc::sysctlbyname(name, buffer, &raw mut len_bytes, std::ptr::null_mut(), 0) };
    u64::try_from(count).ok().filter(|_| result == 0)
}

#[cfg(not(target_os = "macos"))]
fn kernel_open_files_max() -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_hangup_is_detected() {
        for (handler, expected) in [(libc::SIG_IGN, true), (libc::SIG_DFL, false)] {
            // SAFETY: neither disposition runs any code of this process.
            unsafe { libc::signal(libc::SIGHUP, handler) };
            assert_eq!(is_hangup_ignored(), expected);
        }
    }

    #[test]
    fn more_files_than_a_shell_allows_can_be_opened_and_are_counted() {
        setrlimit(Resource::Nofile, Rlimit { current: Some(256), ..getrlimit(Resource::Nofile) }).unwrap();
        assert_eq!(raise_open_files_limit().ok(), open_files_limit());

        let _files: Vec<_> = (0..300).map(|_| std::fs::File::open("/dev/null").unwrap()).collect();
        assert!(open_file_count().unwrap() > 300);
    }

    #[test]
    fn touching_memory_takes_cpu_time_and_makes_it_resident() {
        let before = cpu_time();
        let memory = std::hint::black_box(vec![1u8; 64 << 20]);
        assert!(cpu_time() > before);
        assert!((memory.len() as u64..16 << 30).contains(&resident_bytes().unwrap()));
    }
}
