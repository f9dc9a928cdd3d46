//! Access to the variables, the files and the settings, for the steps that adapt the settings.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use klamm_cluster::config::split_list;
use klamm_util::text::decode_text;

use super::replaced::Vendor;
use crate::sources::{Image, Origin, RawSetting, Sources, raw_text};

/// The name of a variable, and the problem with it.
pub(super) type VariableProblem = (String, String);

/// The directories in which Bitnami's image looks for mounted files, in order.
const BITNAMI_CONFIG_DIRS: [&str; 2] = ["/opt/bitnami/kafka/config", "/bitnami/kafka/config"];

pub(super) struct Context<'a> {
    pub(super) image: Image,
    /// The maker of the image that the drop-in image replaces.
    pub(super) vendor: Option<Vendor>,
    /// Whether the environment was written for Bitnami's image, whose defaults then apply. As in that image, they do not apply
    /// to a mounted configuration file.
    pub(super) has_bitnami_defaults: bool,
    pub(super) sources: &'a Sources,
    pub(super) settings: &'a mut BTreeMap<String, RawSetting>,
    warnings: &'a mut Vec<String>,
}

/// A listener that the node opens or connects to. Both fields are in upper case.
pub(super) struct NamedListener {
    pub(super) name: String,
    protocol: String,
}

impl NamedListener {
    pub(super) fn has_tls(&self) -> bool {
        ["SSL", "SASL_SSL"].contains(&self.protocol.as_str())
    }

    pub(super) fn has_sasl(&self) -> bool {
        ["SASL_PLAINTEXT", "SASL_SSL"].contains(&self.protocol.as_str())
    }

    /// Returns the key that overrides `key` for this listener.
    pub(super) fn key(&self, key: &str) -> String {
        format!("listener.name.{}.{key}", self.name).to_lowercase()
    }
}

impl<'a> Context<'a> {
    pub(super) fn new(
        vendor: Option<Vendor>,
        sources: &'a Sources,
        settings: &'a mut BTreeMap<String, RawSetting>,
        warnings: &'a mut Vec<String>,
    ) -> Self {
        let has_file = settings.values().any(|setting| matches!(setting.origin, Origin::File { .. }));
        let has_bitnami_defaults = vendor == Some(Vendor::Bitnami) && !has_file;
        let image = if vendor.is_some() { Image::DropIn } else { Image::Slim };
        Self { image, vendor, has_bitnami_defaults, sources, settings, warnings }
    }

    /// Returns the contents of the file that `NAME_FILE` names, or else the variable itself. An empty value counts as unset.
    pub(super) fn variable(&self, name: &str) -> Result<Option<String>, VariableProblem> {
        let file_variable = format!("{name}_FILE");
        let value = match self.sources.variable(&file_variable).filter(|path| !path.is_empty()) {
            Some(path) => Some(self.read(&file_variable, Path::new(path))?),
            None => self.sources.variable(name).map(str::to_owned),
        };
        Ok(value.filter(|value| !value.is_empty()))
    }

    /// Returns the first of these variables that has a value.
    pub(super) fn first_set(&self, names: &[&'static str]) -> Result<Option<&'static str>, VariableProblem> {
        for name in names {
            if self.variable(name)?.is_some() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Reads a text file that `variable` refers to, without its final line breaks.
    pub(super) fn read(&self, variable: &str, path: &Path) -> Result<String, VariableProblem> {
        match self.read_bytes(path) {
            Ok(bytes) => match decode_text(&bytes) {
                Ok(text) => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
                Err(error) => Err((variable.to_owned(), format!("{}: {error}", path.display()))),
            },
            Err(error) => Err(unreadable(variable, path, &error)),
        }
    }

    /// Returns whether `path` exists. A file that cannot be read counts, so that the attempt to use it reports the reason.
    pub(super) fn exists(&self, path: &Path) -> bool {
        !self.read_bytes(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    }

    fn read_bytes(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        self.sources.read_file.ok_or(ErrorKind::NotFound)?(path)
    }

    /// Finds a file that is mounted where Bitnami's image expects it.
    pub(super) fn bitnami_file(&self, name: &str) -> Option<PathBuf> {
        BITNAMI_CONFIG_DIRS.iter().map(|dir| Path::new(dir).join(name)).find(|path| self.exists(path))
    }

    /// Returns the value of a setting, unless it is unset or blank.
    pub(super) fn text(&self, key: &str) -> Option<&str> {
        raw_text(self.settings, key)
    }

    pub(super) fn node_id(&self) -> &str {
        self.text("node.id").or(self.text("broker.id")).unwrap_or("1")
    }

    pub(super) fn list(&self, key: &str) -> Vec<String> {
        split_list(self.text(key).unwrap_or_default())
    }

    /// Returns the names in a list of listeners.
    pub(super) fn listener_names(&self, key: &str) -> Vec<String> {
        let name = |entry: &String| entry.split("://").next().unwrap_or_default().to_uppercase();
        self.list(key).iter().map(name).collect()
    }

    /// Returns the listeners that the node opens, and the controller listener even if the node only connects to it.
    pub(super) fn listeners(&self) -> Vec<NamedListener> {
        let mut names = self.listener_names("listeners");
        let controller = self.listener_names("controller.listener.names").into_iter().next();
        names.extend(controller.filter(|name| !names.contains(name)));
        let map = self.list("listener.security.protocol.map");
        let listener = |name: String| {
            let entries = map.iter().filter_map(|entry| entry.rsplit_once(':'));
            let mut protocols = entries.filter(|(listener, _)| listener.trim().eq_ignore_ascii_case(&name));
            let protocol =
                protocols.next().map_or(name.as_str(), |(_, protocol)| protocol.trim()).to_uppercase();
            NamedListener { name, protocol }
        };
        names.into_iter().map(listener).collect()
    }

    /// Sets `key` on behalf of `variable`, unless it is set already.
    pub(super) fn derive(&mut self, variable: &str, key: &str, value: impl Into<String>) {
        let origin = Origin::Environment(variable.to_owned());
        self.settings.entry(key.to_owned()).or_insert(RawSetting { value: value.into(), origin });
    }

    pub(super) fn set_default(&mut self, key: &str, value: impl Into<String>) {
        self.settings
            .entry(key.to_owned())
            .or_insert(RawSetting { value: value.into(), origin: Origin::Default });
    }

    pub(super) fn warn(&mut self, subject: &str, warning: &str) {
        self.warnings.push(format!("{subject} {warning}"));
    }
}

pub(super) fn unreadable(variable: &str, path: &Path, error: &std::io::Error) -> VariableProblem {
    let problem = format!(
        "cannot read {}: {error}; mount the file there, readable by the container's user",
        path.display()
    );
    (variable.to_owned(), problem)
}
