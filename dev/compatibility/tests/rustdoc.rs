//! Runs rustdoc on a library, against the dependencies that the test build has already compiled.
//!
//! `cargo doc` would check all those dependencies again, which takes minutes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

pub struct Library {
    /// The library's entry in `cargo metadata`.
    package: Value,
    /// The options that let rustdoc find the dependencies.
    dependency_options: Vec<String>,
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

fn output_of(command: &mut Command) -> Vec<u8> {
    let output =
        command.envs(std::env::var_os("KLAMM_FULL_PATH").map(|path| ("PATH", path))).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

impl Library {
    /// Returns `None` unless the test runs under `cargo xtask test`, which keeps cargo's list of what it built.
    pub fn find(name: &str) -> Option<Self> {
        let messages = std::fs::read_to_string(std::env::var_os("KLAMM_BUILD_MESSAGES")?).unwrap();
        let artifacts: Vec<Value> =
            messages.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();

        let arguments = ["metadata", "--format-version=1", "--locked", "--filter-platform=host-tuple"];
        let metadata: Value =
            serde_json::from_slice(&output_of(Command::new(env!("CARGO")).args(arguments))).unwrap();
        let package = items(&metadata["packages"]).find(|package| package["name"] == name).unwrap().clone();
        let node = items(&metadata["resolve"]["nodes"]).find(|node| node["id"] == package["id"]).unwrap();

        let mut dependency_options = Vec::new();
        for dependency in items(&node["deps"]) {
            let built = artifacts.iter().filter(|artifact| artifact["package_id"] == dependency["pkg"]);
            let mut files = built.flat_map(|artifact| items(&artifact["filenames"])).map(text);
            let Some(file) = files.find(|file| file.ends_with(".rmeta")) else { continue };
            dependency_options.push(format!("--extern={}={file}", text(&dependency["name"])));
        }
        // Cargo builds each crate in a folder of its own.
        let files = artifacts.iter().flat_map(|artifact| items(&artifact["filenames"])).map(text);
        let folders = BTreeSet::from_iter(files.filter_map(|file| Path::new(file).parent()));
        dependency_options.extend(folders.iter().map(|folder| format!("-Ldependency={}", folder.display())));
        Some(Self { package, dependency_options })
    }

    pub fn features(&self) -> impl Iterator<Item = &str> {
        self.package["features"].as_object().unwrap().keys().map(String::as_str)
    }

    /// Returns each dependency with the part of its version that compatible releases share, such as `1` or `0.3`.
    pub fn dependency_versions(&self) -> impl Iterator<Item = (&str, String)> {
        items(&self.package["dependencies"]).map(|dependency| {
            let version = text(&dependency["req"]).trim_start_matches(['^', '=']);
            let part_count = if version.starts_with("0.") { 2 } else { 1 };
            (text(&dependency["name"]), Vec::from_iter(version.split('.').take(part_count)).join("."))
        })
    }

    /// Returns `feature` and the library's other features that it enables.
    pub fn enabled_by<'a>(&'a self, feature: &'a str) -> BTreeSet<&'a str> {
        let Some(listed) = self.package["features"].get(feature) else { return BTreeSet::new() };
        items(listed).flat_map(|other| self.enabled_by(text(other))).chain([feature]).collect()
    }

    /// Writes rustdoc's JSON into `folder`, and returns the path of the file.
    pub fn document(&self, features: &BTreeSet<&str>, folder: &Path) -> PathBuf {
        let target = items(&self.package["targets"]).find(|target| target["kind"][0] == "lib").unwrap();
        let name = text(&target["name"]);

        let mut rustdoc = Command::new("rustdoc");
        // The JSON output is unstable, but the toolchain is pinned.
        rustdoc.env("RUSTC_BOOTSTRAP", "1").args([
            "-Zunstable-options",
            "--output-format=json",
            "--cap-lints=allow",
        ]);
        rustdoc.args([
            text(&target["src_path"]),
            "--crate-name",
            name,
            "--edition",
            text(&target["edition"]),
        ]);
        rustdoc.env("CARGO_PKG_VERSION", text(&self.package["version"])).args(&self.dependency_options);
        rustdoc.args(features.iter().map(|feature| format!("--cfg=feature=\"{feature}\"")));
        output_of(rustdoc.arg("--out-dir").arg(folder));
        folder.join(name).with_extension("json")
    }
}
