//! Runs each fuzz target on its seeds and on a fixed series of mutations.
//!
//! With `--seeds N`, each target runs N series, one for each seed of the mutator.

mod mutator;

use std::path::Path;

use klamm_fuzz_targets::{TARGETS, Target};

use crate::mutator::Mutator;

/// The peak memory that Rust code may allocate for an input of a few kilobytes.
const MEMORY_BYTES_MAX: u64 = 1 << 30;

macro_rules! fuzz_tests {
    ($($(#[$attribute:meta])* $name:ident: $cases:literal,)*) => {
        const TESTED: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            $(#[$attribute])*
            fn $name() {
                fuzz(TARGETS.iter().find(|target| target.name == stringify!($name)).unwrap(), $cases);
            }
        )*
    };
}

// The number of mutations in each series.
fuzz_tests! {
    #[ignore = "slow"]
    client: 5_000,
    #[ignore = "slow"]
    connect: 20_000,
    exporter: 1_000,
    schedule: 1_000,
    declaration: 1_000,
    gateway: 3_000,
    backup: 1_000,
    #[ignore = "slow"]
    record_batch: 20_000,
    #[ignore = "slow"]
    recovery: 1_000,
    #[ignore = "slow"]
    registry: 1_000,
    #[ignore = "slow"]
    request: 200_000,
    #[ignore = "slow"]
    response: 200_000,
    #[ignore = "slow"]
    schema: 3_000,
    #[ignore = "slow"]
    security: 10_000,
    streams: 20_000,
    #[ignore = "slow"]
    tiered: 50_000,
    tokens_and_metrics: 10_000,
}

#[test]
fn every_target_has_a_test_and_a_libfuzzer_wrapper() {
    assert_eq!(TARGETS.map(|target| target.name), TESTED);
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz");
    let manifest = std::fs::read_to_string(fuzz.join("Cargo.toml")).unwrap();
    for name in TESTED {
        let path = format!("fuzz_targets/{name}.rs");
        assert!(manifest.contains(&path), "fuzz/Cargo.toml does not list {path}");
        let wrapper = std::fs::read_to_string(fuzz.join(path)).unwrap();
        assert!(wrapper.contains(&format!("klamm_fuzz_targets::{name}::run(data)")), "{wrapper}");
    }
}

fn fuzz(target: &Target, mutations_per_series: u64) {
    let inputs = seeds_of(target);
    assert!(!inputs.is_empty(), "{} has no seed", target.name);
    inputs.iter().for_each(|input| check(target, input));

    for seed in klamm_long_runs::seeds(1..2) {
        let mut mutator = Mutator::new(seed);
        for _ in 0..mutations_per_series {
            check(target, &mutator.next_input(&inputs));
        }
    }
}

/// Runs one input, and saves it to a file if it fails.
fn check(target: &Target, input: &[u8]) {
    let result = std::panic::catch_unwind(|| {
        let peak_bytes = allocation_counter::measure(|| (target.run)(input)).bytes_max;
        assert!(peak_bytes <= MEMORY_BYTES_MAX, "the input made the target allocate {peak_bytes} bytes");
    });
    if result.is_err() {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-failure-{}", target.name));
        std::fs::write(&path, input).unwrap();
        panic!(
            "{} failed on the input in {}; to keep it as a test, copy it to fuzz/corpus/{0}/seed-NAME",
            target.name,
            path.display()
        );
    }
}

/// Returns the target's seeds. It skips the inputs that libFuzzer has added to the corpus, which differ
/// between machines.
fn seeds_of(target: &Target) -> Vec<Vec<u8>> {
    let entries = std::fs::read_dir(target.corpus()).into_iter().flatten().map(|entry| entry.unwrap());
    let mut files: Vec<_> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("seed-"))
        .map(|entry| entry.path())
        .collect();
    files.sort();
    files.iter().map(|path| std::fs::read(path).unwrap()).chain((target.generated_seeds)()).collect()
}
