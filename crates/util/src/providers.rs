//! Kafka's config providers (KIP-297), which replace `${NAME:PATH:KEY}` in a setting with text from a file or an
//! environment variable.
//!
//! This module finds the references and interprets their arguments. The caller decides which providers exist, and its
//! [`Source`] decides which variables and files they may read.
//!
//! **Invariant:** an error never contains the value that a reference stands for.

use std::path::Path;

use crate::properties::{MalformedEscape, decode_properties, parse_properties};
use crate::text::{UnreadableText, decode_text};

/// A reference to a provider within a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference<'a> {
    /// The full text, including `${` and `}`.
    pub text: &'a str,
    /// The provider's name.
    pub provider: &'a str,
    /// The text after the provider's name and its colon.
    pub argument: &'a str,
    /// The index of `text` in the value.
    pub start: usize,
}

/// Returns the references in `value`, in order. Text without a provider's name, such as `${topic}`, is not one.
pub fn references(value: &str) -> impl Iterator<Item = Reference<'_>> {
    value.match_indices("${").filter_map(|(start, _)| {
        let text = &value[start..=start + value[start..].find('}')?];
        let (provider, argument) = text[2..text.len() - 1].split_once(':')?;

        let is_name =
            !provider.is_empty() && provider.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
        is_name.then_some(Reference { text, provider, argument, start })
    })
}

/// Replaces each reference for which `resolve` returns a text. That text is not searched for more references.
/// A reference that stays is searched, so `${other:${env:A}}` has its inner one replaced.
///
/// # Errors
/// Returns the first error of `resolve`.
pub fn replace_references<E>(
    value: &str,
    resolve: &mut dyn FnMut(Reference<'_>) -> Result<Option<String>, E>,
) -> Result<String, E> {
    let mut replaced = String::new();
    let mut copied_until = 0;

    for reference in references(value) {
        if reference.start >= copied_until
            && let Some(text) = resolve(reference)?
        {
            replaced += &value[copied_until..reference.start];
            replaced += &text;
            copied_until = reference.start + reference.text.len();
        }
    }

    Ok(replaced + &value[copied_until..])
}

/// The reason why a [`Source`] cannot provide a variable or a file. Its message is shown to the user.
pub type SourceError = Box<dyn std::error::Error + Send + Sync>;

/// The variables and files that providers may read.
pub trait Source {
    /// Returns the value of an environment variable, or `None` if it is not set.
    ///
    /// # Errors
    /// Fails if reading the variable is not allowed.
    fn variable(&self, name: &str) -> Result<Option<String>, SourceError>;

    /// Returns the contents of a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if that is not allowed.
    fn read(&self, path: &Path) -> Result<Vec<u8>, SourceError>;

    /// Whether a file's final line break belongs to its value, as it does in Kafka. Editors and `echo` add one, which
    /// is not part of a password.
    fn keeps_final_line_break(&self) -> bool {
        false
    }
}

/// The reason why a reference cannot be resolved.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// A provider of files was given only a key. The field is the provider's name.
    #[error("the path is missing; use ${{{0}:PATH:KEY}}")]
    MissingPath(String),
    /// The provider of variables was given a path. The field is the provider's name.
    #[error("EnvVarConfigProvider does not accept a path; use ${{{0}:NAME}}")]
    UnexpectedPath(String),
    /// The variable with this name is not set.
    #[error("the environment variable {0} is not set")]
    MissingVariable(String),
    /// A file is not text.
    #[error("{path}: {cause}")]
    Encoding {
        /// The file.
        path: String,
        /// What is wrong with it.
        cause: UnreadableText,
    },
    /// A properties file lacks the key.
    #[error("{path} has no key {key}")]
    MissingKey {
        /// The file.
        path: String,
        /// The key that it lacks.
        key: String,
    },
    /// A properties file cannot be parsed.
    #[error("{path}: {escape}")]
    MalformedFile {
        /// The file.
        path: String,
        /// What is wrong with it.
        escape: MalformedEscape,
    },
    /// The source has failed or refused.
    #[error(transparent)]
    Source(#[from] SourceError),
}

/// The providers that come with Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// `${env:NAME}` is an environment variable.
    Env,
    /// `${file:PATH:KEY}` is a key of a properties file.
    File,
    /// `${directory:PATH:NAME}` is a whole file in a directory, such as a mounted Kubernetes secret.
    Directory,
}

