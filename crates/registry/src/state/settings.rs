//! Configs and modes.
//!
//! A *scope* is a subject or a context. A setting that a scope does not have is inherited from its context,
//! and then from `:.__GLOBAL:`.

use std::collections::BTreeSet;

use klamm_util::ordered::CollectOrdered;
use klamm_util::ordered::singleton;
use serde_json::{Map, Value, json};

use super::contract;
use super::record::{Key, Record};
use super::resolver::Decision;
use super::subjects::{DeletedFilter, State};
use super::submission::reject_unknown_fields;
use crate::error::{Code, Result, refuse};
use crate::names::{GLOBAL, SUBJECT_BYTES_MAX, context_of, is_context, is_within, qualified, split};

pub const LEVEL: &str = "compatibilityLevel";
const IMPORT: &str = "IMPORT";
const READWRITE: &str = "READWRITE";
/// Makes a context read-only, regardless of the modes of its subjects.
const OVERRIDE: &str = "READONLY_OVERRIDE";
const MODES: [&str; 4] = [READWRITE, "READONLY", OVERRIDE, IMPORT];
pub const LEVELS: [&str; 7] =
    ["BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE"];
const ALIAS: &str = "alias";
const FLAGS: [&str; 4] = ["normalize", "validateFields", "validateNewSchemas", "validateRules"];
const CONTRACT: [&str; 4] = ["defaultMetadata", "overrideMetadata", "defaultRuleSet", "overrideRuleSet"];
/// Every field of a config. In a request, the level may also be called `compatibility`.
const FIELDS: [&str; 13] = [
    LEVEL,
    "compatibilityPolicy",
    "compatibilityGroup",
    FLAGS[0],
    FLAGS[1],
    FLAGS[2],
    FLAGS[3],
    ALIAS,
    CONTRACT[0],
    CONTRACT[1],
    CONTRACT[2],
    CONTRACT[3],
    "aliasForDeks",
];
/// These settings cannot be enabled here, but a topic that was taken over from another registry may contain
/// them.
const UNSUPPORTED: [&str; 2] = ["validateRules", "aliasForDeks"];

impl State {
    /// Returns the effective config of a scope. Each field is inherited separately.
    pub fn config(&self, scope: &str) -> Value {
        let mut config = json!({ LEVEL: LEVELS[0] });
        for name in FIELDS {
            let value = self.setting(scope, name);
            if !value.is_null() {
                config[name] = value.clone();
            }
        }
        config
    }

    /// Returns one field of the effective config, or null. An alias is never inherited.
    pub fn setting(&self, scope: &str, name: &str) -> &Value {
        let layer_count = if name.starts_with(ALIAS) { 1 } else { usize::MAX };
        let configs = layers(scope)
            .into_iter()
            .take(layer_count)
            .filter_map(|layer| self.values.get(&Key::Config(layer)));
        configs.map(|config| &config[name]).find(|value| !value.is_null()).unwrap_or(&Value::Null)
    }

    /// Returns whether any default or override metadata or rules apply to a subject.
    pub(super) fn has_contract_config(&self, subject: &str) -> bool {
        CONTRACT.iter().any(|name| !self.contract_setting(subject, name).is_null())
    }

    /// Returns the default or override metadata or rules, or null if they are empty.
    pub(super) fn contract_setting(&self, subject: &str, name: &str) -> &Value {
        Some(self.setting(subject, name)).filter(|value| !contract::is_empty(value)).unwrap_or(&Value::Null)
    }

    /// Returns the target if `subject` is an alias, or else `subject` itself. An alias of an alias is not
    /// followed.
    pub fn resolve(&self, subject: &str) -> String {
        match self.setting(subject, ALIAS).as_str() {
            Some(target) if !target.is_empty() && !is_context(subject) => {
                qualified(context_of(subject), target)
            }
            _ => subject.to_owned(),
        }
    }

    /// Returns each alias with its target.
    pub fn aliases(&self) -> impl Iterator<Item = (&str, String)> {
        self.values.iter().filter_map(|(key, value)| match key {
            Key::Config(subject) if value[ALIAS].is_string() => {
                Some((subject.as_str(), self.resolve(subject))).filter(|(alias, target)| alias != target)
            }
            _ => None,
        })
    }

    /// Like [`Self::config`], but fails if the scope has no config of its own.
    pub fn own_config(&self, scope: &str) -> Result<Value> {
        if !is_top_level(scope) && !self.values.contains_key(&Key::Config(scope.to_owned())) {
            refuse!(NoConfig, "'{scope}' has no subject-level config");
        }
        Ok(self.config(scope))
    }

