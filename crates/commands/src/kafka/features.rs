//! `kafka-features`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use klamm_client::admin::Upgrade;
use klamm_protocol::ordered::CollectOrdered;

use super::Tool;
use super::exception::Exception;
use super::options::{NO_CONTROLLERS, Options, Syntax, parse};
use super::print::{or, out};
use crate::exit::wrong_use;
use crate::session::key_value;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-features",
    syntax: Syntax {
        is_argparse: true,
        refused: &[
            NO_CONTROLLERS,
            ("--node-id", "any one broker is asked"),
            ("feature-dependencies", "the controller checks them, also with --dry-run"),
        ],
        ..Syntax::new("klamm cluster features", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    describe: the levels of all features
    upgrade: raise levels
    --feature NAME=LEVEL...: of these features
    --release-version 4.3: or of all, to those of a release
    --metadata 4.3-IV0: of metadata.version; deprecated
    --dry-run: only check
    downgrade: lower levels
    --feature NAME=LEVEL...: of these features
    --release-version 4.3: or of all, to those of a release
    --metadata 4.3-IV0: of metadata.version; deprecated
    --unsafe: even if metadata is lost
    --dry-run: only check
    disable: lower levels to 0
    --feature NAME...: of these features
    --unsafe: even if metadata is lost
    --dry-run: only check
    version-mapping: the levels of a release
    --release-version 4.3: which one; else the newest";

const METADATA: &str = "metadata.version";

/// Each release of Kafka with its first and last level of `metadata.version`.
const RELEASES: [(&str, i16, i16); 12] = [
    ("3.3", 4, 7),
    ("3.4", 8, 8),
    ("3.5", 9, 11),
    ("3.6", 12, 14),
    ("3.7", 15, 19),
    ("3.8", 20, 20),
    ("3.9", 21, 21),
    ("4.0", 22, 25),
    ("4.1", 26, 27),
    ("4.2", 28, 29),
    ("4.3", 30, 30),
    ("4.4", 31, 33),
];

/// For levels 1, 2 and so on of a feature, the `metadata.version` from which a release has it (KIP-1022).
const SINCE: [(&str, &[i16]); 6] = [
    ("kraft.version", &[21]),
    ("transaction.version", &[24, 24]),
    ("group.version", &[22]),
    ("eligible.leader.replicas.version", &[26]),
    ("share.version", &[28, 31]),
    ("streams.version", &[29]),
];

async fn run(options: &Options) -> Result<()> {
    match options.subcommand {
        "describe" => {
            let all = options.admin().await?.describe_features().await?;
            for (name, it) in all.features {
                let [min, max, level] = [*it.supported.start(), *it.supported.end(), it.level]
                    .map(|level| if name == METADATA { metadata_name(level) } else { level.to_string() });
                out!(
                    "Feature: {name:<40}  SupportedMinVersion: {min:<15}  SupportedMaxVersion: {max:<15}  \
                     FinalizedVersionLevel: {level:<15}  Epoch: {}",
                    or(all.epoch, "-")
                );
            }
        }
        "version-mapping" => {
            let level = metadata_level(options.get("release-version").unwrap_or(super::KAFKA_VERSION))?;
            out!("{METADATA}={level} ({})", metadata_name(level));
            levels_at(level).iter().for_each(|(name, level)| out!("{name}={level}"));
        }
        verb => update(options, verb).await?,
    }
    Ok(())
}

fn metadata_name(level: i16) -> String {
    let release = RELEASES.iter().find(|it| (it.1..=it.2).contains(&level));
    release.map_or_else(|| format!("UNKNOWN {level}"), |it| format!("{}-IV{}", it.0, level - it.1))
}

/// Of `4.0-IV1`; `4.0` and `4.0.2` mean the last of that release.
fn metadata_level(name: &str) -> Result<i16> {
    let found = RELEASES.iter().find_map(|&(release, first, last)| {
        let is_whole = format!("{name}.").starts_with(&format!("{release}."));
        (first..=last).rfind(|level| is_whole || metadata_name(*level) == name)
    });
    found.with_context(|| format!("Unknown metadata.version {name}"))
}

fn levels_at(metadata_level: i16) -> [(String, i16); SINCE.len()] {
    SINCE.map(|(name, since)| (name.to_owned(), since.partition_point(|it| *it <= metadata_level) as i16))
}

fn wanted(options: &Options, verb: &str) -> Result<BTreeMap<String, i16>> {
    options.excludes("release-version", &["feature", "metadata"])?;
    let mut all = BTreeMap::new();
    if let Some(level) =
        options.get("release-version").or(options.get("metadata")).map(metadata_level).transpose()?
    {
        all.insert(METADATA.to_owned(), level);
        if options.has("metadata") {
            out!(" `metadata` flag is deprecated and may be removed in a future release.");
        } else {
            all.extend(levels_at(level).into_iter().filter(|it| verb != "upgrade" || it.1 > 0));
        }
    }
    for feature in options.all("feature") {
        let (name, level) = if verb == "disable" {
            (feature.to_owned(), "0".to_owned())
        } else {
            key_value(feature).map_err(wrong_use)?
        };
        ensure!(!all.contains_key(&name), "Feature {name} was specified more than once.");
        all.insert(name, parse("feature", level.trim())?);
    }
    ensure!(!all.is_empty(), "You must specify at least one feature to {verb}");
    Ok(all)
}

async fn update(options: &Options, verb: &str) -> Result<()> {
    let way = match verb {
        "upgrade" => Upgrade::Up,
        _ if options.has("unsafe") => Upgrade::UnsafeDown,
        _ => Upgrade::SafeDown,
    };
    let (wanted, admin) = (wanted(options, verb)?, options.admin().await?);
    let levels = wanted.iter().map(|(name, level)| (name.clone(), (*level, way))).collect_ordered();
    let (outcome, done, not_done) = if options.has("dry-run") {
        (admin.dry_run().update_features(levels).await, "can be", "Can not")
    } else {
        (admin.update_features(levels).await, "was", "Could not")
    };
    for (name, level) in &wanted {
        let goal = if verb == "disable" { String::new() } else { format!(" to {level}") };
        match &outcome {
            Ok(()) => out!("{name} {done} {verb}d{goal}."),
            Err(error) => out!("{not_done} {verb} {name}{goal}. {}", Exception::of(error).message),
        }
    }
    Ok(outcome?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_and_levels() {
        assert_eq!(
            ["3.3-IV3", "4.0", "4.0.1", "4.0-IV1"].map(|it| metadata_level(it).unwrap()),
            [7, 25, 25, 23]
        );
        assert!(["4", "4.10", "4.0-IV9"].iter().all(|it| metadata_level(it).is_err()));
        assert_eq!(levels_at(25).map(|it| it.1), [1, 2, 1, 0, 0, 0]);
    }
}
