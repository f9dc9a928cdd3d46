//! The state: subjects with their versions, the indexes over them, and `apply`. Clones are cheap.
//!
//! **Invariants:** no record makes `apply` fail, and one that is passed over is counted. An id keeps its first schema
//! while any version has it, and the highest id of a context never falls.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use serde_json::Value;

use super::content::{Content, Stored};
use super::record::{Found, Key, Record, number};
use crate::error::{Result, refuse};
use crate::names::{DEFAULT_CONTEXT, context_of, guid_of, is_within, qualified};

/// A subject and the number of a version.
type Place = (Arc<str>, i32);

#[derive(Clone, Default)]
pub struct State {
    versions: OrdMap<Place, Arc<Version>>,
    by_id: OrdSet<(i32, Place)>,
    by_guid: OrdSet<([u8; 16], Place)>,
    /// What is referred to, then who refers to it.
    referrers: OrdSet<(Place, Place)>,
    /// Schemas that lie in the topic and do not count, with their ids.
    pub(super) void: OrdMap<Place, i32>,
    pub(super) highest_ids: OrdMap<String, i32>,
    /// Configs, modes and contexts, as they were written.
    pub(super) values: OrdMap<Key, Value>,
    associations: OrdMap<Bytes, Value>,
    /// Under which each key has a value in the topic, the latest last: compaction goes by bytes.
    spellings: OrdMap<Key, Vec<Bytes>>,
    /// By reason: the first offset, and how many.
    pub passed_over: BTreeMap<&'static str, (i64, u64)>,
}

#[derive(Clone, Debug)]
pub struct Version {
    pub subject: Arc<str>,
    pub number: i32,
    pub id: i32,
    pub stored: Arc<Stored>,
    pub is_deleted: bool,
    pub time_ms: i64,
    /// Its record's value but for the text, so that a deletion loses no property.
    pub(super) written: Box<str>,
}

/// Which versions count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    Live,
    Deleted,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Latest,
    Number(i32),
}

impl Shown {
    pub fn has(self, version: &Version) -> bool {
        self == Self::All || version.is_deleted == (self == Self::Deleted)
    }
}

impl Version {
    pub fn content(&self) -> &Content {
        &self.stored.content
    }

    pub fn context(&self) -> &str {
        context_of(&self.subject)
    }

    pub(super) fn key(&self) -> Key {
        Key::Schema(self.subject.to_string(), self.number)
    }

    fn place(&self) -> Place {
        (self.subject.clone(), self.number)
    }

    fn referred(&self) -> impl Iterator<Item = Place> {
        self.content().references.iter().map(|it| (qualified(self.context(), &it.subject).into(), it.version))
    }
}

impl State {
    /// By subject and number.
    pub fn all(&self) -> impl Iterator<Item = &Version> {
        self.versions.values().map(Arc::as_ref)
    }

    /// The oldest first.
    pub fn versions(
        &self,
        subject: &str,
        shown: Shown,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        let subject: Arc<str> = subject.into();
        let all = self.versions.range((subject.clone(), 0)..=(subject, i32::MAX));
        all.map(|(_, version)| &**version).filter(move |version| shown.has(version))
    }

    /// The same of a subject that must have some.
    pub fn subject(&self, subject: &str, shown: Shown) -> Result<Vec<&Version>> {
        match Vec::from_iter(self.versions(subject, shown)) {
            all if all.is_empty() => refuse!(UnknownSubject, "there is no subject '{subject}'"),
            all => Ok(all),
        }
    }

    pub fn version(&self, subject: &str, wanted: Wanted, shown: Shown) -> Result<&Version> {
        let Some(latest) = self.versions(subject, shown).next_back() else {
            refuse!(UnknownSubject, "there is no subject '{subject}'");
        };
        let Wanted::Number(number) = wanted else { return Ok(latest) };
        match self.versions.get(&(latest.subject.clone(), number)).filter(|version| shown.has(version)) {
            Some(version) => Ok(version),
            None => refuse!(UnknownVersion, "subject '{subject}' has no version {number}"),
        }
    }

    /// In all contexts, deleted ones too.
    pub fn with_id(&self, id: i32) -> impl Iterator<Item = &Version> {
        self.indexed(&self.by_id, id)
    }

    pub fn with_guid(&self, guid: [u8; 16]) -> impl Iterator<Item = &Version> {
        self.indexed(&self.by_guid, guid)
    }

    pub fn referrers(&self, version: &Version) -> impl Iterator<Item = &Version> {
        self.indexed(&self.referrers, version.place())
    }

    pub fn highest_id(&self, context: &str) -> i32 {
        self.highest_ids.get(context).copied().unwrap_or(0)
    }

    pub fn associations(&self) -> impl Iterator<Item = &Value> {
        self.associations.values()
    }

    /// Those that were declared; a topic of an old release has others too.
    pub fn contexts(&self) -> impl Iterator<Item = &str> {
        let declared = self.values.keys().filter_map(|key| match key {
            Key::Context(name) => Some(name.as_str()),
            _ => None,
        });
        declared.chain([DEFAULT_CONTEXT])
    }

    /// Under the spelling that the topic has for it.
    pub(super) fn put(&self, key: &Key, value: &Value) -> Record {
        let key =
            self.spellings.get(key).and_then(|all| all.last().cloned()).unwrap_or_else(|| key.spelled());
        Record { key, value: Some(value.to_string().into()) }
    }

    /// One for each spelling; none for what is not there.
    pub(super) fn tombstones(&self, key: &Key) -> Vec<Record> {
        self.spellings
            .get(key)
            .into_iter()
            .flatten()
            .map(|key| Record { key: key.clone(), value: None })
            .collect()
    }

