//! Reads every object of some backups, and compares it with their manifests. This changes nothing, and needs no cluster.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use klamm_client::TopicPartition;
use klamm_declaration::Declaration;

use crate::error::BackupError;
use crate::job::Job;
use crate::keys::{BackupId, Tag};
use crate::manifest::{Manifest, Object};
use crate::workers::WORKER_COUNT;

/// The result for one backup.
#[derive(Debug, Default)]
pub struct Verification {
    /// The backup.
    pub id: BackupId,
    /// The number of its objects.
    pub object_count: usize,
    /// Their size.
    pub size_bytes: u64,
    /// Everything that would keep a restore from being complete.
    pub faults: Vec<String>,
}

/// The objects that have been read, each with its fault.
type Verdicts = BTreeMap<Tag, Option<String>>;

/// Verifies the backups `ids`. An object that several of them share is read once.
///
/// # Errors
/// Fails if the store cannot be reached.
pub async fn verify(job: &Job, ids: &[BackupId]) -> Result<Vec<Verification>, BackupError> {
    let mut verdicts = Verdicts::new();
    let mut results = Vec::new();
    for id in ids {
        results.push(match job.retrying(async || job.repository.manifest(*id).await).await {
            Ok(manifest) => job.unless_interrupted(verify_one(job, &manifest, &mut verdicts)).await?,
            Err(error) => Verification { id: *id, faults: vec![as_fault(error)?], ..Verification::default() },
        });
    }
    Ok(results)
}

async fn verify_one(
    job: &Job,
    manifest: &Manifest,
    verdicts: &mut Verdicts,
) -> Result<Verification, BackupError> {
    let unread = Vec::from_iter(manifest.objects().filter(|(_, object)| !verdicts.contains_key(&object.tag)));
    job.progress.add_work(unread.len() as i64);

    let read = async |(partition, object): (TopicPartition, &Object)| {
        let began = job.runtime.mono();
        let error = job.retrying(async || job.repository.object(&partition, object).await).await.err();
        job.pay_for(object.size_bytes as usize, began).await;
        (object.tag, error)
    };
    let mut reads = stream::iter(unread).map(read).buffer_unordered(WORKER_COUNT);
    while let Some((tag, error)) = reads.next().await {
        verdicts.insert(tag, error.map(as_fault).transpose()?);
        job.progress.advance(1);
    }

    let mut faults = manifest.gaps();
    faults.extend(manifest.transactions.doubt());
    faults.extend(
        manifest
            .declaration
            .parse::<Declaration>()
            .err()
            .map(|error| format!("its settings cannot be read: {error}")),
    );
    faults.extend(manifest.objects().filter_map(|(_, object)| verdicts[&object.tag].clone()));
    Ok(Verification {
        id: manifest.summary.id,
        object_count: manifest.objects().count(),
        size_bytes: manifest.summary.size_bytes,
        faults,
    })
}

/// A store that does not respond says nothing about the backup.
fn as_fault(error: BackupError) -> Result<String, BackupError> {
    if error.is_transient() { Err(error) } else { Ok(error.to_string()) }
}
