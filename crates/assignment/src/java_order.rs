//! Reproduces the iteration order of a Java hash table whose keys are strings.
//!
//! Some results of Kafka and Kafka Streams depend on that order, and Klamm's results must equal them.

use klamm_util::sort::SharedSort;

/// Sorts `items`, which are in insertion order, into the order in which a `HashMap` or `HashSet` returns them.
pub fn sort_as_hash_table<T>(items: &mut [T], key: impl Fn(&T) -> &str) {
    let bucket_count = (items.len() * 4).div_ceil(3).next_power_of_two().max(16);
    items.shared_sort_by_key(|item| {
        let units = key(item).encode_utf16();
        let hash = units.fold(0_u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()));
        (hash ^ (hash >> 16)) as usize % bucket_count
    });
}
