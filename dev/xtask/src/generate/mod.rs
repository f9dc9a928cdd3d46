//! Generates the protocol's message code from the schema files.
//!
//! The schema in `crates/protocol/schema` describes the messages. This module turns it into the checked-in
//! Rust code in `crates/protocol/src/messages` and `src/api_key`. The encoding rules are not here, but in
//! `klamm_protocol::wire`, which the generated code calls.

mod api_key;
mod message;
mod module;
mod names;
mod schema;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

use module::Module;
use schema::{Api, Schema};

/// The directories in `crates/protocol/src` that contain only generated files.
const DIRECTORIES: [&str; 2] = ["api_key", "messages"];

/// A module with more lines than this is split into a directory, so that each file can be read in one
/// sitting.
const FILE_LINES_MAX: usize = 500;

/// Writes the generated files. With `check`, only reports the files that would change.
///
/// # Errors
/// Fails if a schema is invalid or a file cannot be written. With `check`, also fails if any file is out of
/// date.
pub fn run(root: &Path, check: bool) -> Result<()> {
    let protocol = root.join("crates/protocol");
    let generated = generate(&protocol.join("schema"), root)?;
    let directory = protocol.join("src");

    let mut changed = Vec::new();
    for (path, text) in &generated {
        let path = directory.join(path);
        if fs::read_to_string(&path).ok().as_deref() != Some(text) {
            changed.push(path);
        }
    }
    let mut stale = Vec::new();
    for owned in DIRECTORIES {
        find_stale(&directory.join(owned), &directory, &generated, &mut stale)?;
    }

    if check {
        let names: Vec<_> = changed.iter().chain(&stale).map(|path| path.display().to_string()).collect();
        ensure!(
            names.is_empty(),
            "generated files are out of date; run `cargo xtask gen`:\n{}",
            names.join("\n")
        );
        return Ok(());
    }

    for path in stale {
        let removed = if path.is_dir() { fs::remove_dir(&path) } else { fs::remove_file(&path) };
        removed.with_context(|| format!("cannot remove {}", path.display()))?;
    }
    for path in &changed {
        let text = &generated[path.strip_prefix(&directory)?];
        fs::create_dir_all(path.parent().context("the path has no parent directory")?)?;
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Returns the contents of each generated file, keyed by its path relative to `crates/protocol/src`.
fn generate(schema_directory: &Path, root: &Path) -> Result<BTreeMap<PathBuf, String>> {
    let mut apis: Vec<(Api, String)> = Vec::new();
    let mut modules = Vec::new();
    for entry in fs::read_dir(schema_directory).context("cannot list the schema directory")? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "txt") {
            continue;
        }
        let file = path.file_name().context("the path has no file name")?.to_string_lossy().into_owned();
        let text = fs::read_to_string(&path)?;
        match schema::parse(&text).with_context(|| format!("schema/{file}"))? {
            Schema::Apis(parsed) => apis.extend(parsed.into_iter().map(|api| (api, file.clone()))),
            Schema::Module { name, messages } => modules.push((name, messages, file)),
        }
    }
    apis.sort_by_key(|(api, _)| api.key);
    modules.sort_by(|a, b| a.0.cmp(&b.0));
    ensure!(apis.windows(2).all(|pair| pair[0].0.key != pair[1].0.key), "two APIs have the same key");

    let mut files = BTreeMap::new();
    for (api, file) in &apis {
        let module = Module::for_api(api, file).with_context(|| api.name.clone())?;
        add_module(&mut files, &module, root)?;
    }
    for (name, messages, file) in &modules {
        let module = Module::for_records(name, messages, file).with_context(|| name.clone())?;
        add_module(&mut files, &module, root)?;
    }
    let apis: Vec<&Api> = apis.iter().map(|(api, _)| api).collect();
    for (path, text) in [
        ("messages/mod.rs", module::index(&apis, &modules)),
        ("api_key/mod.rs", api_key::keys(&apis)),
        ("api_key/versions.rs", api_key::versions(&apis)),
        ("api_key/listeners.rs", api_key::listeners(&apis)),
    ] {
        files.insert(PathBuf::from(path), rustfmt(&text, root)?);
    }
    Ok(files)
}

