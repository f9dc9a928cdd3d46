//! MurmurHash3 in its 128-bit variant for 64-bit machines, with which a foreign-key join identifies a value.

/// The seed that Kafka Streams uses.
const SEED: u64 = 104_729;
const FACTORS: [u64; 2] = [0x87c3_7b91_1142_53d5, 0x4cf5_ad43_2745_937f];

/// Returns both halves of the hash, each in big-endian order.
pub(crate) fn hash(bytes: &[u8]) -> [u8; 16] {
    let mut first = SEED;
    let mut second = SEED;
    let (blocks, tail) = bytes.as_chunks::<16>();
    for block in blocks {
        let [low, high] = scramble(*block);
        first = (first ^ low).rotate_left(27).wrapping_add(second).wrapping_mul(5).wrapping_add(0x52dc_e729);
        second =
            (second ^ high).rotate_left(31).wrapping_add(first).wrapping_mul(5).wrapping_add(0x3849_5ab5);
    }
    let mut padded = [0; 16];
    padded[..tail.len()].copy_from_slice(tail);
    let [low, high] = scramble(padded);
    let size = bytes.len() as u64;
    let [first, second] =
        add_to_each_other(add_to_each_other([first ^ low ^ size, second ^ high ^ size]).map(avalanche));
    (u128::from(first) << 64 | u128::from(second)).to_be_bytes()
}

fn scramble(block: [u8; 16]) -> [u64; 2] {
    let block = u128::from_le_bytes(block);
    [
        (block as u64).wrapping_mul(FACTORS[0]).rotate_left(31).wrapping_mul(FACTORS[1]),
        ((block >> 64) as u64).wrapping_mul(FACTORS[1]).rotate_left(33).wrapping_mul(FACTORS[0]),
    ]
}

fn add_to_each_other([first, second]: [u64; 2]) -> [u64; 2] {
    let first = first.wrapping_add(second);
    [first, second.wrapping_add(first)]
}

fn avalanche(half: u64) -> u64 {
    let half = (half ^ half >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    let half = (half ^ half >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    half ^ half >> 33
}
