//! Keeps a table without a catalog small: drops the files past `retention.ms`, expires snapshots, and deletes what no
//! snapshot refers to.
//!
//! **Invariants:** only files that the sink has named are deleted. A file is deleted only a day after it was written, by the
//! store's own clock, and no task commits a file that is half that old.

use std::collections::BTreeSet;

use klamm_util::sort::SharedSort as _;
use xxhash_rust::xxh3::xxh3_64;

use super::tables::{Lake, OWN_PREFIX, Table};
use super::versions::{foreign_writer, is_foreign_version, version_of};
use crate::error::TaskResult;
use crate::lake::Change;

pub const UNREFERENCED_MS_MIN: i64 = 24 * 3_600_000;
/// These versions outlast the day, for a reader that has only just read the hint.
const VERSIONS_MIN: usize = 10;

/// Removes old files and snapshots from the table. After a conflict, the next call does.
pub async fn expire(lake: &Lake, table: &Table<'_>, retention_ms: Option<i64>) -> TaskResult<()> {
    let now_ms = lake.store.runtime.wall().0;
    let mut snapshot = None;
    if let Some(retention_ms) = retention_ms {
        let snapshot_id = table.new_snapshot_id();
        let mut kept = Vec::new();
        let mut has_dropped = false;
        for manifest in table.manifests().await? {
            let mut entries = table.read_entries(&manifest).await?;
            let count = entries.len();
            entries.retain(|entry| {
                entry
                    .newest_micros()
                    .is_none_or(|micros| micros / 1_000 >= now_ms.saturating_sub(retention_ms))
            });
            has_dropped |= entries.len() < count;
            match entries.len() {
                0 => {}
                remaining if remaining == count => kept.push(manifest),
                _ => kept.push(table.write_manifest(&entries, snapshot_id).await?),
            }
        }
        if has_dropped {
            snapshot = Some(table.write_snapshot(kept, snapshot_id, &[]).await?);
        }
    }

    if snapshot.is_some() || table.metadata.has_expired_snapshots(now_ms) {
        table.commit(&Change { snapshot, ..Change::default() }).await?;
    }
    Ok(())
}

/// Returns the keys of the files that can be deleted, in the order in which they must be deleted from the end.
pub async fn find_garbage(lake: &Lake, topic: &str, uuid: &str) -> TaskResult<Vec<String>> {
    let store = &lake.store;
    let folder = lake.folder(topic);
    let clock_key = format!("{folder}/metadata/klamm.clock.text");
    store.put(&clock_key, "The age of this file shows the store's time.\n".into()).await?;

    // The table is loaded after the listing, so it knows every listed file that has been committed.
    let mut objects = store.list(&format!("{folder}/")).await?;
    if let Some(foreign) = objects.iter().find(|object| is_foreign_version(&object.key)) {
        return Err(foreign_writer(&store.url(&foreign.key)));
    }
    let Some(now) = objects.iter().find(|object| object.key == clock_key).map(|clock| clock.modified_at)
    else {
        return Ok(Vec::new());
    };
    let is_old = |object: &klamm_objects::ObjectInfo| object.modified_at.0 < now.0 - UNREFERENCED_MS_MIN;

    objects.shared_sort_by_key(|object| version_of(&object.key));
    let versions = &objects[objects.partition_point(|object| version_of(&object.key).is_none())..];
    let mut garbage = Vec::new();
    for object in
        versions[..versions.len().saturating_sub(VERSIONS_MIN)].iter().take_while(|object| is_old(object))
    {
        garbage.push(object.key.clone());
    }

    objects.retain(|object| is_old(object) && is_own(&object.key[folder.len()..]));
    if !objects.is_empty() {
        let referenced = referenced_names(&lake.load_known(topic, uuid).await?).await?;
        for object in objects.into_iter().filter(|object| !referenced.contains(&name_hash(&object.key))) {
            garbage.push(object.key);
        }
    }
    garbage.reverse();
    Ok(garbage)
}

/// A directory can also have the temporary files of a writer that has died.
fn is_own(path: &str) -> bool {
    let name = path.strip_prefix("/data/").or(path.strip_prefix("/metadata/")).unwrap_or_default();
    let random =
        name.strip_prefix(OWN_PREFIX).and_then(|rest| rest.split_once('.')).map_or("", |(random, _)| random);
    let is_temporary =
        [".metadata.json.", "version-hint.text.", "klamm.clock.text."].iter().any(|part| name.contains(part));
    !name.contains('/') && (uuid::Uuid::try_parse(random).is_ok() || is_temporary && !name.starts_with('.'))
}

/// A table can have a million files, so only hashes are kept. A collision only spares a file.
async fn referenced_names(table: &Table<'_>) -> TaskResult<BTreeSet<u64>> {
    let mut names = BTreeSet::new();
    let mut read_manifests = BTreeSet::new();
    for list in table.metadata.manifest_lists() {
        names.insert(name_hash(list));
        for manifest in table.read_list(list).await? {
            if read_manifests.insert(manifest.path().to_owned()) {
                names.insert(name_hash(manifest.path()));
                names
                    .extend(table.read_entries(&manifest).await?.iter().map(|entry| name_hash(entry.path())));
            }
        }
    }
    Ok(names)
}

fn name_hash(path: &str) -> u64 {
    xxh3_64(path.rsplit('/').next().unwrap_or(path).as_bytes())
}
