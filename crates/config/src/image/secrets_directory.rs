//! The variables with which Apache's and Confluent's images name key stores and password files in `/etc/kafka/secrets`.

use std::io::ErrorKind;
use std::path::Path;

use super::context::{Context, NamedListener, VariableProblem, unreadable};
use super::variables::{
    KEY_CREDENTIALS, KEYSTORE_CREDENTIALS, KEYSTORE_FILENAME, TRUSTSTORE_CREDENTIALS, TRUSTSTORE_FILENAME,
};

const DIRECTORY: &str = "/etc/kafka/secrets";

/// Each variable names a file. A location is set to the file's path, and a password to its contents.
const SETTINGS: [(&str, &str); 5] = [
    (KEYSTORE_FILENAME, "ssl.keystore.location"),
    (KEYSTORE_CREDENTIALS, "ssl.keystore.password"),
    (KEY_CREDENTIALS, "ssl.key.password"),
    (TRUSTSTORE_FILENAME, "ssl.truststore.location"),
    (TRUSTSTORE_CREDENTIALS, "ssl.truststore.password"),
];

pub(super) fn apply(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    let has_tls = context.listeners().iter().any(NamedListener::has_tls);
    // The other images only read these variables if a listener's name ends in SSL, and they then override the settings. Files that
    // work with them may therefore contain a stale value on either side.
    let overrides = context.text("advertised.listeners").is_some_and(|text| text.contains("SSL://"));

    for (variable, key) in SETTINGS {
        let Some(name) = context.variable(variable)? else { continue };
        let path = Path::new(DIRECTORY).join(name.trim());
        if !has_tls {
            context.warn(variable, "has no effect without an SSL or SASL_SSL listener");
            continue;
        }
        if context.text(key).is_some() && !(overrides && context.exists(&path)) {
            context.warn(variable, &format!("has no effect, because {key} is set"));
            continue;
        }

        let value = match key.ends_with(".location") {
            true if context.exists(&path) => path.display().to_string(),
            true => return Err(unreadable(variable, &path, &ErrorKind::NotFound.into())),
            false => context.read(variable, &path)?,
        };
        context.settings.remove(key);
        context.derive(variable, key, value);
    }
    Ok(())
}
