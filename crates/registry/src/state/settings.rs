//! Configs and modes. A scope is a subject or a context; what it does not say, its context says, then `:.__GLOBAL:`.

use std::collections::BTreeSet;

use klamm_protocol::ordered::CollectOrdered;
use serde_json::{Map, Value, json};

use super::desk::Decision;
use super::record::{Key, Record};
use super::subjects::State;
use crate::error::{Code, Result, refuse};
use crate::names::{GLOBAL, context_of, is_within, qualified, split};

pub const LEVEL: &str = "compatibilityLevel";
const IMPORT: &str = "IMPORT";
const READWRITE: &str = "READWRITE";
/// Of a context: read-only, whatever its subjects say.
const OVERRIDE: &str = "READONLY_OVERRIDE";
const MODES: [&str; 4] = [READWRITE, "READONLY", OVERRIDE, IMPORT];
pub const LEVELS: [&str; 7] =
    ["BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE"];
const HONOURED: [&str; 5] =
    [LEVEL, "normalize", "compatibilityPolicy", "compatibilityGroup", "validateFields"];
const NOT_HONOURED: [&str; 5] =
    ["alias", "defaultMetadata", "overrideMetadata", "defaultRuleSet", "overrideRuleSet"];

impl State {
    /// What is in force for a scope, field by field.
    pub fn config(&self, scope: &str) -> Value {
        let own = layers(scope).into_iter().rev().filter_map(|layer| self.values.get(&Key::Config(layer)));
        let mut all = json!({ LEVEL: LEVELS[0] });
        for layer in own {
            for name in HONOURED.into_iter().filter(|name| !layer[name].is_null()) {
                all[name] = layer[name].clone();
            }
        }
        all
    }

    /// The same, of a scope that must have a config of its own.
    pub fn own_config(&self, scope: &str) -> Result<Value> {
        if !is_top(scope) && !self.values.contains_key(&Key::Config(scope.to_owned())) {
            refuse!(NoConfig, "'{scope}' has no config of its own");
        }
        Ok(self.config(scope))
    }

    /// Sets what `body` names, and leaves the rest.
    pub fn set_config(&self, scope: &str, body: &Value) -> Result<Decision> {
        check_name(scope)?;
        if let Some(name) = NOT_HONOURED.iter().find(|name| !body[name].is_null()) {
            refuse!(NotPermitted, "\"{name}\" is not supported by this registry");
        }
        let mut changes = Map::new();
        for name in HONOURED {
            let given = Some(&body["compatibility"]).filter(|it| name == LEVEL && !it.is_null());
            let value = match (name, given.unwrap_or(&body[name])) {
                (_, Value::Null) => continue,
                (LEVEL, given) => one_of("compatibility", given, &LEVELS, Code::InvalidLevel)?,
                ("compatibilityPolicy", given) => {
                    one_of(name, given, &["STRICT", "LENIENT"], Code::InvalidLevel)?
                }
                ("compatibilityGroup", given @ Value::String(_)) => given.clone(),
                ("compatibilityGroup", _) => refuse!(InvalidLevel, "\"{name}\" must be a string"),
                (_, given) => (one_of(name, given, &["true", "false"], Code::InvalidLevel)? == "true").into(),
            };
            changes.insert(name.to_owned(), value);
        }
        if changes.is_empty() {
            refuse!(InvalidLevel, "nothing is set; \"compatibility\" is one of {}", LEVELS.join(", "));
        }
        self.check_writable(scope)?;
        let records = vec![self.changed(Key::Config(scope.to_owned()), scope, changes.clone())];
        if let Some(level) = changes.remove(LEVEL) {
            changes.insert("compatibility".to_owned(), level);
        }
        Ok(Decision { records, answer: changes.into() })
    }

    pub fn delete_config(&self, scope: &str) -> Result<Decision> {
        let answer = self.own_config(scope).map_err(|why| Code::UnknownSubject.because(why))?;
        self.check_writable(scope)?;
        Ok(Decision { records: self.tombstones(&Key::Config(scope.to_owned())), answer })
    }

