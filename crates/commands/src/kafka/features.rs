//! `kafka-features`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use klamm_client::admin::Upgrade;
use klamm_util::ordered::CollectOrdered;

use super::Tool;
use super::exception::Exception;
use super::options::{Options, Syntax, parse};
use super::print::{display_or, out};
use crate::support::exit::usage_error;
use crate::support::session::key_value;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-features",
    syntax: Syntax {
        is_argparse: true,
        reaches_controllers: true,
        unsupported: &[
            ("--node-id", "the request goes to an arbitrary broker"),
            ("feature-dependencies", "the controller validates dependencies, including with --dry-run"),
        ],
        ..Syntax::new("klamm cluster features", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    describe: print the levels of all features
    upgrade: upgrade feature levels
    --feature NAME=LEVEL...: a feature and its new level
    --release-version 4.3: upgrade all features to the levels of this release
    --metadata 4.3-IV0: the new metadata.version; deprecated
    --dry-run: validate the change without applying it
    downgrade: downgrade feature levels
    --feature NAME=LEVEL...: a feature and its new level
    --release-version 4.3: downgrade all features to the levels of this release
    --metadata 4.3-IV0: the new metadata.version; deprecated
    --unsafe: downgrade even if metadata would be lost
    --dry-run: validate the change without applying it
    disable: set feature levels to 0
    --feature NAME...: the feature to disable
    --unsafe: disable it even if metadata would be lost
    --dry-run: validate the change without applying it
    version-mapping: print the feature levels of a release
    --release-version 4.3: the release (default: the latest)";

const METADATA: &str = "metadata.version";

/// Each Kafka release, with its first and last `metadata.version` level.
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

/// For each feature, the `metadata.version` at which its levels 1, 2 and so on become part of a release
/// (KIP-1022).
const FEATURE_LEVELS_SINCE: [(&str, &[i16]); 6] = [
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
            let described = options.admin().await?.describe_features().await?;
            for (name, feature) in described.features {
                let format_level =
                    |level: i16| if name == METADATA { metadata_name(level) } else { level.to_string() };
                let min = format_level(*feature.supported.start());
                let max = format_level(*feature.supported.end());
                let level = format_level(feature.level);
                out!(
                    "Feature: {name:<40}  SupportedMinVersion: {min:<15}  SupportedMaxVersion: {max:<15}  \
                     FinalizedVersionLevel: {level:<15}  Epoch: {}",
                    display_or(described.epoch, "-")
                );
            }
        }
        "version-mapping" => {
            let level = metadata_level(options.get("release-version").unwrap_or(super::KAFKA_VERSION))?;
            out!("{METADATA}={level} ({})", metadata_name(level));
            for (name, level) in levels_at(level) {
                out!("{name}={level}");
            }
        }
        verb => update(options, verb).await?,
    }
    Ok(())
}

fn metadata_name(level: i16) -> String {
    let release = RELEASES.iter().find(|(_, first, last)| (*first..=*last).contains(&level));
    release
        .map_or_else(|| format!("UNKNOWN {level}"), |(name, first, _)| format!("{name}-IV{}", level - first))
}

/// Returns the `metadata.version` level for a name such as `4.0-IV1`. `4.0` and `4.0.2` both mean the last
/// level of that release.
fn metadata_level(name: &str) -> Result<i16> {
    let level = RELEASES.iter().find_map(|&(release, first, last)| {
        let is_release = format!("{name}.").starts_with(&format!("{release}."));
        (first..=last).rfind(|level| is_release || metadata_name(*level) == name)
    });
    level.with_context(|| format!("Unknown metadata.version {name}"))
}

/// Returns the feature levels of a release such as `4.0` or `4.0-IV1`, starting with `metadata.version`.
///
/// # Errors
/// Fails if the release is unknown.
pub fn release_levels(release: &str) -> Result<Vec<(String, i16)>> {
    let level = metadata_level(release)?;
    Ok([(METADATA.to_owned(), level)].into_iter().chain(levels_at(level)).collect())
}

fn levels_at(metadata_level: i16) -> [(String, i16); FEATURE_LEVELS_SINCE.len()] {
    FEATURE_LEVELS_SINCE.map(|(name, since)| {
        (name.to_owned(), since.partition_point(|first_level| *first_level <= metadata_level) as i16)
    })
}

fn requested_levels(options: &Options, verb: &str) -> Result<BTreeMap<String, i16>> {
    options.excludes("release-version", &["feature", "metadata"])?;

    let mut levels = BTreeMap::new();
    if let Some(level) =
        options.get("release-version").or(options.get("metadata")).map(metadata_level).transpose()?
    {
        levels.insert(METADATA.to_owned(), level);
        if options.has("metadata") {
            out!(" `metadata` flag is deprecated and may be removed in a future release.");
        } else {
            levels.extend(levels_at(level).into_iter().filter(|(_, level)| verb != "upgrade" || *level > 0));
        }
    }

    for feature in options.all("feature") {
        let (name, level) = if verb == "disable" {
            (feature.to_owned(), "0".to_owned())
        } else {
            key_value(feature).map_err(usage_error)?
        };
        ensure!(!levels.contains_key(&name), "Feature {name} was specified more than once.");
        levels.insert(name, parse("feature", level.trim())?);
    }

    ensure!(!levels.is_empty(), "You must specify at least one feature to {verb}");
    Ok(levels)
}

async fn update(options: &Options, verb: &str) -> Result<()> {
    let upgrade_type = match verb {
        "upgrade" => Upgrade::Up,
        _ if options.has("unsafe") => Upgrade::UnsafeDown,
        _ => Upgrade::SafeDown,
    };
    let requested = requested_levels(options, verb)?;

    let admin = options.admin().await?;
    let levels =
        requested.iter().map(|(name, level)| (name.clone(), (*level, upgrade_type))).collect_ordered();
    let is_dry_run = options.has("dry-run");
    let outcome = if is_dry_run {
        admin.dry_run().update_features(levels).await
    } else {
        admin.update_features(levels).await
    };

    let success_prefix = if is_dry_run { "can be" } else { "was" };
    let failure_prefix = if is_dry_run { "Can not" } else { "Could not" };
    for (name, level) in &requested {
        let target = if verb == "disable" { String::new() } else { format!(" to {level}") };
        match &outcome {
            Ok(()) => out!("{name} {success_prefix} {verb}d{target}."),
            Err(error) => out!(
                "{failure_prefix} {verb} {name}{target}. {}",
                Exception::from_client_error(error).message
            ),
        }
    }
    Ok(outcome?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_names_map_to_feature_levels() {
        assert_eq!(
            ["3.3-IV3", "4.0", "4.0.1", "4.0-IV1"].map(|release| metadata_level(release).unwrap()),
            [7, 25, 25, 23]
        );
        assert!(["4", "4.10", "4.0-IV9"].iter().all(|release| metadata_level(release).is_err()));
        assert_eq!(levels_at(25).map(|(_, level)| level), [1, 2, 1, 0, 0, 0]);
    }
}
