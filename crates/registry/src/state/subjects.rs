//! The registry's state: subjects and their versions, the indexes over them, and `apply`. Cloning the state
//! is cheap.
//!
//! # Invariants
//!
//! - `apply` never fails. A record that it skips is counted.
//! - An id keeps its first schema for as long as any version has that id.
//! - The highest id of a context never decreases.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use serde_json::Value;

use super::content::{Content, Stored};
use super::record::{Found, Key, Record, number};
use crate::error::{Result, refuse};
use crate::names::{DEFAULT_CONTEXT, context_of, guid_of, is_within, qualified};

/// A subject and a version number.
type Place = (Arc<str>, i32);

#[derive(Clone, Default)]
pub struct State {
    versions: OrdMap<Place, Arc<Version>>,
    by_id: OrdSet<(i32, Place)>,
    by_guid: OrdSet<([u8; 16], Place)>,
    /// Pairs of a referenced version and a version that references it.
    referrers: OrdSet<(Place, Place)>,
    /// Schema records that are in the topic but are not in effect, with their ids.
    pub(super) void: OrdMap<Place, i32>,
    pub(super) highest_ids: OrdMap<String, i32>,
    /// Configs, modes and contexts, as they were written.
    pub(super) values: OrdMap<Key, Value>,
    associations: OrdMap<Bytes, Value>,
    /// The serialized forms under which each key has a value in the topic, latest last. They matter because
    /// compaction compares key bytes.
    spellings: OrdMap<Key, Vec<Bytes>>,
    /// The records that were skipped, by reason: the first offset and the count.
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
    /// The value of the version's record without the schema text. A soft deletion rewrites it, so that no
    /// property is lost.
    pub(super) written: Box<str>,
}

/// Selects versions by whether they are soft-deleted.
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
    /// Returns all versions, ordered by subject and version number.
    pub fn all(&self) -> impl Iterator<Item = &Version> {
        self.versions.values().map(Arc::as_ref)
    }

    /// Returns the versions of a subject, oldest first.
    pub fn versions(
        &self,
        subject: &str,
        shown: Shown,
    ) -> impl DoubleEndedIterator<Item = &Version> + use<'_> {
        let subject: Arc<str> = subject.into();
        let all = self.versions.range((subject.clone(), 0)..=(subject, i32::MAX));
        all.map(|(_, version)| &**version).filter(move |version| shown.has(version))
    }

    /// Like [`Self::versions`], but fails if there are none.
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

    /// Returns the versions with this id in all contexts, including soft-deleted ones.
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

    /// Returns the declared contexts. A topic that an old release wrote may also use undeclared ones.
    pub fn contexts(&self) -> impl Iterator<Item = &str> {
        let declared = self.values.keys().filter_map(|key| match key {
            Key::Context(name) => Some(name.as_str()),
            _ => None,
        });
        declared.chain([DEFAULT_CONTEXT])
    }

    /// Returns a record that sets `key`, serialized in the form that the topic already has for it.
    pub(super) fn put(&self, key: &Key, value: &Value) -> Record {
        let key =
            self.spellings.get(key).and_then(|all| all.last().cloned()).unwrap_or_else(|| key.spelled());
        Record { key, value: Some(value.to_string().into()) }
    }

    /// Returns one tombstone for each serialized form of `key`, or none if the key is not in the topic.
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
        let value = value.map(|bytes| object(bytes).ok_or("a value that is not a JSON object")).transpose();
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
        // Records may carry this id even if the schema cannot be read here, so it must not be reused.
        self.raise_highest_id(context, id);
        let content = Content::of(&value).ok().filter(|content| !content.text.is_empty());
        let content = content.ok_or("a schema with no text or with invalid references")?;
        let owner = self.with_id(id).find(|it| it.context() == context).map(|it| it.stored.clone());
        let stored = match owner {
            Some(owner) if owner.content == content => owner,
            Some(owner) if !owner.content.has_text_of(&content) => {
                if !self.versions.contains_key(&place) {
                    self.void.insert(place, id);
                }
                return Err("a schema whose id belongs to another schema");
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
