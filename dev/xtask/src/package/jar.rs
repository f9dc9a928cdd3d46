//! Writes the jar for Java's tests, which has the binary and the classes in `packaging/java`.
//!
//! Each platform's jar is complete, and has no dependencies. The jars of several platforms can share a class path.

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use sha2::{Digest as _, Sha256};

use super::Release;
use super::tree::Tree;

/// Maven Central gives nobody a group without a domain, so a build cannot download a stranger's jar by this name.
const GROUP: &str = "klamm";

pub(super) fn name(release: &Release) -> String {
    format!("{}-{}.jar", artifact(release), release.version)
}

/// Returns `None` if Maven is not installed.
pub(super) fn write(release: &Release) -> Result<Option<Vec<u8>>> {
    let Some(mut tree) = compile(&release.root)? else { return Ok(None) };

    let binary = format!("klamm/testing/linux-{}/klamm", release.arch.rust);
    let digest = hex::encode(Sha256::digest(&release.binary));
    tree.file(&binary, 0o755, release.binary.clone());
    tree.file(&format!("{binary}.sha256"), 0o644, digest);

    // `mvn install:install-file` takes the coordinates from this POM.
    let artifact = artifact(release);
    let version = release.version;
    let pom = format!(
        "<project><modelVersion>4.0.0</modelVersion><groupId>{GROUP}</groupId>\
         <artifactId>{artifact}</artifactId><version>{version}</version></project>\n"
    );
    tree.file(&format!("META-INF/maven/{GROUP}/{artifact}/pom.xml"), 0o644, pom);

    let manifest = format!(
        "Manifest-Version: 1.0\nAutomatic-Module-Name: klamm.testing\nImplementation-Version: {version}\n"
    );
    tree.file("META-INF/MANIFEST.MF", 0o644, manifest);
    release.add_licences(&mut tree, "META-INF/licenses/")?;
    tree.zip(release.epoch).map(Some)
}

fn artifact(release: &Release) -> String {
    format!("klamm-testing-linux-{}", release.arch.rust)
}

/// Returns the classes and the resources, or `None` if Maven is not installed.
fn compile(root: &Path) -> Result<Option<Tree>> {
    let output = tempfile::tempdir().context("cannot create a temporary directory")?;
    let mut maven = Command::new("mvn");
    maven.args(["--quiet", "--batch-mode", "compile"]).arg(format!("-Doutput={}", output.path().display()));
    maven.current_dir(root.join("packaging/java")).stdout(Stdio::from(std::io::stderr()));

    let status = match maven.status() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        status => status.context("cannot run mvn")?,
    };
    ensure!(status.success(), "failed to compile packaging/java, which needs JDK 25 or later");

    let mut tree = Tree::default();
    add_files(&mut tree, &output.path().join("classes"), "").context("cannot read the compiled classes")?;
    Ok(Some(tree))
}

fn add_files(tree: &mut Tree, folder: &Path, prefix: &str) -> std::io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() {
            add_files(tree, &entry.path(), &format!("{path}/"))?;
        } else {
            tree.file(&path, 0o644, std::fs::read(entry.path())?);
        }
    }
    Ok(())
}
