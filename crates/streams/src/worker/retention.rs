//! Makes existing changelogs keep their records for as long as their stores need them.
//!
//! A changelog gets its settings when it is created. If a later release of the application keeps windows or versions for
//! longer, a restore would otherwise lack some of them. No setting is ever lowered.

use std::collections::BTreeMap;

use klamm_client::Admin;
use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};

use crate::config::Settings;
use crate::graph::Application;
use crate::internal_topics::describe;

/// The settings that are derived from a store's retention or history.
const KEYS: [&str; 2] = ["retention.ms", "min.compaction.lag.ms"];

/// Raises the settings that are lower than those of a new changelog, and warns if it cannot.
pub(super) async fn extend_changelogs(app: &Application, settings: &Settings, admin: &Admin) {
    let subtopologies = describe(app, settings);
    for topic in subtopologies.iter().flat_map(|subtopology| &subtopology.state_changelog_topics) {
        let mut stores = app.changelogs.iter().zip(&app.graph.stores);
        let own = stores.find(|(name, store)| ***name == *topic.name && store.writes_changelog());
        let Some((name, store)) = own else { continue };

        let derived = store.default_topic_configs(0);
        for config in &topic.topic_configs {
            let key = &*config.key;
            let needed = &*config.value;
            if KEYS.contains(&key)
                && derived.contains_key(key)
                && let Err(error) = raise(admin, name, key, needed).await
            {
                tracing::warn!(
                    "cannot ensure that {key} of {name} is at least {needed}; if it is lower, raise it, or a \
                     restore may lose rows: {error}"
                );
            }
        }
    }
}

async fn raise(admin: &Admin, topic: &str, key: &str, needed: &str) -> Result<(), klamm_client::Error> {
    let resource = ConfigResource::new(ConfigKind::Topic, topic);
    let configs = admin.describe_config_keys(vec![resource.clone()], &KEYS).await?.one()?;
    let Some(current) = configs.get(key).and_then(|entry| entry.value.as_deref()) else { return Ok(()) };
    // A negative retention has no limit.
    let duration_ms = |value: &str| value.trim().parse().unwrap_or(u64::MAX);
    if duration_ms(current) >= duration_ms(needed) {
        return Ok(());
    }

    let change = BTreeMap::from([(key.to_owned(), ConfigChange::Set(needed.to_owned()))]);
    admin.alter_configs(BTreeMap::from([(resource, change)])).await?.one()?;
    tracing::info!(topic, "raised {key} of a changelog from {current} to {needed}");
    Ok(())
}
