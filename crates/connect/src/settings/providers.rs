//! Kafka's config providers (KIP-297), which replace `${env:NAME}` and `${file:PATH:KEY}` in a configuration.
//!
//! **Invariant:** a connector reaches only the variables and files that the worker's settings allow.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use klamm_client::Properties;

use super::reader::{Config, Pattern, Problem, Settings};
use super::secrets::Secrets;

const SECRET_FILE_BYTES_MAX: u64 = 1 << 20;

/// The providers that are enabled, by name.
#[derive(Clone, Default)]
pub struct Providers(BTreeMap<String, Provider>);

#[derive(Clone)]
enum Provider {
    /// Reads the variables whose names match, or all of them.
    Env(Option<Pattern>),
    /// Reads a key of a properties file.
    File(AllowedPaths),
    /// Reads a whole file of a directory, such as a mounted Kubernetes secret.
    Directory(AllowedPaths),
}

/// An empty list allows every path, as in Kafka.
#[derive(Clone, Default)]
struct AllowedPaths(Vec<PathBuf>);

impl Providers {
    pub fn from_settings(settings: &Settings<'_>) -> Self {
        let mut providers = BTreeMap::new();
        for name in settings.list("config.providers") {
            let own = settings.within(&format!("config.providers.{name}."));
            let paths =
                || AllowedPaths(own.list("param.allowed.paths").into_iter().map(PathBuf::from).collect());
            let provider = match own.text("class", &name).rsplit('.').next().unwrap_or_default() {
                "env" | "EnvVarConfigProvider" => {
                    let key = "param.allowlist.pattern";
                    Provider::Env(own.optional(key).and_then(|text| own.pattern(key, text)))
                }
                "file" | "FileConfigProvider" => Provider::File(paths()),
                "directory" | "DirectoryConfigProvider" => Provider::Directory(paths()),
                _ => {
                    own.problem(
                        "class",
                        "must be Kafka's EnvVarConfigProvider, FileConfigProvider or DirectoryConfigProvider",
                    );
                    continue;
                }
            };
            providers.insert(name, provider);
        }
        Self(providers)
    }

    /// Returns the providers for the worker's own settings, in which `env` and `file` are always available.
    pub fn for_worker(&self) -> Self {
        let mut providers = self.0.clone();
        providers.insert("env".to_owned(), Provider::Env(None));
        providers.insert("file".to_owned(), Provider::File(AllowedPaths::default()));
        Self(providers)
    }

    /// Replaces all references, and adds their values to `secrets`.
    pub fn resolve(&self, config: &Config, secrets: &mut Secrets) -> Result<Config, Problem> {
        let mut resolved = config.clone();
        for (key, value) in &mut resolved {
            *value = self.resolve_text(value, secrets).map_err(|message| Problem::new(key, message))?;
        }
        secrets.add_from(&resolved);
        Ok(resolved)
    }

    /// Checks that a connector may use a file with a private key.
    pub fn check_key_file(&self, path: &str) -> Result<(), String> {
        let is_allowed = self.0.values().any(|provider| match provider {
            Provider::File(paths) | Provider::Directory(paths) => paths.check(Path::new(path)).is_ok(),
            Provider::Env(_) => false,
        });
        if is_allowed {
            return Ok(());
        }
        Err("the file is missing, or connectors may not read it; in the worker's settings, add file to config.providers \
             and the file's directory to config.providers.file.param.allowed.paths"
            .to_owned())
    }

    fn resolve_text(&self, mut rest: &str, secrets: &mut Secrets) -> Result<String, String> {
        let mut resolved = String::new();
        while let Some((before, after)) = rest.split_once("${")
            && let Some((reference, after)) = after.split_once('}')
        {
            resolved += before;
            match reference.split_once(':') {
                Some((name, argument)) => {
                    let provider = self.0.get(name).ok_or(
                        "refers to a config provider that is not in the worker's config.providers, such as env or file",
                    )?;
                    let value = provider.read(argument)?;
                    secrets.add(&value);
                    resolved += &value;
                }
                // Placeholders such as `${topic}` belong to the connector.
                None => resolved += &format!("${{{reference}}}"),
            }
            rest = after;
        }
        Ok(resolved + rest)
    }
}

impl Provider {
    fn read(&self, argument: &str) -> Result<String, String> {
        let path_and_key =
            argument.rsplit_once(':').ok_or("expected a reference of the form ${PROVIDER:PATH:KEY}");
        match self {
            Self::Env(Some(allowed)) if !allowed.matches(argument) => {
                Err(format!("the worker's allowlist.pattern does not allow the variable {argument}"))
            }
            Self::Env(_) => std::env::var(argument)
                .map_err(|_| format!("the worker has no environment variable {argument}")),
            Self::File(allowed) => {
                let (path, key) = path_and_key?;
                let file = Properties::from_file(allowed.check(Path::new(path))?)
                    .map_err(|error| error.to_string())?;
                file.get(key).map(str::to_owned).ok_or_else(|| format!("{path} has no key {key}"))
            }
            Self::Directory(allowed) => {
                let (directory, name) = path_and_key?;
                let path = allowed.check(&Path::new(directory).join(name))?;
                if !path.metadata().is_ok_and(|it| it.is_file() && it.len() <= SECRET_FILE_BYTES_MAX) {
                    return Err(format!(
                        "{directory}/{name} is not a file of at most {SECRET_FILE_BYTES_MAX} bytes"
                    ));
                }
                std::fs::read_to_string(path)
                    .map_err(|error| format!("cannot read {directory}/{name}: {error}"))
            }
        }
    }
}

impl AllowedPaths {
    /// Returns the path with all links resolved. The error does not reveal whether a forbidden file exists.
    fn check(&self, path: &Path) -> Result<PathBuf, String> {
        let mut roots = self.0.iter().filter_map(|root| root.canonicalize().ok());
        let real = path
            .canonicalize()
            .ok()
            .filter(|real| self.0.is_empty() || roots.any(|root| real.starts_with(root)));
        real.ok_or_else(|| {
            format!("{} does not exist, or is outside the worker's allowed.paths", path.display())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connector_reaches_only_what_the_worker_allows() {
        let root = env!("CARGO_MANIFEST_DIR");
        let pairs = [
            ("config.providers", "env,directory".to_owned()),
            ("config.providers.env.param.allowlist.pattern", "CARGO_PKG_.*".to_owned()),
            ("config.providers.directory.param.allowed.paths", format!("{root}/src")),
        ];
        let config = Config::from(pairs.map(|(key, value)| (key.to_owned(), value)));
        let providers = Providers::from_settings(&Settings::new(&config));
        let resolve = |text: &str| providers.resolve_text(text, &mut Secrets::default());
        assert_eq!(resolve("${topic}-${").unwrap(), "${topic}-${");
        assert!(resolve(&format!("${{directory:{root}/src:lib.rs}}")).unwrap().starts_with("//!"));
        assert!(resolve(&format!("${{directory:{root}/src:../Cargo.toml}}")).is_err());
        assert!(resolve(&format!("${{file:{root}/src/lib.rs:key}}")).is_err());
        assert!(resolve("${env:PATH}").unwrap_err().contains("does not allow"));
        assert!(Providers::default().resolve_text("${env:PATH}", &mut Secrets::default()).is_err());
    }
}