    pub fn apply(&mut self, offset: i64, time_ms: i64, key: &[u8], value: Option<&[u8]>) {
        if let Err(reason) = self.take(time_ms, key, value) {
            self.passed_over.entry(reason).or_insert((offset, 0)).1 += 1;
        }
    }

    fn take(&mut self, time_ms: i64, spelling: &[u8], value: Option<&[u8]>) -> Result<(), &'static str> {
        // Old releases of Karapace wrote their tombstones as empty values.
        let value = value.filter(|value| !value.is_empty());
        let object = |bytes| serde_json::from_slice(bytes).ok().filter(Value::is_object);
        let value = value.map(|bytes| object(bytes).ok_or("a value that is no JSON object")).transpose();
        match Found::of(spelling)? {
            Found::Noop => {}
            Found::ClearSubject(scope) => value?.iter().for_each(|_| self.clear(&scope)),
            Found::Association => set(&mut self.associations, Bytes::copy_from_slice(spelling), value?),
            Found::Own(key) => {
                let mut all = self.spellings.remove(&key).unwrap_or_else(|| Vec::with_capacity(1));
                all.retain(|known| known != spelling);
                all.extend((value != Ok(None)).then(|| Bytes::copy_from_slice(spelling)));
                set(&mut self.spellings, key.clone(), Some(all).filter(|all| !all.is_empty()));
                self.change(time_ms, key, value?)?;
            }
        }
        Ok(())
    }

    fn change(&mut self, time_ms: i64, key: Key, value: Option<Value>) -> Result<(), &'static str> {
        match (key, value) {
            (Key::Schema(subject, number), Some(value)) => {
                self.add((subject.into(), number), time_ms, value)?
            }
            (Key::Schema(subject, number), None) => self.remove(&(subject.into(), number)),
            (Key::DeleteSubject(subject), Some(value)) => {
                let last = number(&value["version"]).ok_or("a deletion without a version")?;
                let covered = self.versions(&subject, Shown::Live).filter(|version| version.number <= last);
                for version in Vec::from_iter(covered.cloned()) {
                    self.versions.insert(version.place(), Arc::new(Version { is_deleted: true, ..version }));
                }
            }
            (Key::HighestIds, Some(value)) => {
                for (context, id) in value["highestIds"].as_object().into_iter().flatten() {
                    self.raise_highest_id(context, number(id).unwrap_or(0));
                }
            }
            (Key::DeleteSubject(_) | Key::HighestIds, None) => {}
            (key @ (Key::Config(_) | Key::Mode(_) | Key::Context(_)), value) => {
                set(&mut self.values, key, value)
            }
        }
        Ok(())
    }

    fn add(&mut self, place: Place, time_ms: i64, mut value: Value) -> Result<(), &'static str> {
        let id = number(&value["id"]).filter(|id| *id >= 0).ok_or("a schema without an id")?;
        let context = context_of(&place.0);
        // Records may carry the id even of what cannot be read here.
        self.raise_highest_id(context, id);
        let content = Content::of(&value).ok().filter(|content| !content.text.is_empty());
        let content = content.ok_or("a schema without a text, or with broken references")?;
        let owner = self.with_id(id).find(|it| it.context() == context).map(|it| it.stored.clone());
        let stored = match owner {
            Some(owner) if owner.content == content => owner,
            Some(owner) if !owner.content.has_text_of(&content) => {
                if !self.versions.contains_key(&place) {
                    self.void.insert(place, id);
                }
                return Err("a schema with the id of another");
            }
            _ => {
                let guid = value["guid"].as_str().and_then(guid_of).unwrap_or_else(|| content.implied_guid());
                Arc::new(Stored { content, guid, structure_hash: Default::default() })
            }
        };
        value["schema"] = Value::Null;
        let version = Version {
            subject: place.0.clone(),
            number: place.1,
            id,
            stored,
            is_deleted: value["deleted"] == true,
            time_ms: value["ts"].as_i64().unwrap_or(time_ms),
            written: value.to_string().into(),
        };
        self.remove(&place);
        self.by_id.insert((id, place.clone()));
        self.by_guid.insert((version.stored.guid, place.clone()));
        self.referrers.extend(version.referred().map(|referred| (referred, place.clone())));
        self.versions.insert(place, Arc::new(version));
        Ok(())
    }

    fn remove(&mut self, place: &Place) {
        self.void.remove(place);
        let Some(version) = self.versions.remove(place) else { return };
        self.by_id.remove(&(version.id, place.clone()));
        self.by_guid.remove(&(version.stored.guid, place.clone()));
        for referred in version.referred() {
            self.referrers.remove(&(referred, place.clone()));
        }
    }

    fn clear(&mut self, scope: &str) {
        let deleted = self.all().filter(|version| version.is_deleted && is_within(&version.subject, scope));
        for (place, id) in Vec::from_iter(deleted.map(|version| (version.place(), version.id))) {
            self.remove(&place);
            self.void.insert(place, id);
        }
    }

    fn raise_highest_id(&mut self, context: &str, id: i32) {
        if id > self.highest_id(context) {
            self.highest_ids.insert(context.to_owned(), id);
        }
    }

    fn indexed<'a, K: Ord + Clone>(
        &'a self,
        index: &'a OrdSet<(K, Place)>,
        key: K,
    ) -> impl Iterator<Item = &'a Version> {
        let from = index.range((key.clone(), Place::default())..);
        from.take_while(move |entry| entry.0 == key).map(|(_, place)| &*self.versions[place])
    }
}

fn set<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