    /// Sets the fields that are in `body`, clears those that it sets to null, and leaves the rest unchanged.
    pub fn set_config(&self, scope: &str, body: &Value) -> Result<Decision> {
        check_name(scope)?;
        reject_unknown_fields(body, &[&["compatibility"][..], &FIELDS].concat(), Code::InvalidLevel)?;

        let mut changes = Map::new();
        for name in FIELDS {
            let spellings = [body.get("compatibility").filter(|_| name == LEVEL), body.get(name)];
            if let Some(given) = spellings.into_iter().flatten().min_by_key(|value| value.is_null()) {
                changes.insert(name.to_owned(), config_value(scope, name, given)?);
            }
        }
        if changes.is_empty() {
            refuse!(
                InvalidLevel,
                "the request sets no field; \"compatibility\" must be one of {}",
                LEVELS.join(", ")
            );
        }

        self.check_writable(scope)?;
        // Clients fetch references through aliases, so they would decode existing records with a different
        // schema.
        let is_referenced = || {
            self.versions(scope, DeletedFilter::All).any(|version| self.referrers(version).next().is_some())
        };
        if changes.get(ALIAS).is_some_and(Value::is_string) && is_referenced() {
            refuse!(
                Referenced,
                "'{scope}' cannot become an alias, because other schemas refer to its versions"
            );
        }

        let records = self.update_records(&Key::Config(scope.to_owned()), scope, changes.clone());
        if let Some(level) = changes.remove(LEVEL) {
            changes.insert("compatibility".to_owned(), level);
        }
        changes.retain(|_, value| !value.is_null());
        Ok(Decision { records, response: changes.into() })
    }

    pub fn delete_config(&self, scope: &str) -> Result<Decision> {
        let response = self.own_config(scope).map_err(|error| Code::UnknownSubject.because(error))?;
        self.check_writable(scope)?;
        Ok(Decision { records: self.tombstones(&Key::Config(scope.to_owned())), response })
    }

    /// Returns the settings that are enabled in the topic but have no effect in this registry.
    pub fn unsupported_settings(&self) -> BTreeSet<&'static str> {
        let is_on = |value: &Value| !value.is_null() && *value != false;
        UNSUPPORTED
            .into_iter()
            .filter(|name| self.values.values().any(|config| is_on(&config[name])))
            .collect_ordered()
    }

    /// Returns the effective mode of a scope.
    pub fn mode(&self, scope: &str) -> &str {
        let modes = layers(scope).map(|layer| self.values.get(&Key::Mode(layer))?["mode"].as_str());
        if modes.contains(&Some(OVERRIDE)) {
            OVERRIDE
        } else {
            modes.into_iter().flatten().next().unwrap_or(READWRITE)
        }
    }

    /// Like [`Self::mode`], but fails if the scope has no mode of its own.
    pub fn own_mode(&self, scope: &str) -> Result<&str> {
        if !is_top_level(scope) && !self.values.contains_key(&Key::Mode(scope.to_owned())) {
            refuse!(NoMode, "'{scope}' has no subject-level mode");
        }
        Ok(self.mode(scope))
    }

    pub fn set_mode(&self, scope: &str, body: &Value, is_forced: bool) -> Result<Decision> {
        check_name(scope)?;
        reject_unknown_fields(body, &["mode"], Code::InvalidMode)?;
        if body.get("mode") == Some(&Value::Null) {
            return Ok(Decision {
                records: self.tombstones(&Key::Mode(scope.to_owned())),
                response: json!({}),
            });
        }
        let mode = one_of("mode", &body["mode"], &MODES, Code::InvalidMode)?;
        let has_schemas =
            || self.all().any(|version| !version.is_deleted && is_within(&version.subject, scope));
        if mode == IMPORT && self.mode(scope) != IMPORT && !is_forced && has_schemas() {
            refuse!(NotPermitted, "schemas already exist; use force=true to enter IMPORT mode anyway");
        }
        let changes = singleton::<Map<_, _>, _>(("mode".to_owned(), mode));
        let records = self.update_records(&Key::Mode(scope.to_owned()), scope, changes.clone());
        Ok(Decision { records, response: changes.into() })
    }

    pub fn is_importing(&self, scope: &str) -> bool {
        self.mode(scope) == IMPORT
    }

    /// Deletes the mode of a scope. With `is_recursive`, the modes of a context's subjects are deleted too.
    pub fn delete_mode(&self, scope: &str, is_recursive: bool) -> Result<Decision> {
        let response = match self.own_mode(scope) {
            Ok(mode) => json!({ "mode": mode }),
            Err(_) if is_recursive => json!({}),
            Err(error) => return Err(Code::UnknownSubject.because(error)),
        };
        let is_deleted = |subject: &str| {
            subject == scope || is_recursive && is_context(scope) && context_of(subject) == context_of(scope)
        };
        let keys = self.values.keys().filter(|key| matches!(key, Key::Mode(subject) if is_deleted(subject)));
        Ok(Decision { records: keys.flat_map(|key| self.tombstones(key)).collect(), response })
    }

    /// Fails unless the scope's mode allows changes. An unknown mode allows none.
    pub(super) fn check_writable(&self, scope: &str) -> Result<()> {
        match self.mode(scope) {
            READWRITE | IMPORT => Ok(()),
            mode => refuse!(NotPermitted, "changes are not allowed because the mode is {mode}"),
        }
    }

    fn update_records(&self, key: &Key, scope: &str, changes: Map<String, Value>) -> Vec<Record> {
        let mut fields = self.values.get(key).and_then(Value::as_object).cloned().unwrap_or_default();
        fields.extend(changes);
        fields.retain(|_, value| !value.is_null());
        if fields.keys().all(|name| name == "subject") {
            return self.tombstones(key);
        }
        if !scope.is_empty() {
            fields.insert("subject".to_owned(), scope.into());
        }
        vec![self.put(key, &fields.into())]
    }
}

