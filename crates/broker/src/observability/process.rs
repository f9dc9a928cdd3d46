//! Process metrics for `/metrics`.

use klamm_host::process;

use crate::observability::exposition::Exposition;

/// Renders the process metrics. This may block.
pub(crate) fn metrics() -> String {
    let mut out = Exposition::default();
    out.family("process_cpu_seconds", "counter", "User and system CPU time of this process");
    out.sample("_total", &[], process::cpu_time().as_secs_f64());

    for (name, help, value) in [
        ("process_resident_memory_bytes", "Resident memory of this process", process::resident_bytes()),
        ("process_open_fds", "Open files and sockets", process::open_file_count()),
        ("process_max_fds", "Maximum number of open files and sockets", process::open_files_limit()),
    ] {
        let Some(value) = value else { continue };
        out.family(name, "gauge", help);
        out.sample("", &[], value as f64);
    }
    out.finish()
}
