//! The formats that `klamm-streams` reads from topics, from other group members and from its local state.

/// Decodes `data` in every format, and checks that what was decoded survives a round trip.
pub fn run(data: &[u8]) {
    _ = klamm_streams::fuzzing::decode_all_formats(data);
}

/// Returns one valid input of each format.
///
/// # Panics
///
/// Panics if one of them is not valid.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let number = |number: i64| number.to_be_bytes().to_vec();
    let count = |count: i32| count.to_be_bytes().to_vec();
    let text = |text: &str| [count(text.len() as i32), text.into()].concat();

    let task = [count(1), count(2)].concat();
    let commit_metadata = b"AgAAAAAABvNMAAAAAQAAAARob3BzAAAAAAAG5aA=".to_vec();
    let tasks = [count(1), task].concat();
    let sums = [tasks.clone(), number(9)].concat();
    let subscription = [
        [vec![3], text("process"), number(7), number(6), tasks.clone(), sums.clone()].concat(),
        [tasks.clone(), count(0), text("host:80"), count(1), text("zone"), text("a")].concat(),
        [sums, count(0), number(5), count(1), count(1), number(1_000), tasks].concat(),
    ];
    let store = [text("counts"), text("id"), number(5), vec![1], number(0), count(0), number(0), number(0)];
    let checkpoint = [vec![1], number(1_000), count(1), store.concat()];
    let context = [number(1_500), number(3), text("in"), count(0), count(1), text("name"), count(-1)];
    let buffered = [context.concat(), text("prior"), count(-2), text("new"), number(10_000)];
    let regrouped = b"\x06newold\x02".to_vec();
    let hash = vec![7; 16];

    let seeds = vec![
        commit_metadata,
        subscription.concat(),
        checkpoint.concat(),
        buffered.concat(),
        regrouped,
        [vec![1, 2], hash.clone(), b"primary".to_vec(), count(3)].concat(),
        [vec![0], hash, b"value".to_vec()].concat(),
        [vec![1], count(2), text("\x01left"), text("\x01")].concat(),
        [vec![0], number(1_000), b"key".to_vec(), count(1)].concat(),
    ];
    assert!(seeds.iter().all(|seed| klamm_streams::fuzzing::decode_all_formats(seed) > 0));
    seeds
}
