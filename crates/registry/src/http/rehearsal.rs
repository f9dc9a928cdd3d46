//! The registry's routes on top of an in-memory topic, for tests and fuzzing.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::{Value, json};

use super::answers::Asked;
use super::call::Call;
use super::rights::Rights;
use crate::state::{Desk, Parsed, Record, State};

/// A registry without a cluster. Its callers have all permissions.
#[derive(Default)]
pub struct Rehearsal {
    records: Vec<Record>,
    state: State,
    parsed: Parsed,
}

impl Rehearsal {
    /// Appends a record, as another writer to the topic would.
    pub fn append(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.state.apply(self.records.len() as i64, -1, key, value);
        self.records
            .push(Record { key: Bytes::copy_from_slice(key), value: value.map(Bytes::copy_from_slice) });
    }

    /// Handles a request and returns the body of the response.
    pub fn call(&mut self, method: &str, target: &str, body: Value, takes_all: bool) -> Value {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let decision = Call::of(method, path, query, takes_all).and_then(|mut call| {
            call.body = body;
            let desk = Desk { state: &self.state, parsed: &self.parsed, is_abandoned: &|| false };
            Asked { call: &call, desk, rights: &Rights::All }.decide()
        });
        match decision {
            Ok(decision) => {
                decision.records.iter().for_each(|record| self.append(&record.key, record.value.as_deref()));
                decision.answer
            }
            Err(error) => json!({ "error_code": error.code as u32, "message": error.message }),
        }
    }

    /// Returns a registry that has read the fully compacted topic.
    #[must_use]
    pub fn compacted(&self) -> Self {
        let mut seen = BTreeSet::new();
        let mut new = Self::default();
        let kept = Vec::from_iter(
            self.records.iter().rev().filter(|it| seen.insert(it.key.to_vec()) && it.value.is_some()),
        );
        kept.iter().rev().for_each(|record| new.append(&record.key, record.value.as_deref()));
        new
    }
}