    /// Settings in the topic that change nothing here.
    pub fn not_honoured(&self) -> BTreeSet<&'static str> {
        NOT_HONOURED
            .into_iter()
            .filter(|name| self.values.values().any(|it| !it[name].is_null()))
            .collect_ordered()
    }

    /// What is in force for a scope.
    pub fn mode(&self, scope: &str) -> &str {
        let modes = layers(scope).map(|layer| self.values.get(&Key::Mode(layer))?["mode"].as_str());
        if modes.contains(&Some(OVERRIDE)) {
            OVERRIDE
        } else {
            modes.into_iter().flatten().next().unwrap_or(READWRITE)
        }
    }

    /// The same, of a scope that must have a mode of its own.
    pub fn own_mode(&self, scope: &str) -> Result<&str> {
        if !is_top(scope) && !self.values.contains_key(&Key::Mode(scope.to_owned())) {
            refuse!(NoMode, "'{scope}' has no mode of its own");
        }
        Ok(self.mode(scope))
    }

    pub fn set_mode(&self, scope: &str, body: &Value, is_forced: bool) -> Result<Decision> {
        check_name(scope)?;
        let mode = one_of("mode", &body["mode"], &MODES, Code::InvalidMode)?;
        let has_schemas = || self.all().any(|it| !it.is_deleted && is_within(&it.subject, scope));
        if mode == IMPORT && self.mode(scope) != IMPORT && !is_forced && has_schemas() {
            refuse!(
                NotPermitted,
                "there are schemas already; force=true enters the mode IMPORT all the same"
            );
        }
        let changes = Map::from_iter([("mode".to_owned(), mode)]);
        let records = vec![self.changed(Key::Mode(scope.to_owned()), scope, changes.clone())];
        Ok(Decision { records, answer: changes.into() })
    }

    pub fn is_importing(&self, scope: &str) -> bool {
        self.mode(scope) == IMPORT
    }

    pub fn delete_mode(&self, scope: &str) -> Result<Decision> {
        let mode = self.own_mode(scope).map_err(|why| Code::UnknownSubject.because(why))?;
        Ok(Decision {
            records: self.tombstones(&Key::Mode(scope.to_owned())),
            answer: json!({ "mode": mode }),
        })
    }

    /// A mode that is not known here allows nothing.
    pub(super) fn check_writable(&self, scope: &str) -> Result<()> {
        match self.mode(scope) {
            READWRITE | IMPORT => Ok(()),
            mode => refuse!(NotPermitted, "nothing can be changed here: the mode is {mode}"),
        }
    }

    fn changed(&self, key: Key, scope: &str, changes: Map<String, Value>) -> Record {
        let mut all = self.values.get(&key).and_then(Value::as_object).cloned().unwrap_or_default();
        all.extend(changes);
        if !scope.is_empty() {
            all.insert("subject".to_owned(), scope.into());
        }
        self.put(&key, &all.into())
    }
}

/// For a name that is to be written.
pub fn check_name(subject: &str) -> Result<()> {
    let is_reserved = matches!(split(subject).1, "__GLOBAL" | "__EMPTY")
        || subject.starts_with(":*:")
        || subject != GLOBAL && subject.starts_with(GLOBAL);
    if is_reserved || subject.contains(char::is_control) {
        refuse!(InvalidSubject, "{subject:?} is reserved, or has a control character");
    }
    Ok(())
}

/// The strongest first.
fn layers(scope: &str) -> [String; 3] {
    [scope.to_owned(), qualified(context_of(scope), ""), GLOBAL.to_owned()]
}

fn is_top(scope: &str) -> bool {
    scope.is_empty() || scope == GLOBAL
}

fn one_of(name: &str, given: &Value, all: &[&str], code: Code) -> Result<Value> {
    let text = given.as_str().map_or_else(|| given.to_string(), str::to_owned);
    let found = all.iter().find(|it| it.eq_ignore_ascii_case(&text));
    found
        .map(|it| (*it).into())
        .ok_or_else(|| code.because(format!("\"{name}\" must be one of {}", all.join(", "))))
}
