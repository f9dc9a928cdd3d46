//! Runs the target `schedule` of `dev/fuzz-targets` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| klamm_fuzz_targets::schedule::run(data));
