//! Checks the public API, the cargo features and the metrics of the three libraries.

use std::collections::BTreeSet;
use std::path::Path;

use klamm_client::{Consumer, NewTopic, Producer, ShareConsumer};
use klamm_compatibility::Snapshot;
use klamm_testing::Cluster;
use public_api::PublicItem;
use serde_json::Value;

use crate::rustdoc::{Library, items, text};

/// The documentation of these features excludes their items from semantic versioning.
const UNSTABLE_FEATURES: [&str; 2] = ["streams", "wire"];
/// These features add no items, so rustdoc need not run for them.
const FEATURES_WITHOUT_ITEMS: [&str; 4] = ["default", "http", "lz4", "zstd"];
const EXPOSED_CRATES: [&str; 5] = ["bytes", "futures-util", "serde", "serde_json", "tokio"];
/// A program on stable Rust cannot depend on these implementations.
const IRRELEVANT_IMPLS: [&str; 4] = [" !", "::Freeze for", "::UnsafeUnpin for", "::StructuralPartialEq for"];

/// Removes the modules from paths into other crates. rustdoc prints the private module that defines an item, which
/// may change.
fn shorten_paths(line: &str, own_crate: &str) -> String {
    let shorten = |word: &str| match (word.split_once("::"), word.rfind("::")) {
        (Some((root, _)), Some(last)) if root != own_crate && root.starts_with(char::is_lowercase) => {
            let first_type = word.find(char::is_uppercase).unwrap_or(last + 2);
            format!("{root}::{}", &word[first_type..])
        }
        _ => word.to_owned(),
    };
    line.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').map(shorten).collect()
}

/// Returns the members that a program may list in full, so that adding one would break it: the variants of an
/// exhaustive enum, the fields of a struct or variant that it can construct, and the required items of a trait.
fn closed_members(index: &Value, item: &Value) -> Option<String> {
    if items(&item["attrs"]).any(|attribute| attribute == "non_exhaustive") {
        return None;
    }

    let (kind, details) = item["inner"].as_object()?.iter().next()?;
    let named_fields = details["kind"].get("plain").or(details["kind"].get("struct"));
    let ids = match kind.as_str() {
        "enum" => &details["variants"],
        "trait" => &details["items"],
        "struct" | "variant" if details["kind"].is_string() => &Value::Null,
        "struct" | "variant" => {
            &named_fields.filter(|fields| fields["has_stripped_fields"] == false)?["fields"]
        }
        _ => return None,
    };

    let has_default = |member: &Value| {
        member["inner"]["function"]["has_body"] == true || member["inner"]["assoc_const"]["value"].is_string()
    };
    let members = items(ids).map(|id| &index[id.to_string()]).filter(|member| !has_default(member));
    let names: BTreeSet<&str> = members.map(|member| text(&member["name"])).collect();
    let object_safety = if details["is_dyn_compatible"] == true { " (dyn compatible)" } else { "" };
    Some(format!(" {{{}}}{object_safety}", Vec::from_iter(names).join(", ")))
}

fn public_items(json_path: &Path) -> BTreeSet<String> {
    let json: Value = serde_json::from_slice(&std::fs::read(json_path).unwrap()).unwrap();
    let index = &json["index"];
    let own_crate = text(&index[json["root"].to_string()]["name"]);
    let api = public_api::Builder::from_rustdoc_json(json_path).omit_blanket_impls(true).build().unwrap();

    let describe = |item: &PublicItem| {
        let members = closed_members(index, &index[item.id().0.to_string()]).unwrap_or_default();
        // public-api omits the colon before the bound of an associated type.
        let line = item.to_string().replace("<Itemcore::", "<Item: core::");
        shorten_paths(&line, own_crate).replace(&format!("{own_crate}::"), "") + &members
    };
    let is_irrelevant =
        |line: &str| line.starts_with("impl") && IRRELEVANT_IMPLS.iter().any(|part| line.contains(part));
    // A trait determines the methods of its implementations.
    let is_trait_method = |item: &PublicItem| {
        index[item.id().0.to_string()]["inner"]["function"].is_object()
            && item
                .parent_id()
                .is_some_and(|parent| index[parent.0.to_string()]["inner"]["impl"]["trait"].is_object())
    };
    api.items()
        .filter(|item| !is_trait_method(item))
        .map(describe)
        .filter(|line| !is_irrelevant(line))
        .collect()
}

fn check_library(name: &str) {
    let Some(library) = Library::find(name) else { return println!("\nskipped: needs cargo xtask test") };
    let folder = tempfile::tempdir().unwrap();
    let always = public_items(&library.document(&BTreeSet::new(), folder.path()));

    let mut current = always.clone();
    for feature in library.features() {
        let enabled = library.enabled_by(feature);
        current.insert(format!("feature {feature}"));
        let others = enabled.iter().filter(|other| **other != feature);
        current.extend(others.map(|other| format!("feature {feature} enables {other}")));

        if !UNSTABLE_FEATURES.contains(&feature) && !FEATURES_WITHOUT_ITEMS.contains(&feature) {
            let with_feature = public_items(&library.document(&enabled, folder.path()));
            current.extend(with_feature.difference(&always).map(|item| format!("with {feature}: {item}")));
        }
    }

    // A program has to use the same major version of each crate whose types it exchanges with the library.
    let exposed = library.dependency_versions().filter(|(dependency, _)| EXPOSED_CRATES.contains(dependency));
    current.extend(exposed.map(|(dependency, version)| format!("uses {dependency} {version}")));
    Snapshot::load(&format!("libraries/{name}")).assert_equals(&current);
}

#[test]
#[ignore = "slow"]
fn compatibility_of_klamm_client() {
    check_library("klamm-client");
}

#[test]
#[ignore = "slow"]
fn compatibility_of_klamm_streams() {
    check_library("klamm-streams");
}

#[test]
#[ignore = "slow"]
fn compatibility_of_klamm_testing() {
    check_library("klamm-testing");
}

#[test]
fn compatibility_of_client_metrics() {
    Cluster::builder().simulate(1, async |cluster| {
        cluster.admin().create_topics([NewTopic::new("t")]).await.unwrap().all().unwrap();
        let producer = Producer::connect(&cluster).await.unwrap();
        let consumer = Consumer::builder(&cluster).group("g").subscribe(["t"]).connect().await.unwrap();
        let share = ShareConsumer::builder(&cluster).group("s").subscribe(["t"]).connect().await.unwrap();

        let mut current = BTreeSet::new();
        for (client, metrics) in [
            ("producer", producer.metrics()),
            ("consumer", consumer.metrics()),
            ("share-consumer", share.metrics()),
        ] {
            current.extend(metrics.keys().map(|name| format!("{client} {name}")));
        }
        Snapshot::load("metrics/client").assert_equals(&current);
    });
}
