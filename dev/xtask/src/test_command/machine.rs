//! What this machine can do: how many compilers and tests fit into its cores and its memory.

use std::path::Path;
use std::process::Command;

/// More than one, because end-to-end tests spend much of their time waiting.
pub const TESTS_PER_CORE: u32 = 2;

const GIB: u64 = 1 << 30;
/// rustc needs 3 GiB for the broker's tests and 2 GiB for its library, possibly at once. Other crates need about 1 GiB.
const COMPILER_BYTES: u64 = GIB;
const BROKER_COMPILERS_EXTRA_BYTES: u64 = 3 * GIB;
/// Enough memory for the largest test of each kind, with the processes that it starts.
const TEST_BYTES: u64 = 800 << 20;
const INTEROP_TEST_BYTES: u64 = 2 * GIB;

#[derive(Clone, Copy)]
pub struct Machine {
    cores: u64,
    /// `u64::MAX` if the system does not say.
    available_bytes: u64,
}

impl Machine {
    pub fn detect() -> Self {
        let read = |path: &Path| std::fs::read_to_string(path).ok();
        let memory = if cfg!(target_os = "macos") { macos_memory() } else { linux_memory(&read) };
        Self {
            cores: std::thread::available_parallelism().map_or(2, |cores| cores.get() as u64),
            available_bytes: memory.unwrap_or(u64::MAX),
        }
    }

    /// Returns how many compilers fit into the memory, unless there is enough for one on each core.
    pub fn build_jobs_max(self) -> Option<u64> {
        let jobs =
            (self.available_bytes.saturating_sub(BROKER_COMPILERS_EXTRA_BYTES) / COMPILER_BYTES).max(1);
        (jobs < self.cores).then_some(jobs)
    }

    /// Returns how many tests can run at once.
    pub fn test_jobs(self, has_interop_tests: bool, tests_per_core: u32) -> u64 {
        let test_bytes = if has_interop_tests { INTEROP_TEST_BYTES } else { TEST_BYTES };
        (self.available_bytes / test_bytes).clamp(1, self.cores * u64::from(tests_per_core))
    }
}

/// Returns the available memory, or the limit of a surrounding control group if that is lower.
fn linux_memory(read: &dyn Fn(&Path) -> Option<String>) -> Option<u64> {
    let summary = read(Path::new("/proc/meminfo"))?;
    let available = summary.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let mut bytes = available.trim_end_matches("kB").trim().parse::<u64>().ok()? * 1_024;

    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let (mount, group, file) = match (line.strip_prefix("0::/"), line.split_once(":memory:/")) {
            (Some(group), _) => ("/sys/fs/cgroup", group, "memory.max"),
            (_, Some((_, group))) => ("/sys/fs/cgroup/memory", group, "memory.limit_in_bytes"),
            _ => continue,
        };
        let limit = |group: &Path| read(&Path::new(mount).join(group).join(file))?.trim().parse().ok();
        bytes = Path::new(group).ancestors().filter_map(limit).fold(bytes, u64::min);
    }
    Some(bytes)
}

fn macos_memory() -> Option<u64> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", "hw.memsize"]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_how_much_runs_at_once() {
        let jobs = |cores, gib: u64| {
            let machine = Machine { cores, available_bytes: gib * GIB };
            (machine.build_jobs_max(), machine.test_jobs(false, 2), machine.test_jobs(true, 2))
        };
        assert_eq!(jobs(2, 24), (None, 4, 4));
        assert_eq!(jobs(32, 16), (Some(13), 20, 8));
        assert_eq!(jobs(32, 4), (Some(1), 5, 2));
        assert_eq!(jobs(2, 0), (Some(1), 1, 1));
    }

    #[test]
    fn the_lowest_limit_of_any_control_group_counts() {
        let memory = |groups: &'static str| {
            linux_memory(&|path| {
                let text = match path.to_str()? {
                    "/proc/meminfo" => "MemTotal:  9 kB\nMemAvailable:       8 kB\n",
                    "/proc/self/cgroup" => groups,
                    "/sys/fs/cgroup/a/b/memory.max" => "max\n",
                    "/sys/fs/cgroup/a/memory.max" => "4096\n",
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "2048\n",
                    _ => return None,
                };
                Some(text.to_owned())
            })
        };
        assert_eq!(memory("0::/\n"), Some(8_192));
        assert_eq!(memory("0::/a/b\n"), Some(4_096));
        assert_eq!(memory("5:cpu:/a\n4:memory:/docker/1\n"), Some(2_048));
    }
}
