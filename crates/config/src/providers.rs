//! Kafka's configuration providers (KIP-297, KIP-421). `${NAME:PATH:KEY}` in a value is replaced with text
//! from a file or an environment variable.
//!
//! **Invariants:**
//! - An unresolved placeholder is never left in a secret, where the placeholder itself would become the
//!   password. Kafka does leave it. Text that only happens to look like one stays, with a warning.
//! - An error names the placeholder, never its value.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use klamm_cluster::config::{broker_definition, split_list};
use klamm_util::providers::{Provider, Reference, Source, SourceError, references, replace_references};
use regex::Regex;

use super::sources::{RawSetting, Sources};

const PROVIDERS: &str = "config.providers";
const PACKAGE: &str = "org.apache.kafka.common.config.provider.";
/// The words that people use in the names of providers.
const USUAL_PROVIDER_NAMES: [&str; 5] = ["dir", "env", "file", "secret", "vault"];

/// Returns whether `value` has a placeholder that is meant as one. A password such as `x${a:b}y` has one by chance.
pub fn has_intended_placeholder(value: &str) -> bool {
    let is_in_word = |c: char| !c.is_whitespace() && !"\"'=;".contains(c);
    references(value).any(|Reference { text, provider, start, .. }| {
        let is_whole_word =
            !value[..start].ends_with(is_in_word) && !value[start + text.len()..].starts_with(is_in_word);
        let is_usual_name = USUAL_PROVIDER_NAMES.iter().any(|name| provider.to_lowercase().contains(name));
        is_whole_word || is_usual_name || text.contains('/')
    })
}

/// Replaces the placeholders in all values, and removes the providers' own keys. Returns (key, problem)
/// pairs.
pub(super) fn resolve(values: &mut BTreeMap<String, RawSetting>, sources: &Sources) -> Vec<(String, String)> {
    let settings = values.extract_if(.., |key, _| key.starts_with("config.providers."));
    let providers = Providers {
        settings: settings.collect(),
        names: values.get(PROVIDERS).map(|setting| split_list(&setting.value)).unwrap_or_default(),
        sources,
    };
    let mut problems =
        Vec::from_iter(providers.settings.keys().filter_map(|key| providers.validate_key(key)));
    for (key, setting) in values {
        let is_secret = broker_definition(key).is_some_and(|definition| definition.is_sensitive());
        match providers.replace_in(&setting.value, is_secret) {
            Ok(value) => setting.value = value,
            Err(problem) => problems.push((key.clone(), problem.to_string())),
        }
    }
    problems
}

/// The reason why a value's placeholders cannot be replaced. The message follows the setting's key.
#[derive(Debug, thiserror::Error)]
enum PlaceholderError {
    #[error("cannot resolve {placeholder}: {source}")]
    Unresolved { placeholder: String, source: SourceError },
    #[error(
        "has a placeholder for provider {0}, which {PROVIDERS} does not list; add it there, and set \
         {PROVIDERS}.{0}.class"
    )]
    UnlistedProvider(String),
}

struct Providers<'a> {
    names: Vec<String>,
    settings: BTreeMap<String, RawSetting>,
    sources: &'a Sources,
}

