//! The fuzz targets, as plain functions that take one input and panic if it violates an invariant.
//!
//! This crate's tests run each target on its seeds and on a fixed series of mutations, with the stable
//! compiler and the ordinary test build. `fuzz/` wraps the same functions for coverage-guided runs with
//! libFuzzer.

pub mod backup;
pub mod client;
pub mod connect;
pub mod declaration;
pub mod exporter;
pub mod gateway;
pub mod record_batch;
pub mod recovery;
pub mod registry;
pub mod request;
pub mod response;
pub mod schedule;
pub mod schema;
pub mod security;
pub mod streams;
pub mod tiered;
pub mod tokens_and_metrics;

use std::path::{Path, PathBuf};

/// A fuzz target.
pub struct Target {
    /// The name of its module, of its wrapper in `fuzz/fuzz_targets`, and of its folder in `fuzz/corpus`.
    pub name: &'static str,
    /// Runs one input.
    pub run: fn(&[u8]),
    /// Builds seeds in addition to the files `seed-*` in its corpus folder.
    pub generated_seeds: fn() -> Vec<Vec<u8>>,
}

/// Every target.
pub const TARGETS: [Target; 17] = [
    Target { name: "client", run: client::run, generated_seeds: client::seeds },
    Target { name: "connect", run: connect::run, generated_seeds: connect::seeds },
    Target { name: "exporter", run: exporter::run, generated_seeds: exporter::seeds },
    Target { name: "schedule", run: schedule::run, generated_seeds: schedule::seeds },
    Target { name: "declaration", run: declaration::run, generated_seeds: declaration::seeds },
    Target { name: "gateway", run: gateway::run, generated_seeds: gateway::seeds },
    Target { name: "backup", run: backup::run, generated_seeds: backup::seeds },
    Target { name: "record_batch", run: record_batch::run, generated_seeds: Vec::new },
    Target { name: "recovery", run: recovery::run, generated_seeds: recovery::seeds },
    Target { name: "registry", run: registry::run, generated_seeds: Vec::new },
    Target { name: "request", run: request::run, generated_seeds: request::seeds },
    Target { name: "response", run: response::run, generated_seeds: response::seeds },
    Target { name: "schema", run: schema::run, generated_seeds: Vec::new },
    Target { name: "security", run: security::run, generated_seeds: security::seeds },
    Target { name: "streams", run: streams::run, generated_seeds: streams::seeds },
    Target { name: "tiered", run: tiered::run, generated_seeds: tiered::seeds },
    Target { name: "tokens_and_metrics", run: tokens_and_metrics::run, generated_seeds: Vec::new },
];

impl Target {
    /// Returns the directory that holds the target's seed files. libFuzzer also stores the inputs that it
    /// finds there.
    #[must_use]
    pub fn corpus(&self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(self.name)
    }
}
