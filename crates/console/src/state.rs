//! The state file, which preserves commit windows, commit patterns and incidents across a restart. Losing the
//! file is harmless, so a problem with it never prevents startup.
//!
//! The file starts with eight bytes that identify the format, and a CRC-32C. The rest is encoded with
//! postcard: the clusters by name, optionally followed by the history of each of their groups.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use klamm_protocol::records::crc32c;

use crate::lag::cluster::ClusterLag;

/// Increment the last byte whenever the saved data changes, unless the change only appends data at the end.
const FORMAT: &[u8] = b"klammlg1";
const AGE_MS_MAX: i64 = 86_400_000;

pub(crate) fn encode(clusters: &BTreeMap<String, Arc<ClusterLag>>) -> Vec<u8> {
    let histories =
        Vec::from_iter(clusters.values().flat_map(|lag| lag.groups.values()).map(|group| &group.history));
    let body =
        postcard::to_vec(&(clusters, histories)).expect("maps of plain values can always be serialized");
    [FORMAT, &crc32c(&body).to_be_bytes(), &body].concat()
}

pub(crate) fn decode(bytes: &[u8]) -> Option<BTreeMap<String, ClusterLag>> {
    let (crc, body) = bytes.strip_prefix(FORMAT)?.split_first_chunk()?;
    let (mut clusters, rest): (BTreeMap<_, ClusterLag>, _) =
        (*crc == crc32c(body).to_be_bytes()).then(|| postcard::take_from_bytes(body).ok())??;
    let histories: Vec<_> = postcard::from_bytes(rest).unwrap_or_default();
    for (group, history) in clusters.values_mut().flat_map(|lag| lag.groups.values_mut()).zip(histories) {
        group.history = history;
    }
    Some(clusters)
}

pub(crate) fn load(path: &Path, now: i64) -> BTreeMap<String, ClusterLag> {
    let reason = match std::fs::read(path).map(|bytes| decode(&bytes)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return BTreeMap::new(),
        Ok(Some(clusters)) if clusters.values().any(|lag| (now - lag.time).abs() < AGE_MS_MAX) => {
            return clusters;
        }
        Ok(Some(_)) => "it is older than a day".to_owned(),
        Ok(None) => "it is corrupt or was written by another release".to_owned(),
        Err(error) => error.to_string(),
    };
    tracing::warn!("the lag monitor is ignoring its state file {}: {reason}", path.display());
    BTreeMap::new()
}

pub(crate) fn save(path: &Path, clusters: &BTreeMap<String, Arc<ClusterLag>>) {
    let temp_path = path.with_added_extension("new");
    let write = || {
        let mut file = std::fs::File::create(&temp_path)?;
        file.write_all(&encode(clusters))?;
        file.sync_all()?;
        std::fs::rename(&temp_path, path)
    };
    if (path.exists() || clusters.values().any(|lag| !lag.groups.is_empty()))
        && let Err(error) = write()
    {
        let _ = std::fs::remove_file(&temp_path);
        tracing::warn!("the lag monitor cannot write {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by `klamm console` while a group was stuck.
    const STATE_V1: &[u8] = include_bytes!("../testdata/klamm-lag-state-1");

    #[test]
    fn history_survives_encoding_and_decoding() {
        let mut lag = decode(STATE_V1).unwrap().remove("local").unwrap();
        Arc::make_mut(&mut lag.groups.get_mut("hung").unwrap().history).record(60_000, 7, None);
        let decoded = decode(&encode(&[("a".to_owned(), lag.into())].into())).unwrap();
        assert!(decoded["a"].groups["hung"].history.points(0).eq([(60_000, 7, None)]));
    }

    #[test]
    fn a_format_1_file_is_decoded_and_any_corruption_is_detected() {
        let lag = &decode(STATE_V1).unwrap()["local"];
        assert!(
            lag.groups["hung"].describe().starts_with("orders-0: no commit for")
                && lag.incidents["hung"].id.len() == 16
        );
        assert!((0..STATE_V1.len()).all(|index| {
            decode(&STATE_V1[..index])
                .or(decode(&[&STATE_V1[..index], &[!STATE_V1[index]], &STATE_V1[index + 1..]].concat()))
                .is_none()
        }));
    }
}