impl Providers<'_> {
    /// Rejects an unknown provider setting, because a misspelled restriction would leave the provider
    /// unrestricted.
    fn validate_key(&self, key: &str) -> Option<(String, String)> {
        let name_in = |provider: &String| key.strip_prefix(&format!("{PROVIDERS}.{provider}."));
        let (provider, name) = self.names.iter().find_map(|provider| Some((provider, name_in(provider)?)))?;
        let restriction = match Provider::from_class(self.setting(provider, "class")?.strip_prefix(PACKAGE)?)
        {
            Some(Provider::Env) => "param.allowlist.pattern",
            _ => "param.allowed.paths",
        };
        let problem =
            format!("is not a setting of this provider, which supports only class and {restriction}");
        (name != "class" && name != restriction).then(|| (key.to_owned(), problem))
    }

    /// Replaces the placeholders in `value`. Text that a provider returns is not searched for more
    /// placeholders.
    fn replace_in(&self, value: &str, is_secret: bool) -> Result<String, PlaceholderError> {
        replace_references(value, &mut |reference| {
            let Reference { text, provider, .. } = reference;
            if self.names.iter().any(|name| name == provider) {
                return self
                    .look_up(reference)
                    .map(Some)
                    .map_err(|source| PlaceholderError::Unresolved { placeholder: text.to_owned(), source });
            }

            if is_secret && (!self.names.is_empty() || has_intended_placeholder(value)) {
                return Err(PlaceholderError::UnlistedProvider(provider.to_owned()));
            }
            if is_secret {
                // Users' log filters name this target.
                tracing::warn!(
                    target: "klamm_broker::config::providers",
                    "a secret has text that looks like a placeholder; it is used as it is, because {PROVIDERS} is not set"
                );
            }

            // Returning the text, instead of `None`, also keeps any placeholder inside it.
            Ok(Some(text.to_owned()))
        })
    }

    fn setting(&self, provider: &str, name: &str) -> Option<&str> {
        let setting = self.settings.get(&format!("{PROVIDERS}.{provider}.{name}"))?;
        Some(setting.value.trim()).filter(|value| !value.is_empty())
    }

    fn look_up(&self, reference: Reference<'_>) -> Result<String, SourceError> {
        let name = reference.provider;
        let class = self.setting(name, "class").and_then(|class| class.strip_prefix(PACKAGE));
        let provider = class.and_then(Provider::from_class).ok_or_else(|| {
            format!(
                "set {PROVIDERS}.{name}.class to {PACKAGE}FileConfigProvider, or to DirectoryConfigProvider or \
                 EnvVarConfigProvider in the same package; Klamm supports no other class"
            )
        })?;

        // Kafka would not resolve such a key, so the file could not be taken back there.
        let has_nested_key = reference.argument.rsplit_once(':').is_some_and(|(_, key)| key.contains('/'));
        if provider == Provider::Directory && has_nested_key {
            return Err("the key must be the name of a file; move its directories into the path".into());
        }

        Ok(provider.look_up(reference, &Allowed { providers: self, name })?)
    }
}

/// The variables and files that the settings of one provider allow.
struct Allowed<'a> {
    providers: &'a Providers<'a>,
    name: &'a str,
}

impl Source for Allowed<'_> {
    fn variable(&self, variable: &str) -> Result<Option<String>, SourceError> {
        let Self { providers, name } = self;
        if let Some(pattern) = providers.setting(name, "param.allowlist.pattern") {
            let allowed = Regex::new(&format!("^(?:{pattern})$"))
                .map_err(|_| "the provider's allowlist.pattern is not a valid regular expression")?;
            if !allowed.is_match(variable) {
                let key = format!("{PROVIDERS}.{name}.param.allowlist.pattern");
                return Err(format!("the variable is not allowed; add it to {key}").into());
            }
        }

        Ok(providers.sources.variable(variable).map(str::to_owned))
    }

    fn read(&self, path: &Path) -> Result<Vec<u8>, SourceError> {
        let Self { providers, name } = self;
        let is_below = |allowed: &String| normalized(path).starts_with(normalized(Path::new(allowed)));
        let allowed_paths = providers.setting(name, "param.allowed.paths");
        if allowed_paths.is_some_and(|paths| !split_list(paths).iter().any(is_below)) {
            let key = format!("{PROVIDERS}.{name}.param.allowed.paths");
            return Err(format!("the file is not allowed; add its directory to {key}").into());
        }

        let read_file =
            providers.sources.read_file.ok_or("reading files is not supported in this context")?;
        Ok(read_file(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?)
    }
}

