//! Suggests the known key that a mistyped name was probably meant to be.

/// Returns the key in `known` that is closest to `name`, if it is close enough for `name` to be a typo. An
/// edit is an inserted, deleted or replaced character, or a swap of two adjacent characters.
pub fn nearest_key<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // Longer keys can contain more typos, but a name that differs in more than a quarter of its characters is
    // a different key.
    let distance_max = (name.len() / 4).clamp(1, 6);
    known
        .map(|key| (distance(name.as_bytes(), key.as_bytes(), distance_max), key))
        .filter(|(distance, _)| *distance <= distance_max)
        .min()
        .map(|(_, key)| key)
}

/// Returns the optimal string alignment distance. Any distance above `distance_max` may be reported as
/// `distance_max + 1`.
fn distance(a: &[u8], b: &[u8], distance_max: usize) -> usize {
    if a.len().abs_diff(b.len()) > distance_max {
        return distance_max + 1;
    }
    let mut before_previous: Vec<usize> = Vec::new();
    let mut previous: Vec<usize> = (0..=b.len()).collect();
    for i in 1..=a.len() {
        let mut row = vec![i; b.len() + 1];
        for j in 1..=b.len() {
            let replaced = previous[j - 1] + usize::from(a[i - 1] != b[j - 1]);
            row[j] = replaced.min(previous[j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                row[j] = row[j].min(before_previous[j - 2] + 1);
            }
        }
        before_previous = std::mem::replace(&mut previous, row);
    }
    previous[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_the_nearest_key_for_a_typo() {
        let known = ["auto.create.topics.enable", "listeners", "log.dir", "node.id", "num.partitions"];
        let nearest = |name: &str| nearest_key(name, known.into_iter());
        assert_eq!(nearest("log.dir "), Some("log.dir"));
        assert_eq!(nearest("lisetners"), Some("listeners"));
        assert_eq!(nearest("num.partition"), Some("num.partitions"));
        assert_eq!(nearest("auto.create.topic.enabled"), Some("auto.create.topics.enable"));
        assert_eq!(nearest("zookeeper.connect"), None);
        assert_eq!(nearest(""), None);
    }
}
