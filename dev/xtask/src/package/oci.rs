//! Writes a container image as an archive in the Open Container Initiative's layout (image-spec 1.1).
//!
//! For engines that read Docker's older archive format, the archive also has a `manifest.json` that refers to
//! the same blobs. These have Docker's media types, as in the output of `docker save`: an OCI configuration has no
//! health check, so Podman would drop it.

use super::Release;
use super::date;
use super::tree::{Tree, gzip};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// A compressed layer of a file system, which several images can share.
pub struct Layer {
    /// The digest of the uncompressed layer.
    diff_id: String,
    compressed: Vec<u8>,
}

impl Layer {
    pub fn new(tree: &Tree, epoch: u64) -> Result<Self> {
        let tar = tree.tar("", epoch)?;
        Ok(Self { diff_id: digest(&tar), compressed: gzip(&tar)? })
    }
}

/// Builds the archive of the image `name`. `settings` holds the user, the entry point and the like.
pub fn write(release: &Release, name: &str, mut settings: Value, layers: &[Layer]) -> Result<Vec<u8>> {
    let version = release.version;
    let created = date::rfc3339(release.epoch)?;
    settings["Labels"] = json!({
        "org.opencontainers.image.title": name,
        "org.opencontainers.image.version": version,
        "org.opencontainers.image.licenses": "Apache-2.0",
    });
    let diff_ids: Vec<&str> = layers.iter().map(|layer| layer.diff_id.as_str()).collect();
    let config = json!({
        "created": created,
        "architecture": release.arch.debian,
        "os": "linux",
        "config": settings,
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
        "history": vec![json!({ "created": created, "created_by": "cargo xtask package" }); layers.len()],
    });

    let mut archive = Tree::default();
    let layer_type = "application/vnd.docker.image.rootfs.diff.tar.gzip";
    let layers: Vec<Value> =
        layers.iter().map(|layer| add_blob(&mut archive, layer_type, layer.compressed.clone())).collect();
    let config = add_json(&mut archive, "application/vnd.docker.container.image.v1+json", &config)?;
    let docker = json!([{
        "Config": blob_path(&config),
        "RepoTags": [format!("{name}:{version}")],
        "Layers": layers.iter().map(blob_path).collect::<Vec<_>>(),
    }]);

    let manifest_type = "application/vnd.docker.distribution.manifest.v2+json";
    let manifest =
        json!({ "schemaVersion": 2, "mediaType": manifest_type, "config": config, "layers": layers });
    let mut manifest = add_json(&mut archive, manifest_type, &manifest)?;
    manifest["platform"] = json!({ "architecture": release.arch.debian, "os": "linux" });
    manifest["annotations"] = json!({
        "org.opencontainers.image.ref.name": version,
        // Podman and containerd read the full image name from this annotation.
        "io.containerd.image.name": format!("docker.io/library/{name}:{version}"),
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
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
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