impl Provider {
    /// Returns the provider whose usual name is `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "env" => Some(Self::Env),
            "file" => Some(Self::File),
            "directory" => Some(Self::Directory),
            _ => None,
        }
    }

    /// Returns the provider with this Java class, which is given without its package.
    #[must_use]
    pub fn from_class(class: &str) -> Option<Self> {
        match class {
            "EnvVarConfigProvider" => Some(Self::Env),
            "FileConfigProvider" => Some(Self::File),
            "DirectoryConfigProvider" => Some(Self::Directory),
            _ => None,
        }
    }

    /// Returns the text that `reference` stands for.
    ///
    /// # Errors
    /// Fails if the reference is malformed, or if `source` does not provide what it names.
    pub fn look_up(self, reference: Reference<'_>, source: &dyn Source) -> Result<String, LookupError> {
        let Reference { provider, argument, .. } = reference;
        let (path, key) = argument.split_once(':').unwrap_or(("", argument));

        let read = match (self, path) {
            (Self::Env, "") => {
                return source.variable(key)?.ok_or_else(|| LookupError::MissingVariable(key.to_owned()));
            }
            (Self::Env, _) => return Err(LookupError::UnexpectedPath(provider.to_owned())),
            (_, "") => return Err(LookupError::MissingPath(provider.to_owned())),
            (Self::File, _) => read_property,
            (Self::Directory, _) => read_whole_file,
        };

        // Kafka ends the path at its first colon. A path can have one too, as after a drive letter on Windows.
        read(source, path, key).or_else(|error| match argument.rsplit_once(':') {
            Some((longer_path, last_part))
                if longer_path != path && matches!(error, LookupError::Source(_)) =>
            {
                // If neither file can be read, name the one that was probably meant. Keys rarely contain a slash.
                let is_key_plausible = !key.contains(['/', '\\']);
                match read(source, longer_path, last_part) {
                    Err(LookupError::Source(_)) if is_key_plausible => Err(error),
                    result => result,
                }
            }
            _ => Err(error),
        })
    }
}

fn read_property(source: &dyn Source, path: &str, key: &str) -> Result<String, LookupError> {
    let text = decode_properties(&source.read(Path::new(path))?)
        .map_err(|cause| LookupError::Encoding { path: path.to_owned(), cause })?;
    let entries = parse_properties(&text)
        .map_err(|escape| LookupError::MalformedFile { path: path.to_owned(), escape })?;

    let entry = entries.into_iter().rfind(|entry| entry.key == key);
    entry
        .map(|entry| entry.value)
        .ok_or_else(|| LookupError::MissingKey { path: path.to_owned(), key: key.to_owned() })
}

fn read_whole_file(source: &dyn Source, directory: &str, name: &str) -> Result<String, LookupError> {
    let text = decode_text(&source.read(&Path::new(directory).join(name))?)
        .map_err(|cause| LookupError::Encoding { path: format!("{directory}/{name}"), cause })?;
    Ok(if source.keeps_final_line_break() { text } else { text.trim_end_matches(['\r', '\n']).to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Machine;

    impl Source for Machine {
        fn variable(&self, name: &str) -> Result<Option<String>, SourceError> {
            Ok((name == "PW").then(|| "${env:PW}!".to_owned()))
        }

        fn read(&self, path: &Path) -> Result<Vec<u8>, SourceError> {
            match path.to_str().unwrap() {
                "/a.properties" | "C:/a.properties" => {
                    Ok(b"\xef\xbb\xbfpw=first\r\npw=last\r\na\\:b=colon\r\n".into())
                }
                "/secrets/pw" => Ok(b"of a file \r\n".into()),
                other => Err(format!("cannot read {other}").into()),
            }
        }
    }

    fn resolved(value: &str) -> Result<String, String> {
        let mut resolve = |reference: Reference<'_>| {
            Provider::from_name(reference.provider)
                .map(|provider| provider.look_up(reference, &Machine))
                .transpose()
        };
        replace_references(value, &mut resolve).map_err(|error| error.to_string())
    }

    #[test]
    fn each_provider_is_resolved_once() {
        let value = "<${file:/a.properties:pw}|${directory:/secrets:pw}|${env:PW}|${env::PW}>";
        assert_eq!(resolved(value).unwrap(), "<last|of a file |${env:PW}!|${env:PW}!>");
    }

    #[test]
    fn other_text_stays() {
        let value = "${topic} ${vault:a:b} ${ é${";
        assert_eq!(resolved(value).unwrap(), value);
    }

    #[test]
    fn the_path_or_the_key_may_contain_a_colon() {
        assert_eq!(resolved("${file:/a.properties:a:b} ${file:C:/a.properties:pw}").unwrap(), "colon last");
    }

    #[test]
    fn an_error_names_what_is_missing() {
        for (value, expected) in [
            ("${env:OTHER}", "the environment variable OTHER is not set"),
            ("${env:a:PW}", "EnvVarConfigProvider does not accept a path; use ${env:NAME}"),
            ("${file:/a.properties}", "the path is missing; use ${file:PATH:KEY}"),
            ("${file:/a.properties:user}", "/a.properties has no key user"),
            ("${file:/b.properties:a:b}", "cannot read /b.properties"),
            ("${file:C:/b.properties:pw}", "cannot read C:/b.properties"),
            ("${directory:/secrets:other}", "cannot read /secrets/other"),
        ] {
            assert_eq!(resolved(value).unwrap_err(), expected);
        }
    }
}
