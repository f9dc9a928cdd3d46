//! Separates a user's changes from the text that the drop-in image has put into a configuration file.
//!
//! Start commands edit `server.properties` or the generated `kafka.properties`, so those files must have the usual lines. The
//! image keeps a copy of each beside it, as `.NAME.original`. The original lines describe a single node. They apply only if the
//! user has edited one of them, and if no other source says what the node is.

use std::path::Path;

use klamm_util::properties::{Property, parse_properties};

use crate::sources::{Sources, env_var_to_key};

/// The beginnings of the keys that would contradict the original lines.
const IDENTITY_PREFIXES: [&str; 7] =
    ["advertised.", "broker.id", "controller.", "listeners", "node.id", "process.roles", "zookeeper.connect"];

pub(crate) fn remove_original_lines(sources: &mut Sources) {
    let Some(original) = original_text(sources) else { return };
    let Some((_, text)) = &mut sources.file else { return };
    // The user may have mounted another file in this place.
    if original.lines().next().is_none_or(|header| !text.lines().any(|line| line == header)) {
        return;
    }

    // Blank lines take the place of removed ones, so that messages have the right line numbers.
    if let Some(appended) = text.strip_prefix(&original) {
        *text = "\n".repeat(original.lines().count()) + appended;
        return;
    }
    let Ok(before) = parse_properties(&original) else { return };
    let Ok(after) = parse_properties(text) else { return };

    // A line that was generated from a variable and then edited replaces that variable.
    sources.environment.retain(|(name, value)| {
        env_var_to_key(name)
            .is_none_or(|key| !contains(&before, &key, value) || contains(&after, &key, value))
    });

    let variables = sources.environment.iter().filter_map(|(name, _)| env_var_to_key(name));
    let is_defined_elsewhere = after.iter().any(|property| property.key == "zookeeper.connect")
        || variables
            .chain(sources.set.iter().cloned())
            .any(|key| IDENTITY_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
    // The mounts decide where the data goes, unless the user has chosen a directory.
    for line in original.lines().filter(|line| is_defined_elsewhere || line.starts_with("log.dirs=")) {
        *text = text.replacen(&format!("\n{line}\n"), "\n\n", 1);
    }
}

fn original_text(sources: &Sources) -> Option<String> {
    let path = Path::new(&sources.file.as_ref()?.0);
    sources.read_text(&path.with_file_name(format!(".{}.original", path.file_name()?.display())))
}

fn contains(properties: &[Property], key: &str, value: &str) -> bool {
    properties.iter().any(|property| property.key == key && property.value == value)
}
