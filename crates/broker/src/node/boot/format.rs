//! Formats a node's directories before its first start, as `kafka-storage.sh format` does.
//!
//! A node formats new directories by itself. This exists for start scripts, which pass the cluster ID, the feature levels and
//! the first SCRAM users to that tool.

use std::path::{Path, PathBuf};

use klamm_cluster::controller::bootstrap_records_with_users;
use klamm_cluster::features::MetadataVersion;
use klamm_cluster::metadata_log::checkpoint::{BOOTSTRAP_CHECKPOINT, Checkpoint};
use klamm_config::BrokerConfig;
use klamm_host::Host;
use klamm_log::directory::meta_properties;
use klamm_protocol::ids::LeaderEpoch;
use klamm_protocol::messages::metadata_records::FeatureLevelRecord;
use klamm_storage::log_dirs::LogDirs;

use super::error::StartError;
use super::registration::random_uuid;
use crate::kraft::error::{MetadataError, io_error};

/// The result of an attempt to format a node's directories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Formatting {
    /// The directories now belong to the cluster.
    Done,
    /// Nothing was written, because this directory already belongs to a cluster.
    AlreadyFormatted(PathBuf),
}

pub(crate) fn format(
    host: &Host,
    config: &BrokerConfig,
    cluster_id: &str,
    features: &[(String, i16)],
) -> Result<Formatting, StartError> {
    let disk = host.disk();
    let metadata_dir = &config.metadata_log_dir;
    let paths = if config.is_broker { &config.log_dirs[..] } else { std::slice::from_ref(metadata_dir) };
    let is_formatted =
        |path: &&PathBuf| meta_properties::read(&*disk, path).is_ok_and(|properties| properties.is_some());
    if let Some(path) = paths.iter().chain([metadata_dir]).find(is_formatted) {
        return Ok(Formatting::AlreadyFormatted(path.clone()));
    }
    let dirs = LogDirs::open(disk.clone(), paths, metadata_dir, config.node_id, Some(cluster_id), || {
        random_uuid(host)
    })?;
    // The users are written first, so that an interrupted attempt can be repeated.
    write_bootstrap_records(host, config, features, &metadata_dir.join(BOOTSTRAP_CHECKPOINT))?;
    dirs.write_properties()?;
    Ok(Formatting::Done)
}

fn write_bootstrap_records(
    host: &Host,
    config: &BrokerConfig,
    features: &[(String, i16)],
    path: &Path,
) -> Result<(), MetadataError> {
    let enabled = features.iter().filter(|(_, level)| *level > 0);
    let levels = enabled
        .map(|(name, level)| FeatureLevelRecord { name: name.clone().into(), feature_level: *level }.into());
    let records =
        bootstrap_records_with_users(Some(levels.collect()), &config.bootstrap_users.for_new_cluster);
    let checkpoint = Checkpoint { records, ..Checkpoint::default() };
    let bytes = checkpoint.encode(LeaderEpoch(0), host.wall(), MetadataVersion::BOOTSTRAP)?.concat();
    Ok(host.disk().write_file_atomically(path, &bytes).map_err(|source| io_error("write", path, source))?)
}
