//! Chooses the data directory in the drop-in image. Each of the other images has a different default, and the user's volume is
//! mounted for one of them.
//!
//! **Invariant:** a directory that has data always wins over an empty one.

use std::path::{Path, PathBuf};

use super::context::Context;
use super::mounts::{IMAGE_VOLUME, Mounts};
use super::replaced::Vendor;

const BITNAMI: &str = "/bitnami/kafka/data";
const APACHE: [&str; 2] = ["/tmp/kraft-combined-logs", "/tmp/kafka-logs"];

/// Mount points in order of preference, each with the data directory for a volume there. `{id}` is the node's id.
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
    ("/kafka", "/kafka/kafka-logs"),
];

pub(super) fn apply(context: &mut Context<'_>, mounts: &Mounts) {
    let volume = VOLUMES.into_iter().find(|(point, _)| mounts.has_volume_at(&with_id(context, point)));
    let volume_dir = volume.map(|(_, dir)| with_id(context, dir));

    if log_dirs(context).is_empty() {
        let dir = dir_with_data(context)
            .or(volume_dir.clone())
            .unwrap_or_else(|| fallback(context, mounts).to_owned());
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
}

pub(super) fn log_dirs(context: &Context<'_>) -> Vec<PathBuf> {
    ["log.dirs", "log.dir"].iter().flat_map(|key| context.list(key)).map(PathBuf::from).collect()
}

pub(super) fn is_formatted(context: &Context<'_>, dir: &Path) -> bool {
    context.exists(&dir.join("meta.properties"))
}

fn dir_with_data(context: &Context<'_>) -> Option<String> {
    let known = [own_default(context), IMAGE_VOLUME].into_iter().chain(VOLUMES.map(|(_, dir)| dir));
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
    provided.or(in_tmp.then_some(APACHE[1])).unwrap_or(own_default(context))
}

fn own_default(context: &Context<'_>) -> &'static str {
    let is_bitnami = context.vendor == Some(Vendor::Bitnami) && context.sources.has_bitnami_variables();
    if is_bitnami { BITNAMI } else { IMAGE_VOLUME }
}

fn with_id(context: &Context<'_>, path: &str) -> String {
    path.replace("{id}", context.node_id())
}