/// Validates a subject name that is about to be written.
pub fn check_name(subject: &str) -> Result<()> {
    let is_reserved = matches!(split(subject).1, "__GLOBAL" | "__EMPTY")
        || subject.starts_with(":*:")
        || subject != GLOBAL && subject.starts_with(GLOBAL);
    if is_reserved || subject.contains(char::is_control) {
        refuse!(InvalidSubject, "{subject:?} is reserved or contains a control character");
    }
    Ok(())
}

/// Validates a config field and returns it as it is stored. Null clears the field.
fn config_value(scope: &str, name: &str, given: &Value) -> Result<Value> {
    let value = match (name, given) {
        (_, Value::Null) => Value::Null,
        (LEVEL, _) => one_of("compatibility", given, &LEVELS, Code::InvalidLevel)
            .map_err(|error| error.code.because(format!("Invalid compatibility level: {error}")))?,
        ("compatibilityPolicy", _) => one_of(name, given, &["STRICT", "LENIENT"], Code::InvalidLevel)?,
        _ if FLAGS.contains(&name) => {
            (one_of(name, given, &["true", "false"], Code::InvalidLevel)? == "true").into()
        }
        ("defaultMetadata" | "overrideMetadata", _) => {
            reject_unknown_fields(given, &contract::metadata_fields(), Code::InvalidLevel)?;
            contract::metadata(given)?
        }
        ("defaultRuleSet" | "overrideRuleSet", _) => {
            reject_unknown_fields(given, &contract::rule_set_fields(), Code::InvalidRuleSet)?;
            contract::rule_set(given).and_then(|rules| contract::check_rule_set(&rules).map(|()| rules))?
        }
        (_, Value::String(text)) if text.is_empty() => Value::Null,
        (ALIAS, Value::String(target)) => {
            let target = qualified(context_of(scope), target);
            check_name(&target)?;
            if is_context(scope) || is_context(&target) || target.len() > SUBJECT_BYTES_MAX {
                refuse!(
                    InvalidSubject,
                    "an alias and its target must both be subject names of at most \
                     {SUBJECT_BYTES_MAX} bytes"
                );
            }
            given.clone()
        }
        (_, Value::String(_)) => given.clone(),
        _ => refuse!(InvalidLevel, "\"{name}\" must be a string"),
    };

    if UNSUPPORTED.contains(&name) && !value.is_null() && value != false {
        refuse!(NotPermitted, "\"{name}\" is not supported by this registry");
    }
    Ok(value)
}

/// Returns the scopes whose settings apply, highest precedence first.
fn layers(scope: &str) -> [String; 3] {
    [scope.to_owned(), qualified(context_of(scope), ""), GLOBAL.to_owned()]
}

fn is_top_level(scope: &str) -> bool {
    scope.is_empty() || scope == GLOBAL
}

fn one_of(name: &str, given: &Value, allowed: &[&str], code: Code) -> Result<Value> {
    let text = given.as_str().map_or_else(|| given.to_string(), str::to_owned);
    let matching = allowed.iter().find(|choice| choice.eq_ignore_ascii_case(&text));
    matching.map(|choice| (*choice).into()).ok_or_else(|| {
        code.because(format!("\"{name}\" must be one of {}, not {text:.100}", allowed.join(", ")))
    })
}
