//! Tests that a flipped bit is never served to a reader as data.

use klamm_log_sim::flips::flip;

/// The number of flips in each of the two logs, which are tested in parallel. For more, run
/// `cargo run --release -p klamm-log-sim -- --flips 100000`.
const FLIPS_PER_LOG: u64 = 10_000;

fn check(seed: u64) {
    let flips = flip(seed, FLIPS_PER_LOG).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert_eq!(flips.count, FLIPS_PER_LOG);
    assert!(
        flips.detected > FLIPS_PER_LOG / 2,
        "most bits are in records or batch headers, so most flips are detected: {flips:?}"
    );
    assert!(
        flips.wrong_headers < FLIPS_PER_LOG / 200,
        "undetected flips are rare and only affect fields outside the CRC: {flips:?}"
    );
}

#[test]
#[ignore = "slow"]
fn no_flipped_bit_is_served_as_data() {
    check(1);
}

#[test]
#[ignore = "slow"]
fn no_flipped_bit_of_another_log_is_served_as_data() {
    check(2);
}
