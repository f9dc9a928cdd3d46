//! The variables that the start scripts of other images interpret themselves. None of them is a setting.

use std::collections::BTreeMap;

use crate::sources::{Origin, RawSetting};

pub(super) const KEYSTORE_FILENAME: &str = "KAFKA_SSL_KEYSTORE_FILENAME";
pub(super) const KEYSTORE_CREDENTIALS: &str = "KAFKA_SSL_KEYSTORE_CREDENTIALS";
pub(super) const KEY_CREDENTIALS: &str = "KAFKA_SSL_KEY_CREDENTIALS";
pub(super) const TRUSTSTORE_FILENAME: &str = "KAFKA_SSL_TRUSTSTORE_FILENAME";
pub(super) const TRUSTSTORE_CREDENTIALS: &str = "KAFKA_SSL_TRUSTSTORE_CREDENTIALS";

pub(super) const TLS_TYPE: &str = "KAFKA_TLS_TYPE";
pub(super) const TLS_CLIENT_AUTH: &str = "KAFKA_TLS_CLIENT_AUTH";
pub(super) const TLS_TRUSTSTORE: &str = "KAFKA_TLS_TRUSTSTORE_FILE";
pub(super) const CERTIFICATE_PASSWORD: &str = "KAFKA_CERTIFICATE_PASSWORD";

pub(super) const CLIENT_USERS: &str = "KAFKA_CLIENT_USERS";
pub(super) const CLIENT_PASSWORDS: &str = "KAFKA_CLIENT_PASSWORDS";
/// The former name of [`CLIENT_USERS`].
pub(super) const BROKER_USER: &str = "KAFKA_BROKER_USER";
/// The former name of [`CLIENT_PASSWORDS`].
pub(super) const BROKER_PASSWORD: &str = "KAFKA_BROKER_PASSWORD";
pub(super) const INTER_BROKER_USER: &str = "KAFKA_INTER_BROKER_USER";
pub(super) const INTER_BROKER_PASSWORD: &str = "KAFKA_INTER_BROKER_PASSWORD";
pub(super) const CONTROLLER_USER: &str = "KAFKA_CONTROLLER_USER";
pub(super) const CONTROLLER_PASSWORD: &str = "KAFKA_CONTROLLER_PASSWORD";

pub(super) const CREATE_TOPICS: &str = "KAFKA_CREATE_TOPICS";
pub(super) const CREATE_TOPICS_SEPARATOR: &str = "KAFKA_CREATE_TOPICS_SEPARATOR";

pub(super) const INITIAL_CONTROLLERS: &str = "KAFKA_INITIAL_CONTROLLERS";
pub(super) const CLUSTER_IDS: [&str; 2] = ["KAFKA_CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID"];
pub(super) const DEBEZIUM_IDS: [&str; 2] = ["NODE_ID", "BROKER_ID"];
/// Bitnami's other names for settings, and the keys that they stand for.
pub(super) const ALIASES: [(&str, &str); 3] = [
    ("KAFKA_LOGS_DIRS", "log.dirs"),
    ("KAFKA_SEGMENT_BYTES", "log.segment.bytes"),
    ("KAFKA_MAX_MESSAGE_BYTES", "message.max.bytes"),
];

/// The settings that Bitnami's image can read from a file, and the variables that name the file without their `_FILE`.
pub(super) const SETTINGS_IN_FILES: [(&str, &str); 2] = [
    ("KAFKA_CFG_SASL_ENABLED_MECHANISMS", "sasl.enabled.mechanisms"),
    ("KAFKA_CFG_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS", "controller.quorum.bootstrap.servers"),
];

/// All variables with a fixed name. `NAME_FILE` can give the value of each as a file.
pub const NAMES: [&str; 28] = [
    KEYSTORE_FILENAME,
    KEYSTORE_CREDENTIALS,
    KEY_CREDENTIALS,
    TRUSTSTORE_FILENAME,
    TRUSTSTORE_CREDENTIALS,
    TLS_TYPE,
    TLS_CLIENT_AUTH,
    TLS_TRUSTSTORE,
    CERTIFICATE_PASSWORD,
    CLIENT_USERS,
    CLIENT_PASSWORDS,
    BROKER_USER,
    BROKER_PASSWORD,
    INTER_BROKER_USER,
    INTER_BROKER_PASSWORD,
    CONTROLLER_USER,
    CONTROLLER_PASSWORD,
    CREATE_TOPICS,
    CREATE_TOPICS_SEPARATOR,
    INITIAL_CONTROLLERS,
    CLUSTER_IDS[0],
    CLUSTER_IDS[1],
    ALIASES[0].0,
    ALIASES[1].0,
    ALIASES[2].0,
    // Bitnami's image ignores this one too, since KRaft became its only mode.
    "KAFKA_ENABLE_KRAFT",
    // These two are for start scripts.
    "KAFKA_CONF_FILE",
    "KAFKA_MOUNTED_CONF_DIR",
];

/// Returns the listener that a variable of the form `KAFKA_TLS_<LISTENER>_CLIENT_AUTH` refers to.
pub(super) fn client_auth_listener(variable: &str) -> Option<&str> {
    variable.strip_prefix("KAFKA_TLS_")?.strip_suffix("_CLIENT_AUTH")
}

/// Removes these variables from `settings`, where they would be unknown keys.
pub(crate) fn remove_variables(settings: &mut BTreeMap<String, RawSetting>) {
    let has_file =
        |name: &str| NAMES.contains(&name) || SETTINGS_IN_FILES.iter().any(|(variable, _)| *variable == name);
    let is_special = |name: &str| {
        NAMES.contains(&name)
            || name.strip_suffix("_FILE").is_some_and(has_file)
            || client_auth_listener(name).is_some()
    };
    settings.retain(|_, setting| !matches!(&setting.origin, Origin::Environment(name) if is_special(name)));
}