/// Resolves `.` and `..` in `path` without accessing the file system.
fn normalized(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => {
                normal.pop();
            }
            Component::CurDir => {}
            other => normal.push(other),
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(key: &str, value: &str) -> Result<String, String> {
        let file = format!(
            "config.providers=f, d,e,other\nconfig.providers.f.class={PACKAGE}FileConfigProvider\n\
             config.providers.f.param.allowed.paths=/etc/klamm\nconfig.providers.d.class={PACKAGE}DirectoryConfigProvider\n\
             config.providers.e.class={PACKAGE}EnvVarConfigProvider\nconfig.providers.e.param.allowlist.pattern=MY_.*\n\
             config.providers.other.class=io.example.Vault\n{key}={value}"
        );
        let sources = Sources {
            file: Some(("f".to_owned(), file)),
            environment: ["MY_PW", "NOT_MY_PW"]
                .map(|name| (name.to_owned(), "${e:MY_PW}!".to_owned()))
                .into(),
            read_file: Some(|path| match path.to_str() {
                Some("/etc/klamm/a.properties") => Ok(b"\xef\xbb\xbfpw = first\r\npw=a:b\r\n".to_vec()),
                Some("/run/secrets/pw") => Ok(b"of a file \n".to_vec()),
                _ => Err(std::io::ErrorKind::NotFound.into()),
            }),
            ..Sources::default()
        };

        let mut values = sources.merge().unwrap().0;
        match resolve(&mut values, &sources).pop() {
            Some((_, problem)) => Err(problem),
            None => Ok(values[key].value.clone()),
        }
    }

    #[test]
    fn placeholders_resolve_from_files_directories_and_variables() {
        let value = "<${f:/etc/klamm/a.properties:pw}|${d:/run/secrets:pw}|${e:MY_PW}|${x}|${>";
        assert_eq!(resolved("ssl.key.password", value).unwrap(), "<a:b|of a file |${e:MY_PW}!|${x}|${>");
        assert_eq!(resolved("klamm.cluster.far.sasl.password", "${env:A}").unwrap(), "${env:A}");
    }

    #[test]
    fn the_placeholder_of_an_unlisted_provider_is_kept_whole() {
        for value in ["${x:${e:MY_PW}}", "${x:${e:MY_UNSET}}"] {
            assert_eq!(resolved("broker.rack", value).unwrap(), value);
        }
    }

    proptest::proptest! {
        #[test]
        fn a_secret_is_rejected_unless_all_its_placeholders_resolve(
            value in r"(\$\{e:MY_PW\}|\$\{|[}:$é]|e:|f:|MY_PW){0,12}",
        ) {
            let resolves = |reference: Reference<'_>| ["${e:MY_PW}", "${e::MY_PW}"].contains(&reference.text);
            let expected = value.replace("${e:MY_PW}", "${e:MY_PW}!").replace("${e::MY_PW}", "${e:MY_PW}!");
            let expected = references(&value).all(resolves).then_some(expected);
            assert_eq!(resolved("ssl.key.password", &value).ok(), expected);
        }
    }

    #[test]
    fn a_misspelled_restriction_is_an_error() {
        assert!(
            resolved("config.providers.d.allowed.paths", "/run").unwrap_err().contains("param.allowed.paths")
        );
    }

    #[test]
    fn a_placeholder_that_cannot_be_resolved_is_an_error() {
        for (value, expected) in [
            ("${env:MY_PW}", "does not list"),
            ("${other:a:b}", "supports no other class"),
            ("${e:MY_OTHER}", "is not set"),
            ("${e:NOT_MY_PW}", "allowlist.pattern"),
            ("${f:/etc/klamm/a.properties:user}", "has no key user"),
            ("${f:/etc/klamm/../shadow:root}", "allowed.paths"),
            ("${f:/etc/klamm/a.properties}", "use ${f:PATH:KEY}"),
            ("${d:/run:secrets/pw}", "name of a file"),
            ("${d:/run/secrets:absent}", "cannot read /run/secrets/absent"),
        ] {
            let problem = resolved("ssl.key.password", value).unwrap_err();
            assert!(problem.contains(expected), "{value}: {problem}");
        }
    }

    #[test]
    fn without_providers_a_password_may_contain_braces() {
        for (value, is_valid) in [
            ("x${a:b}y", true),
            ("${a:b}", false),
            ("x${a:/b}", false),
            ("p=\"${a:b}\";", false),
            ("x${env:B}", false),
        ] {
            let sources = Sources { set: vec![format!("ssl.key.password={value}")], ..Sources::default() };
            let mut values = sources.merge().unwrap().0;
            assert_eq!(resolve(&mut values, &sources).is_empty(), is_valid, "{value}");
            assert_eq!(values["ssl.key.password"].value, value);
        }
    }
}
