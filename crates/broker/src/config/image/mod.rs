//! Adapts the settings of a node that runs in one of Klamm's container images.
//!
//! The images of Apache Kafka, Confluent and Bitnami have start scripts that turn some variables into several settings, and that
//! supply defaults. This module does the same work on the merged settings. Outside a container image it is not used.
//!
//! **Invariants:**
//! - No password has a default value.
//! - A variable that asks for protection either takes effect or is reported.

mod bitnami_tls;
mod context;
mod defaults;
mod secrets_directory;
#[cfg(test)]
mod tests;
mod users;
mod variables;

use std::collections::BTreeMap;
use std::path::PathBuf;

use self::context::Context;
pub(super) use self::variables::{NAMES as VARIABLE_NAMES, remove_variables};
use super::sources::{Image, RawSetting, Sources};
use super::users::PasswordUser;

/// The results that are not settings.
#[derive(Default)]
pub(super) struct Extras {
    /// The id of a new cluster, unless `CLUSTER_ID` or an equivalent gives one.
    pub(super) cluster_id: Option<String>,
    /// The JAAS file, unless `KAFKA_OPTS` names one.
    pub(super) jaas_file: Option<PathBuf>,
    pub(super) scram_users: Vec<PasswordUser>,
}

/// Adds the settings that the image's variables and defaults imply.
///
/// An error consists of the name of a variable and the problem with it.
pub(super) fn adapt(
    image: Image,
    sources: &Sources,
    settings: &mut BTreeMap<String, RawSetting>,
    warnings: &mut Vec<String>,
) -> Result<Extras, (String, String)> {
    let mut context = Context::new(image, sources, settings, warnings);
    defaults::apply(&mut context)?;
    secrets_directory::apply(&mut context)?;
    bitnami_tls::apply(&mut context)?;
    let jaas_file = users::bitnami_jaas_file(&context);
    let scram_users = users::apply(&mut context, jaas_file.is_some())?;
    users::allow_cleartext_passwords(&mut context);
    Ok(Extras { cluster_id: defaults::cluster_id(&context)?, jaas_file, scram_users })
}
