//! The contexts file, which has one TOML table of Kafka client properties for each cluster. It contains
//! passwords, so only its owner can read it.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use klamm_client::Properties;
use klamm_util::ordered::singleton;
use toml::{Table, Value};

use crate::support::exit::usage_error;

#[derive(Default)]
pub(crate) struct Contexts {
    pub(crate) current: Option<String>,
    pub(crate) by_name: Table,
}

pub(crate) fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the client properties of the context called `name`.
///
/// # Errors
/// Fails if there is no such context or the file cannot be read.
pub fn context_properties(name: &str) -> Result<Properties> {
    Contexts::load()?.properties(name)
}

fn path() -> Option<PathBuf> {
    let dir = env_var("XDG_CONFIG_HOME").or_else(|| Some(env_var("HOME")? + "/.config"))?;
    Some(PathBuf::from(dir).join("klamm/config.toml"))
}

impl Contexts {
    pub(crate) fn load() -> Result<Self> {
        let Some(path) = path() else { return Ok(Self::default()) };
        let text = match std::fs::read(&path).and_then(|bytes| Ok(klamm_util::text::decode_text(&bytes)?)) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            text => text.map_err(|error| usage_error(format!("{}: {error}", path.display())))?,
        };
        // The parser's full message quotes the offending line, which may contain a password.
        let mut file = text.parse::<Table>().map_err(|error| {
            let line = 1 + text
                .bytes()
                .take(error.span().map_or(0, |span| span.start))
                .filter(|byte| *byte == b'\n')
                .count();
            usage_error(format!("{}:{line}: {}", path.display(), error.message()))
        })?;
        let by_name = file.remove("context").and_then(|by_name| by_name.try_into().ok()).unwrap_or_default();
        Ok(Self { current: file.get("current").and_then(Value::as_str).map(str::to_owned), by_name })
    }

    pub(crate) fn properties(&self, name: &str) -> Result<Properties> {
        let known_names = || self.by_name.keys().cloned().collect::<Vec<_>>().join(", ");
        let context = self.by_name.get(name).ok_or_else(|| {
            usage_error(format!(
                "context {name} does not exist (known contexts: {}); create it with klamm context set",
                known_names()
            ))
        })?;
        Ok(flatten_into(Properties::new(), "", context))
    }

    pub(crate) fn save(self) -> Result<()> {
        let path = path().context("neither XDG_CONFIG_HOME nor HOME is set")?;
        let path = path.canonicalize().unwrap_or(path);

        let mut file = singleton::<Table, _>(("context".to_owned(), Value::Table(self.by_name)));
        if let Some(name) = self.current {
            file.insert("current".to_owned(), name.into());
        }

        let temporary = path.with_extension(format!("{}.new", std::process::id()));
        let write = || {
            if let Some(dir) = path.parent() {
                std::fs::create_dir_all(dir)?;
            }
            let mut new_file =
                OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
            new_file.write_all(file.to_string().as_bytes())?;
            new_file.sync_all()?;
            std::fs::rename(&temporary, &path)
        };

        let result = write();
        if result.is_err() {
            let _ = std::fs::remove_file(&temporary);
        }
        result.with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Flattens nested tables into dotted keys. In TOML, an unquoted `bootstrap.servers = ..` is a nested table.
fn flatten_into(properties: Properties, key: &str, value: &Value) -> Properties {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    match value {
        Value::Table(table) => table.iter().fold(properties, |properties, (name, value)| {
            flatten_into(properties, format!("{key}.{name}").trim_start_matches('.'), value)
        }),
        Value::Array(items) => properties.set(key, items.iter().map(text).collect::<Vec<_>>().join(",")),
        value => properties.set(key, text(value)),
    }
}
