//! `cargo xtask package`: builds the release packages in `target/package`.
//!
//! It produces a `.tar.gz` for any Linux, a `.deb`, two container images, and a wheel, a jar and an npm package for
//! tests, all with the same static binaries. Kerberos needs dynamic linking, and has a `.tar.gz` and images of its own.
//! This module writes each format itself, so neither Debian's tools nor a container engine is needed. The
//! other files that go into the packages are in `packaging/`.
//!
//! Invariant: the same binary and commit give byte-identical packages, regardless of who builds them and
//! when. The images with a shell or with libraries also depend on the versions of those Debian packages.

mod binaries;
mod certificates;
mod container;
mod date;
mod deb;
mod debian;
mod jar;
mod libraries;
mod licences;
mod npm;
mod oci;
mod shell;
mod tree;
mod wheel;

use anyhow::{Context, Result, bail, ensure};
pub use binaries::Linking;
use std::path::{Path, PathBuf};
use std::process::Command;
use tree::Tree;

/// Which packages to write.
#[derive(Clone, Copy)]
pub enum Selection {
    All,
    Images,
}

/// The name and the content of a file.
type Package = (String, Vec<u8>);

/// The inputs that all packages share.
struct Release {
    root: PathBuf,
    version: &'static str,
    arch: Architecture,
    /// The timestamp of every file, in seconds since the Unix epoch.
    epoch: u64,
    binary: Vec<u8>,
    /// The Connect worker, which `klamm` looks for in its own directory.
    connect_binary: Vec<u8>,
    /// The licence notices of everything that is linked into the binaries.
    licences: String,
}

/// The names of the host's CPU architecture.
struct Architecture {
    /// The name that Rust and Linux use.
    rust: &'static str,
    /// The name that Debian and container images use.
    debian: &'static str,
    /// The name that Node.js uses.
    node: &'static str,
}

/// Writes the packages to `folder`, which defaults to `target/package`. Packages `binary` and the `klamm-connect` beside it
/// if it is given, and builds them otherwise.
pub fn run(
    root: &Path,
    linking: Linking,
    selection: Selection,
    binary: Option<&Path>,
    folder: Option<&Path>,
) -> Result<()> {
    let arch = Architecture::host()?;
    let binary = match binary {
        Some(binary) => binary.to_owned(),
        None => binaries::build(root, arch.rust, linking)?,
    };

    let read = |path: &Path| std::fs::read(path).with_context(|| format!("cannot read {}", path.display()));
    let release = Release {
        version: env!("CARGO_PKG_VERSION"),
        epoch: source_date_epoch(root)?,
        binary: read(&binary)?,
        connect_binary: read(&binary.with_file_name("klamm-connect"))?,
        licences: licences::notices_for_binary(root)?,
        root: root.to_owned(),
        arch,
    };

    let folder = folder.map_or_else(|| root.join("target/package"), Path::to_owned);
    std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;

    let mut packages = images(&release, linking, &binary)?;
    if matches!(selection, Selection::All) {
        packages.extend(installers(&release, linking)?);
    }
    for (name, bytes) in packages {
        let path = folder.join(name);
        std::fs::write(&path, &bytes).with_context(|| format!("cannot write {}", path.display()))?;
        println!("{} ({:.1} MiB)", path.display(), bytes.len() as f64 / f64::from(1 << 20));
    }
    Ok(())
}

/// Returns every package except the images.
fn installers(release: &Release, linking: Linking) -> Result<Vec<Package>> {
    let version = release.version;
    let arch = &release.arch;
    if matches!(linking, Linking::Dynamic) {
        return Ok(vec![(format!("klamm-{version}-{}-linux-kerberos.tar.gz", arch.rust), archive(release)?)]);
    }

    let mut packages = vec![
        (format!("klamm-{version}-{}-linux.tar.gz", arch.rust), archive(release)?),
        (format!("klamm_{version}_{}.deb", arch.debian), deb::write(release)?),
        (wheel::name(release), wheel::write(release)?),
        (npm::name(release), npm::write(release)?),
    ];
    match jar::write(release)? {
        Some(bytes) => packages.push((jar::name(release), bytes)),
        None => eprintln!("skipping the jar; it needs Maven, and JDK 25 or later"),
    }
    Ok(packages)
}

fn images(release: &Release, linking: Linking, binary: &Path) -> Result<Vec<Package>> {
    let (suffix, mut layers) = match linking {
        Linking::Static => ("", Vec::new()),
        Linking::Dynamic if libraries::is_installed() => {
            ("-kerberos", vec![container::library_layer(release, binary)?])
        }
        Linking::Dynamic => {
            eprintln!("skipping the images; they need the Debian package libgssapi-krb5-2");
            return Ok(Vec::new());
        }
    };
    let image = |name: &str, mut settings: serde_json::Value, layers: &[oci::Layer]| -> Result<Package> {
        if let (Linking::Dynamic, Some(variables)) = (linking, settings["Env"].as_array_mut()) {
            // Kerberos' replay cache must be writable even if the root file system is not.
            variables.push("KRB5RCACHEDIR=/dev/shm".into());
        }
        let name = format!("{name}{suffix}");
        Ok((format!("{name}-{}-oci.tar", release.version), oci::write(release, &name, settings, layers)?))
    };

    let tools = tool_names(binary)?;
    layers.push(container::base_layer(release, &tools)?);
    let mut images = vec![image("klamm", container::slim_settings(), &layers)?];

    if shell::is_installed() {
        layers.push(container::drop_in_layer(release, &tools)?);
        images.push(image("klamm-kafka", container::drop_in_settings(), &layers)?);
    } else {
        eprintln!(
            "skipping the image klamm-kafka; it needs the Debian packages bash-static and busybox-static"
        );
    }
    Ok(images)
}

