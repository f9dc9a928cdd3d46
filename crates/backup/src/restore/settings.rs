//! Gives a restored topic its former settings, except that nothing expires. Old records would otherwise be deleted at once.

use std::collections::BTreeMap;

use klamm_client::Admin;
use klamm_client::admin::ConfigChange;
use klamm_declaration::is_same_value;
use klamm_mirror::parts::{RETENTION_KEYS, Topic, set_link, translate};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::schedule;
use klamm_util::ordered::{CollectOrdered, singleton};

use super::topics::TopicRestore;
use crate::error::BackupError;

const LIMIT_KEYS: [&str; 2] = ["retention.bytes", "retention.ms"];
const UNLIMITED: &str = "-1";
const MIN_ISR: &str = "min.insync.replicas";

type Settings = BTreeMap<String, String>;

impl TopicRestore<'_> {
    /// Returns the limits that the topic had, and that the restore lifts.
    pub(super) fn lifted_limits(&self, overrides: &Settings) -> Vec<String> {
        let lifted =
            LIMIT_KEYS.into_iter().filter(|key| self.expires(overrides) && !overrides.contains_key(*key));
        let limit = |key| Some(format!("{key}={}", self.backup.setting(key)?.parse::<u64>().ok()?));
        lifted.filter_map(limit).collect()
    }

    /// Changes the settings of `existing`, and describes those that the target does not accept.
    pub(super) async fn configure(
        &self,
        admin: &Admin,
        existing: &Topic,
        overrides: &Settings,
    ) -> Result<Vec<String>, BackupError> {
        let mut pending = self.wanted_settings(existing, overrides);
        if self.try_setting(admin, &pending).await?.is_none() {
            return Ok(Vec::new());
        }

        // One setting can depend on another, so repeat until no further one is accepted. What is kept is decided first.
        let is_essential =
            |key: &str| RETENTION_KEYS.contains(&key) || self.is_fixed(key) || overrides.contains_key(key);
        let essential = pending.extract_if(.., |key, _| is_essential(key)).collect_ordered();
        if let Some(error) = self.try_setting(admin, &essential).await? {
            return Err(BackupError::Refused(format!(
                "cannot configure {}; see --topic-config: {error}",
                self.name
            )));
        }
        loop {
            let mut notes = Vec::new();
            let tried = std::mem::take(&mut pending);
            for (key, value) in &tried {
                if let Some(error) = self.try_setting(admin, &singleton((key.clone(), value.clone()))).await?
                {
                    notes.push(format!("{key}={value} was not restored: {error}"));
                    pending.insert(key.clone(), value.clone());
                }
            }
            if pending.len() == tried.len() {
                return Ok(notes);
            }
        }
    }

    fn is_fixed(&self, key: &str) -> bool {
        self.backup.has_flag(schedule::IS_SCHEDULE_SETTING) && schedule::is_fixed(key)
    }

    fn expires(&self, overrides: &Settings) -> bool {
        overrides.get("cleanup.policy").map(String::as_str).or(self.backup.setting("cleanup.policy"))
            != Some("compact")
    }

    fn wanted_settings(&self, existing: &Topic, overrides: &Settings) -> Settings {
        let mut wanted = self.backup.defaults.clone();
        wanted.retain(|key, value| existing.setting(key).is_some_and(|actual| !is_same_value(actual, value)));
        wanted.extend(self.backup.settings.clone());
        for (key, value) in &mut wanted {
            *value = translate(key, value).unwrap_or_else(|| value.clone());
        }

        // A mere default of the source must not weaken the target's.
        if let Some(count) = wanted.remove(MIN_ISR).and_then(|count| count.parse::<i64>().ok()) {
            let count = count.min(self.replication_factor.into());
            if self.backup.settings.contains_key(MIN_ISR) || Some(count) > existing.limit(MIN_ISR) {
                wanted.insert(MIN_ISR.to_owned(), count.to_string());
            }
        }

        if self.expires(overrides) {
            let is_limited =
                |key: &&str| wanted.contains_key(*key) || existing.setting(key) != Some(UNLIMITED);
            for key in Vec::from_iter(LIMIT_KEYS.into_iter().filter(is_limited)) {
                wanted.insert(key.to_owned(), UNLIMITED.to_owned());
            }
        }
        // While copying is suspended, the local retention must equal the total.
        if self.backup.setting("remote.log.copy.disable") == Some("true") {
            wanted.retain(|key, _| !key.starts_with("local.retention."));
        }
        wanted.extend(overrides.clone().into_iter().filter(|(key, _)| !self.is_fixed(key)));
        wanted
    }

    /// Returns the target's reason if it rejects the settings.
    async fn try_setting(
        &self,
        admin: &Admin,
        settings: &Settings,
    ) -> Result<Option<BackupError>, BackupError> {
        let changes = settings
            .iter()
            .map(|(key, value)| (key.clone(), ConfigChange::Set(value.clone())))
            .collect_ordered();
        match set_link(admin, &self.name, &self.link, changes).await.map_err(BackupError::from) {
            Err(error)
                if error.has_code(ErrorCode::InvalidConfig) || error.has_code(ErrorCode::InvalidRequest) =>
            {
                Ok(Some(error))
            }
            result => result.map(|()| None),
        }
    }
}
