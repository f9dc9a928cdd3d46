//! Chooses the data directory in the drop-in image. Each of the other images has a different default, and the user's volume is
//! mounted for one of them.
//!
//! **Invariant:** a directory that has data always wins over an empty one.

use std::path::{Path, PathBuf};

use super::context::Context;
use super::mounts::{IMAGE_VOLUME, Mounts};
use super::replaced::Vendor;
use super::variables::DEBEZIUM_IDS;
use crate::quorum::listed_controllers;
use crate::sources::Origin;

const BITNAMI: &str = "/bitnami/kafka/data";
const APACHE: [&str; 2] = ["/tmp/kraft-combined-logs", "/tmp/kafka-logs"];
const IN_TMP_VOLUME: &str = "/tmp/kafka-logs-{id}";
const STOCK_FILE: &str = "/opt/kafka/config/server.properties";
/// Where people keep the data within a volume of their own.
const USUAL_SUBDIRECTORIES: [&str; 6] =
    ["", "/data", "/kafka", "/kafka-logs", "/kraft-combined-logs", "/logs"];

/// Mount points in order of preference, each with the data directory for a volume there. `{id}` is the node's ID.
const VOLUMES: [(&str, &str); 12] = [
    (APACHE[0], APACHE[0]),
    (APACHE[1], APACHE[1]),
    (BITNAMI, BITNAMI),
    ("/bitnami/kafka", BITNAMI),
    ("/bitnami", BITNAMI),
    ("/kafka/data/{id}", "/kafka/data/{id}"),
    ("/kafka/data", "/kafka/data/{id}"),
    (IMAGE_VOLUME, IMAGE_VOLUME),
    ("/var/lib/klamm", "/var/lib/klamm"),
    // The image's anonymous volume hides the directory `data` of this one.
    ("/var/lib/kafka", "/var/lib/kafka/klamm-data"),
    ("/kafka/kafka-logs", "/kafka/kafka-logs"),
    // Several nodes may share this volume.
    ("/kafka", "/kafka/kafka-logs-{id}"),
];

pub(super) fn apply(context: &mut Context<'_>, mounts: &Mounts) {
    let volume = VOLUMES.into_iter().find(|(point, _)| mounts.has_volume_at(&with_id(context, point)));
    let volume_dir = volume.map(|(_, dir)| with_id(context, dir));

    keep_data_despite_file(context);
    if log_dirs(context).is_empty() {
        let dir = dir_with_data(context)
            .or_else(|| data_on_other_volume(context, mounts))
            .or(volume_dir.clone())
            .unwrap_or_else(|| with_id(context, fallback(context, mounts)));
        context.settings.remove("log.dirs");
        context.set_default("log.dirs", dir);
    }

    let dirs = log_dirs(context);
    if let Some(volume_dir) = volume_dir
        && dirs.iter().all(|dir| dir.is_absolute() && mounts.volume_of(dir).is_none())
    {
        context.warn(
            &format!("the data directory {}", dirs[0].display()),
            &format!(
                "is not on the volume, so a new container may start without the data; stop the node, move the \
                 data to {volume_dir}, and set KAFKA_LOG_DIRS={volume_dir}"
            ),
        );
    }
    keep_stored_id(context);
}

pub(super) fn log_dirs(context: &Context<'_>) -> Vec<PathBuf> {
    ["log.dirs", "log.dir"].iter().flat_map(|key| context.list(key)).map(PathBuf::from).collect()
}

pub(super) fn is_formatted(context: &Context<'_>, dir: &Path) -> bool {
    context.exists(&dir.join("meta.properties"))
}

