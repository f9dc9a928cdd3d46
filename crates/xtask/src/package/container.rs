//! Builds the container image as a single-layer archive in the Open Container Initiative's layout (image-spec
//! 1.1).
//!
//! For engines that read Docker's older archive format, the archive also has a `manifest.json` that refers to
//! the same blobs.
//!
//! The defaults are in a file rather than in the image's environment, so that any `KAFKA_*` variable that a
//! user sets overrides them.

use super::Release;
use super::date::Date;
use super::tree::{Tree, gzip};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

const CONFIGURATION: &str = "etc/klamm/server.properties";
const DATA: &str = "var/lib/klamm";
/// The same user id as in Kafka's images, so that Klamm can use an existing Kafka volume unchanged.
const USER: u64 = 1000;

/// Builds the image archive.
pub fn write(release: &Release) -> Result<Vec<u8>> {
    let layer = layer(release)?.tar("", release.epoch)?;
    let created = Date::from_epoch(release.epoch).rfc3339();
    let config = json!({
        "created": created,
        "architecture": release.arch.debian,
        "os": "linux",
        "config": {
            "User": format!("{USER}:{USER}"),
            "ExposedPorts": { "9092/tcp": {}, "8080/tcp": {} },
            "Env": ["PATH=/usr/bin"],
            "Entrypoint": ["/usr/bin/klamm", "serve", "--config", format!("/{CONFIGURATION}")],
            "Volumes": { format!("/{DATA}"): {} },
            "WorkingDir": format!("/{DATA}"),
            "StopSignal": "SIGTERM",
            "Labels": {
                "org.opencontainers.image.title": "klamm",
                "org.opencontainers.image.version": release.version,
                "org.opencontainers.image.licenses": "Apache-2.0",
            },
        },
        "rootfs": { "type": "layers", "diff_ids": [digest(&layer)] },
        "history": [{ "created": created, "created_by": "cargo xtask package" }],
    });

    let mut archive = Tree::default();
    let layer = add_blob(&mut archive, "application/vnd.oci.image.layer.v1.tar+gzip", gzip(&layer)?);
    let config = add_json(&mut archive, "application/vnd.oci.image.config.v1+json", &config)?;
    let docker = json!([{
        "Config": blob_path(&config),
        "RepoTags": [format!("klamm:{}", release.version)],
        "Layers": [blob_path(&layer)],
    }]);
    let manifest_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest =
        json!({ "schemaVersion": 2, "mediaType": manifest_type, "config": config, "layers": [layer] });
    let mut manifest = add_json(&mut archive, manifest_type, &manifest)?;
    manifest["platform"] = json!({ "architecture": release.arch.debian, "os": "linux" });
    manifest["annotations"] = json!({
        "org.opencontainers.image.ref.name": release.version,
        // Podman and containerd read the full image name from this annotation.
        "io.containerd.image.name": format!("docker.io/library/klamm:{}", release.version),
    });
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [manifest],
    });
    archive.file("oci-layout", 0o644, r#"{"imageLayoutVersion":"1.0.0"}"#);
    archive.file("index.json", 0o644, index.to_string());
    archive.file("manifest.json", 0o644, docker.to_string());
    archive.tar("", release.epoch)
}

/// The container's file system, which has no shell and no libraries.
fn layer(release: &Release) -> Result<Tree> {
    let mut tree = Tree::default();
    tree.file("usr/bin/klamm", 0o755, release.binary.clone());
    tree.file(CONFIGURATION, 0o644, release.read_text("packaging/container/server.properties")?);
    tree.file("etc/passwd", 0o644, format!("root:x:0:0::/:\nklamm:x:{USER}:{USER}::/{DATA}:\n"));
    tree.file("etc/group", 0o644, format!("root:x:0:\nklamm:x:{USER}:\n"));
    tree.file("usr/share/doc/klamm/LICENSE", 0o644, release.read_text("LICENSE")?);
    tree.file("usr/share/doc/klamm/THIRD-PARTY-LICENSES", 0o644, release.licences.clone());
    tree.folder("tmp", 0o1777, 0);
    // A new volume inherits its owner from this directory.
    tree.folder(DATA, 0o755, USER);
    Ok(tree)
}

/// Stores a blob and returns its OCI descriptor.
fn add_blob(archive: &mut Tree, media_type: &str, bytes: Vec<u8>) -> Value {
    let descriptor = json!({ "mediaType": media_type, "digest": digest(&bytes), "size": bytes.len() });
    archive.file(&blob_path(&descriptor), 0o644, bytes);
    descriptor
}

fn add_json(archive: &mut Tree, media_type: &str, value: &Value) -> Result<Value> {
    let bytes = serde_json::to_vec(value).context("cannot write JSON")?;
    Ok(add_blob(archive, media_type, bytes))
}

fn blob_path(descriptor: &Value) -> String {
    format!("blobs/{}", descriptor["digest"].as_str().unwrap_or_default().replace(':', "/"))
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{:x}", Sha256::digest(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_is_stored_under_its_digest() {
        let mut archive = Tree::default();
        let descriptor = add_blob(&mut archive, "text/plain", b"abc".to_vec());
        let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(blob_path(&descriptor), format!("blobs/sha256/{digest}"));
        assert_eq!(descriptor["size"], 3);
    }
}
