//! Process metrics for `/metrics`, read from Linux's `/proc`. Other systems report none.

use std::fs;

use crate::observability::exposition::Exposition;

/// `USER_HZ`, the same on every architecture that Klamm builds for.
const TICKS_PER_SECOND: f64 = 100.0;

/// Renders the process metrics. This may block.
pub(crate) fn metrics() -> String {
    let mut out = Exposition::default();
    // Parses the word at `index` after the last `marker` in a file.
    let number = |file: &str, marker: &str, index| -> Option<f64> {
        fs::read_to_string(format!("/proc/self/{file}"))
            .ok()?
            .rsplit_once(marker)?
            .1
            .split_whitespace()
            .nth(index)?
            .parse()
            .ok()
    };
    if let Some((user, system)) = number("stat", ")", 11).zip(number("stat", ")", 12)) {
        out.family("process_cpu_seconds", "counter", "User and system CPU time of this process");
        out.sample("_total", &[], (user + system) / TICKS_PER_SECOND);
    }
    for (name, help, value) in [
        (
            "process_resident_memory_bytes",
            "Resident memory of this process",
            number("status", "VmRSS:", 0).map(|kib| kib * 1024.0),
        ),
        (
            "process_open_fds",
            "Open files and sockets",
            fs::read_dir("/proc/self/fd").ok().map(|entries| entries.count() as f64),
        ),
        (
            "process_max_fds",
            "Maximum number of open files and sockets",
            number("limits", "Max open files", 0),
        ),
    ] {
        let Some(value) = value else { continue };
        out.family(name, "gauge", help);
        out.sample("", &[], value);
    }
    out.text
}
