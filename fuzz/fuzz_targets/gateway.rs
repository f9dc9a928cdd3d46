//! Runs the target `gateway` of `dev/fuzz-targets` under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| klamm_fuzz_targets::gateway::run(data));