fn add_module(files: &mut BTreeMap<PathBuf, String>, module: &Module, root: &Path) -> Result<()> {
    let messages = Path::new("messages");
    let single_file = rustfmt(&module.render_file()?, root)?;
    if single_file.lines().count() <= FILE_LINES_MAX {
        files.insert(messages.join(format!("{}.rs", module.name)), single_file);
        return Ok(());
    }
    for (file, text) in module.render_directory()? {
        let path = messages.join(&module.name).join(file);
        let is_new = files.insert(path.clone(), rustfmt(&text, root)?).is_none();
        ensure!(is_new, "two records map to the same file {}", path.display());
    }
    Ok(())
}

/// Collects the files and directories that the schema does not generate. Each directory is listed after its
/// files, so they can be removed in order.
fn find_stale(
    directory: &Path,
    source: &Path,
    generated: &BTreeMap<PathBuf, String>,
    stale: &mut Vec<PathBuf>,
) -> Result<()> {
    let Ok(entries) = fs::read_dir(directory) else { return Ok(()) };
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() {
            find_stale(&path, source, generated, stale)?;
        } else if !generated.contains_key(path.strip_prefix(source)?) {
            stale.push(path);
        }
    }
    let directory_path = directory.strip_prefix(source)?;
    if !generated.keys().any(|path| path.starts_with(directory_path)) {
        stale.push(directory.to_owned());
    }
    Ok(())
}

fn rustfmt(text: &str, root: &Path) -> Result<String> {
    let mut child = Command::new("rustfmt")
        .args(["--edition", "2024", "--config-path"])
        .arg(root.join("rustfmt.toml"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start rustfmt")?;
    let mut stdin = child.stdin.take().context("cannot open rustfmt's stdin")?;
    let text = text.to_owned();
    let writer = std::thread::spawn(move || stdin.write_all(text.as_bytes()));
    let output = child.wait_with_output()?;
    let written = writer.join();
    if !output.status.success() || !matches!(written, Ok(Ok(()))) {
        bail!("rustfmt rejected the generated code");
    }
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn checked_in_code_matches_the_schema() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        run(&root, true).unwrap();
    }

    /// Creates a workspace with one record of `field_count` fields, one short record and one API.
    fn write_schema(root: &Path, field_count: usize) {
        let schema = root.join("crates/protocol/schema");
        fs::create_dir_all(&schema).unwrap();
        fs::write(root.join("rustfmt.toml"), "").unwrap();
        let key = "data LongKey versions=0\n";
        let value = "data LongValue versions=0\n";
        let short = "data ShortRecord versions=0\n";
        let fields: String = (0..field_count).map(|index| format!("  Field{index} int8\n")).collect();
        let module = format!("module some_records\n{key}  Id int8\n{value}{fields}{short}  Id int8\n");
        fs::write(schema.join("some_records.txt"), module).unwrap();
        let api =
            "api Ask key=0 listeners=broker\nrequest versions=0\n  Id int8\nresponse versions=0\n  Id int8\n";
        fs::write(schema.join("core.txt"), api).unwrap();
    }

    fn files_below(directory: &Path) -> Vec<String> {
        let mut files = Vec::new();
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                let name = path.file_name().unwrap().to_string_lossy().into_owned();
                files.extend(files_below(&path).into_iter().map(|file| format!("{name}/{file}")));
                files.push(name + "/");
            } else {
                files.push(path.file_name().unwrap().to_string_lossy().into_owned());
            }
        }
        files.sort();
        files
    }

    #[test]
    fn long_module_becomes_a_directory_and_stale_files_are_detected() {
        let root = tempfile::tempdir().unwrap();
        let messages = root.path().join("crates/protocol/src/messages");
        write_schema(root.path(), 200);
        run(root.path(), false).unwrap();
        let long = ["some_records/", "some_records/long.rs", "some_records/mod.rs", "some_records/short.rs"];
        assert_eq!(files_below(&messages), [&["ask.rs", "mod.rs"][..], &long].concat());
        run(root.path(), true).unwrap();

        write_schema(root.path(), 2);
        fs::write(messages.join("../api_key/old.rs"), "").unwrap();
        fs::write(messages.join("old.rs"), "").unwrap();
        let error = run(root.path(), true).unwrap_err().to_string();
        for stale in long.into_iter().chain(["old.rs", "api_key/old.rs", "some_records.rs"]) {
            assert!(error.contains(stale.trim_end_matches('/')), "{stale} is not in {error}");
        }
        run(root.path(), false).unwrap();
        assert_eq!(files_below(&messages), ["ask.rs", "mod.rs", "some_records.rs"]);
        assert_eq!(files_below(&messages.join("../api_key")), ["listeners.rs", "mod.rs", "versions.rs"]);
        run(root.path(), true).unwrap();
    }
}
