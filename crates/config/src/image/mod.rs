//! Adapts the settings of a node that runs in one of Klamm's container images.
//!
//! The images of Apache Kafka, Confluent, Bitnami and others have start scripts that turn some variables into several settings, and that
//! supply defaults. This module does the same work on the merged settings. Outside a container image it is not used.
//!
//! **Invariants:**
//! - No password has a default value.
//! - A variable that asks for protection either takes effect or is reported.

mod bitnami_tls;
mod context;
mod data_directory;
mod debezium;
mod defaults;
mod leftovers;
mod mounts;
mod replaced;
mod secrets_directory;
mod stock_file;
#[cfg(test)]
mod tests;
mod topics;
mod users;
mod variables;

use std::path::PathBuf;

use klamm_cluster::controller::NewTopic;

use self::context::Context;
use self::replaced::Vendor;
pub(super) use self::variables::{NAMES as VARIABLE_NAMES, remove_variables};
pub(super) use self::{
    leftovers::remove as remove_leftovers, replaced::ReplacedImage, stock_file::remove_original_lines,
};
use super::sources::{BITNAMI_PREFIX, RawSettings, Sources};
use super::users::PasswordUser;

/// The results that are not settings.
#[derive(Default)]
pub(super) struct Extras {
    /// The ID of a new cluster, unless `CLUSTER_ID` or an equivalent gives one.
    pub(super) cluster_id: Option<String>,
    /// The JAAS file, unless `KAFKA_OPTS` names one.
    pub(super) jaas_file: Option<PathBuf>,
    pub(super) scram_users: Vec<PasswordUser>,
    pub(super) topics: Vec<NewTopic>,
}

/// Adds the settings that the image's variables and defaults imply. `replaced` is `None` in the slim image.
///
/// An error consists of the name of a variable and the problem with it.
pub(super) fn adapt(
    replaced: Option<&ReplacedImage>,
    sources: &Sources,
    settings: &mut RawSettings,
    warnings: &mut Vec<String>,
) -> Result<Extras, (String, String)> {
    let mut context = Context::new(replaced.map(|replaced| replaced.vendor), sources, settings, warnings);
    if context.vendor == Some(Vendor::Debezium) {
        debezium::apply(&mut context)?;
    }
    defaults::apply(&mut context, replaced.is_some_and(ReplacedImage::advertises_host_name))?;
    if let Some(replaced) = replaced {
        data_directory::apply(&mut context, &replaced.mounts);
    }

    secrets_directory::apply(&mut context)?;
    bitnami_tls::apply(&mut context)?;
    let jaas_file = users::bitnami_jaas_file(&context);
    let scram_users = users::apply(&mut context, jaas_file.is_some())?;
    users::allow_cleartext_passwords(&mut context);

    let topics = topics::listed(&mut context)?;
    Ok(Extras { cluster_id: defaults::cluster_id(&context)?, jaas_file, scram_users, topics })
}

/// Returns the settings that Confluent's image would write to `kafka.properties`. They include passwords.
#[must_use]
pub fn variable_settings(sources: &Sources) -> Vec<(String, String)> {
    let mut sources = sources.clone();
    sources.environment.retain(|(name, _)| !name.starts_with(BITNAMI_PREFIX));
    let (mut settings, mut warnings) = sources.merge().unwrap_or_default();
    remove_variables(&mut settings);

    // The node reports a file that cannot be read when it starts.
    let _ = secrets_directory::apply(&mut Context::new(
        Some(Vendor::Apache),
        &sources,
        &mut settings,
        &mut warnings,
    ));
    settings.into_iter().map(|(key, setting)| (key, setting.value)).collect()
}