/// Returns the names of the Kafka tools that `binary` implements.
fn tool_names(binary: &Path) -> Result<Vec<String>> {
    let folder = tempfile::tempdir().context("cannot create a temporary directory")?;
    let binary = std::path::absolute(binary)?;
    let output = Command::new(&binary).arg("links").arg(folder.path()).output();
    let output = output.with_context(|| format!("cannot run {}", binary.display()))?;
    ensure!(output.status.success(), "klamm links failed: {}", String::from_utf8_lossy(&output.stderr));
    let names =
        std::fs::read_dir(folder.path())?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect()
}

/// Builds the `.tar.gz`, which contains one directory that can be unpacked anywhere and run in place.
fn archive(release: &Release) -> Result<Vec<u8>> {
    let mut tree = Tree::default();
    release.add_binaries(&mut tree, "");
    tree.file("server.properties", 0o644, release.server_properties("klamm-data")?);
    release.add_documents(&mut tree, "")?;
    tree.file("LICENSE", 0o644, release.read_text("LICENSE")?);
    let folder = format!("klamm-{}-{}-linux/", release.version, release.arch.rust);
    tree::gzip(&tree.tar(&folder, release.epoch)?)
}

impl Release {
    fn read_text(&self, path: &str) -> Result<String> {
        std::fs::read_to_string(self.root.join(path)).with_context(|| format!("cannot read {path}"))
    }

    fn server_properties(&self, log_dirs: &str) -> Result<String> {
        Ok(self.read_text("packaging/server.properties")?.replace("@LOG_DIRS@", log_dirs))
    }

    fn add_binaries(&self, tree: &mut Tree, folder: &str) {
        tree.file(&format!("{folder}klamm"), 0o755, self.binary.clone());
        tree.file(&format!("{folder}klamm-connect"), 0o755, self.connect_binary.clone());
    }

    fn add_licences(&self, tree: &mut Tree, folder: &str) -> Result<()> {
        tree.file(&format!("{folder}LICENSE"), 0o644, self.read_text("LICENSE")?);
        tree.file(&format!("{folder}THIRD-PARTY-LICENSES"), 0o644, self.licences.clone());
        Ok(())
    }

    /// Adds the documentation and the licence notices under `folder`.
    fn add_documents(&self, tree: &mut Tree, folder: &str) -> Result<()> {
        // The manual includes the libraries' READMEs, and names the dashboard and the alert rules.
        for name in [
            "CHANGELOG.md",
            "README.md",
            "SECURITY.md",
            "crates/client/README.md",
            "crates/streams/README.md",
            "crates/testing/README.md",
            "packaging/grafana-dashboard.json",
            "packaging/prometheus-alerts.yml",
        ] {
            tree.file(&format!("{folder}{name}"), 0o644, self.read_text(name)?);
        }
        tree.file(&format!("{folder}THIRD-PARTY-LICENSES"), 0o644, self.licences.clone());
        self.add_pages(tree, folder, "changelogs")?;
        self.add_pages(tree, folder, "docs")
    }

    /// Adds the pages and pictures below `pages`, except the contributors' pages and mdBook's output.
    fn add_pages(&self, tree: &mut Tree, folder: &str, pages: &str) -> Result<()> {
        let cannot_list = || format!("cannot list {pages}");
        for entry in std::fs::read_dir(self.root.join(pages)).with_context(cannot_list)? {
            let entry = entry.with_context(cannot_list)?;
            let path = format!("{pages}/{}", entry.file_name().to_string_lossy());

            if entry.path().is_dir() && !["docs/book", "docs/dev"].contains(&path.as_str()) {
                self.add_pages(tree, folder, &path)?;
            } else if [".md", ".png", ".svg"].iter().any(|extension| path.ends_with(extension)) {
                let bytes = std::fs::read(entry.path()).with_context(|| format!("cannot read {path}"))?;
                tree.file(&format!("{folder}{path}"), 0o644, bytes);
            }
        }
        Ok(())
    }
}

impl Architecture {
    fn host() -> Result<Self> {
        ensure!(cfg!(target_os = "linux"), "packages can only be built on Linux");
        match std::env::consts::ARCH {
            rust @ "x86_64" => Ok(Self { rust, debian: "amd64", node: "x64" }),
            rust @ "aarch64" => Ok(Self { rust, debian: "arm64", node: "arm64" }),
            other => {
                bail!("packaging is not supported on {other}; add the architecture's names to package/mod.rs")
            }
        }
    }
}

/// Returns `SOURCE_DATE_EPOCH` as defined by reproducible-builds.org, or the commit date if it is not set.
fn source_date_epoch(root: &Path) -> Result<u64> {
    let text = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(text) => text,
        Err(_) => {
            let mut git = Command::new("git");
            git.args(["log", "-1", "--format=%ct"]).current_dir(root);
            let output = git.output().context("cannot run git log")?;
            ensure!(output.status.success(), "cannot read the commit date; set SOURCE_DATE_EPOCH");
            String::from_utf8_lossy(&output.stdout).into_owned()
        }
    };
    text.trim().parse().with_context(|| format!("{text:?} is not a number of seconds"))
}