/// Ignores an empty directory in the file if this node's data is in a default one. The stock files were empty in earlier releases,
/// so a start command that copies or edits one has not always had that effect.
fn keep_data_despite_file(context: &mut Context<'_>) {
    let Some(origin @ Origin::File { .. }) =
        context.settings.get("log.dirs").map(|setting| setting.origin.clone())
    else {
        return;
    };
    if context.text("metadata.log.dir").is_some()
        || log_dirs(context).iter().any(|dir| is_formatted(context, dir))
    {
        return;
    }

    if let Some(dir) = [IMAGE_VOLUME, BITNAMI].into_iter().find(|dir| has_own_data(context, dir)) {
        context.settings.remove("log.dirs");
        context.set_default("log.dirs", dir);
        let warning = format!(
            "has no effect, because this node's data is in {dir}; move the data, or set KAFKA_LOG_DIRS"
        );
        context.warn(&format!("{origin}: log.dirs"), &warning);
    }
}

/// Keeps the ID of a single node that an earlier release has started with the default ID, because it ignored this source.
fn keep_stored_id(context: &mut Context<'_>) {
    let Some(origin) = context.settings.get("node.id").map(|setting| setting.origin.clone()) else { return };
    let was_ignored = match &origin {
        Origin::Environment(variable) => DEBEZIUM_IDS.contains(&variable.as_str()),
        Origin::File { name, .. } => name == STOCK_FILE,
        Origin::CommandLine | Origin::Default => false,
    };
    let is_single =
        listed_controllers(context.settings).len() <= 1 && context.list("process.roles").len() != 1;
    let stored = log_dirs(context).iter().find_map(|dir| context.sources.stored_node_id(dir));

    if was_ignored && is_single && stored == Some(1) && context.node_id() != "1" {
        context.settings.remove("node.id");
        context.warn(&format!("{origin}: the node id"), "has no effect, because the data belongs to node 1");
    }
}

/// Finds the data of a node whose start command added `log.dirs` to the stock file only because that was empty. Without such a
/// command, the data may be a backup, so it is only reported.
fn data_on_other_volume(context: &mut Context<'_>, mounts: &Mounts) -> Option<String> {
    let mut dirs = mounts
        .volumes()
        .flat_map(|point| USUAL_SUBDIRECTORIES.map(|dir| format!("{}{dir}", point.display())));
    let dir = dirs.find(|dir| has_own_data(context, dir))?;

    let is_used = context.sources.file.as_ref().is_some_and(|(name, _)| name == STOCK_FILE);
    let outcome = if is_used { "so the node uses it" } else { "but the node starts without it" };
    context.warn(
        &dir,
        &format!("has data with this node's id, {outcome}; choose the directory with KAFKA_LOG_DIRS"),
    );
    is_used.then_some(dir)
}

fn has_own_data(context: &Context<'_>, dir: &str) -> bool {
    context.sources.stored_node_id(Path::new(dir)).is_some_and(|id| id.to_string() == context.node_id())
}

fn dir_with_data(context: &Context<'_>) -> Option<String> {
    let known = [own_default(context), IMAGE_VOLUME]
        .into_iter()
        .chain(VOLUMES.map(|(_, dir)| dir))
        .chain([IN_TMP_VOLUME]);
    let by_host_name = context.sources.variable("HOSTNAME").map(|host| format!("/kafka/kafka-logs-{host}"));
    known
        .map(|dir| with_id(context, dir))
        .chain(by_host_name)
        .find(|dir| is_formatted(context, Path::new(dir)))
}

fn fallback(context: &Context<'_>, mounts: &Mounts) -> &'static str {
    // The image does not contain Apache's directories, so they only exist if the user has provided them.
    let provided = APACHE.into_iter().find(|dir| context.exists(Path::new(dir)));
    let in_tmp = mounts.has_volume_at("/tmp") && context.vendor == Some(Vendor::Apache);
    provided.or(in_tmp.then_some(IN_TMP_VOLUME)).unwrap_or(own_default(context))
}

fn own_default(context: &Context<'_>) -> &'static str {
    let is_bitnami = context.vendor == Some(Vendor::Bitnami) && context.sources.has_bitnami_variables();
    if is_bitnami { BITNAMI } else { IMAGE_VOLUME }
}

fn with_id(context: &Context<'_>, path: &str) -> String {
    path.replace("{id}", context.node_id())
}
