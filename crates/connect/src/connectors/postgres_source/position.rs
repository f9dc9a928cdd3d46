//! The source's offset. It has Debezium's fields, so that either program can continue where the other has stopped, and
//! some of its own. This module is pure.

use std::collections::BTreeSet;

use klamm_http::lenient::{from_object, or_default};
use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::history::{CommitId, Timeline};
use crate::postgres::Lsn;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The identifier of the database cluster.
    pub system: Option<String>,
    /// Every transaction that committed before this point has been written. `None` means the slot's position.
    pub commit: Option<Lsn>,
    /// The last change that has been written of the next transaction.
    pub partial: Option<Partial>,
    pub commit_micros: i64,
    pub lineage: Lineage,
    /// The ID of the ledger that belongs to this offset.
    pub ledger_id: Option<u32>,
    /// Whether the ledger has tables that are stale or wait for a snapshot. `klamm connector move` checks this.
    pub has_unfinished_tables: bool,
    /// The tags of the tables that need no snapshot. Only offsets of the first format have them.
    pub tables: Option<BTreeSet<String>>,
    /// Set while the initial snapshot is in progress.
    pub snapshot: Option<SnapshotPoint>,
}

/// What identifies the log that the position is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    pub timeline: Option<Timeline>,
    pub is_from_standby: bool,
    /// The records show nothing that was committed at or after this.
    pub written: Lsn,
    /// The last transaction with changes in the publication.
    pub last_change: Option<CommitId>,
    publication_hash: u32,
    /// Repeats the position, to show whether a user has edited that.
    commit: Lsn,
}

/// A change within a transaction. LSNs rise only within one transaction, and the rows of a `COPY` share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partial {
    pub xid: u32,
    pub lsn: Lsn,
    /// The number of changes at `lsn`, up to and including this one.
    pub count: u64,
}

/// The last row that has been written of a table. Only offsets of the first format have it, because they have no ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotPoint {
    pub table: String,
    /// The names and values of the key's columns.
    pub key: Vec<(String, String)>,
}

/// An offset as it is read. Debezium or a user may have written it, so every field is optional.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredOffset<'a> {
    #[serde(deserialize_with = "or_default")]
    lsn: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    lsn_proc: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    lsn_commit: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    lsn_events_processed: Option<u64>,
    #[serde(rename = "txId", deserialize_with = "or_default")]
    xid: Option<u64>,
    #[serde(rename = "messageType", deserialize_with = "or_default")]
    message_type: &'a str,
    #[serde(deserialize_with = "or_default")]
    ts_usec: i64,

    /// A boolean, or the kind of the snapshot.
    snapshot: Json,
    #[serde(deserialize_with = "or_default")]
    snapshot_completed: bool,
    #[serde(deserialize_with = "or_default")]
    last_snapshot_record: bool,

    #[serde(deserialize_with = "or_default")]
    klamm_system: Option<String>,
    #[serde(deserialize_with = "or_default")]
    klamm_lineage: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    klamm_ledger: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    klamm_unfinished: bool,
    #[serde(deserialize_with = "or_default")]
    klamm_tables: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    klamm_snapshot: Option<&'a str>,
}

/// An offset as it is written.
#[derive(Serialize)]
struct NewOffset<'a> {
    lsn: u64,
    lsn_proc: u64,
    lsn_commit: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lsn_events_processed: Option<u64>,
    #[serde(rename = "txId", skip_serializing_if = "Option::is_none")]
    xid: Option<u32>,
    #[serde(rename = "messageType")]
    message_type: &'a str,
    ts_usec: i64,

    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot_completed: Option<bool>,

    klamm_system: Option<&'a str>,
    klamm_lineage: String,
    klamm_ledger: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    klamm_unfinished: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the offset needs lsn, a position in the WAL as a number")]
pub struct MissingLsn;

impl Position {
    /// Moves to a point from which nothing has been written.
    pub fn restart_at(&mut self, commit: Option<Lsn>) {
        self.commit = commit;
        self.partial = None;
        self.lineage.written = commit.unwrap_or_default();
        self.lineage.last_change = None;
    }

    pub fn note_written(&mut self, end: Lsn) {
        self.lineage.written = self.lineage.written.max(end);
    }

    /// Returns the last transaction with changes in a publication, and starts to track that if it is not known.
    pub fn last_change(&mut self, publication: &str) -> CommitId {
        let hash = xxhash_rust::xxh3::xxh3_64(publication.as_bytes()) as u32;
        if std::mem::replace(&mut self.lineage.publication_hash, hash) != hash {
            self.lineage.last_change = None;
        }
        *self.lineage.last_change.get_or_insert(CommitId { lsn: self.commit.unwrap_or_default(), micros: 0 })
    }

    pub fn from_json(offset: &Json) -> Result<Self, MissingLsn> {
        let offset: StoredOffset<'_> = from_object(offset).unwrap_or_default();
        let last = offset.lsn_proc.or(offset.lsn).map(Lsn).ok_or(MissingLsn)?;

        let is_in_transaction =
            offset.lsn_proc.is_some() && !matches!(offset.message_type, "COMMIT" | "MESSAGE");
        let partial = match offset.xid {
            Some(xid) if is_in_transaction && offset.message_type != "BEGIN" => {
                Some(Partial { xid: xid as u32, lsn: last, count: offset.lsn_events_processed.unwrap_or(1) })
            }
            _ => None,
        };
        let commit = offset.lsn_commit.map(Lsn).or((!is_in_transaction).then_some(last));

        // If a user has edited the position, the stored lineage does not say what has been written.
        let stored: Option<Lineage> = offset.klamm_lineage.and_then(|text| serde_json::from_str(text).ok());
        let lineage = match stored {
            Some(stored) if Some(stored.commit) == commit => stored,
            _ => Lineage {
                written: last.max(commit.unwrap_or_default()),
                last_change: None,
                ..stored.unwrap_or_default()
            },
        };

        Ok(Self {
            snapshot: offset.snapshot_point(),
            system: offset.klamm_system,
            commit,
            partial,
            commit_micros: offset.ts_usec,
            lineage,
            ledger_id: offset.klamm_ledger.map(|id| id as u32),
            has_unfinished_tables: offset.klamm_unfinished,
            tables: offset
                .klamm_tables
                .map(|text| text.split_whitespace().map(str::to_owned).collect_ordered()),
        })
    }

    /// Kafka Connect allows only a flat object, so the lineage is encoded as text.
    pub fn to_json(&self) -> Json {
        let commit = self.commit.expect("a running source knows its position");
        let last = self.partial.map_or(commit, |partial| partial.lsn);
        let is_in_snapshot = self.snapshot.is_some();

        let offset = NewOffset {
            lsn: last.0,
            lsn_proc: last.0,
            lsn_commit: commit.0,
            lsn_events_processed: self.partial.map(|partial| partial.count),
            xid: self.partial.map(|partial| partial.xid),
            // Debezium only distinguishes changes from the start and the end of a transaction.
            message_type: if self.partial.is_some() { "UPDATE" } else { "COMMIT" },
            ts_usec: self.commit_micros,
            snapshot: is_in_snapshot.then_some("INITIAL"),
            snapshot_completed: is_in_snapshot.then_some(false),
            klamm_system: self.system.as_deref(),
            klamm_lineage: json!(Lineage { commit, ..self.lineage }).to_string(),
            klamm_ledger: self.ledger_id,
            klamm_unfinished: self.has_unfinished_tables,
        };
        json!(offset)
    }
}

impl StoredOffset<'_> {
    /// Returns `None` unless the initial snapshot is in progress.
    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        let has_begun = !matches!(self.snapshot, Json::Null | Json::Bool(false));
        if !has_begun || self.snapshot_completed || self.last_snapshot_record {
            return None;
        }

        let point = self.klamm_snapshot.and_then(|text| serde_json::from_str(text).ok());
        Some(point.map(|(table, key)| SnapshotPoint { table, key }).unwrap_or_default())
    }
}

impl Partial {
    /// Returns whether `change` is this change or an earlier one of the same transaction.
    pub fn covers(self, change: Self) -> bool {
        self.xid == change.xid && (change.lsn, change.count) <= (self.lsn, self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Position {
        Position::from_json(&serde_json::from_str(text).unwrap()).unwrap()
    }

    #[test]
    fn the_stored_fields_keep_their_names_and_order() {
        let mut offset =
            parse(r#"{"lsn_proc":9,"lsn_commit":5,"txId":7,"snapshot":true,"klamm_unfinished":true}"#)
                .to_json();
        assert!(offset["klamm_lineage"].take().is_string());

        let expected = concat!(
            r#"{"klamm_ledger":null,"klamm_lineage":null,"klamm_system":null,"klamm_unfinished":true,"#,
            r#""lsn":9,"lsn_commit":5,"lsn_events_processed":1,"lsn_proc":9,"messageType":"UPDATE","#,
            r#""snapshot":"INITIAL","snapshot_completed":false,"ts_usec":0,"txId":7}"#,
        );
        assert_eq!(offset.to_string(), expected);
    }

    #[test]
    fn a_field_of_another_type_counts_as_missing() {
        let odd = r#"{"lsn":9,"lsn_proc":"0/1","txId":null,"messageType":null,"ts_usec":1.5,"other":[]}"#;
        assert_eq!(parse(odd), parse(r#"{"lsn":9}"#));
    }

    #[test]
    fn the_offsets_of_debezium_are_understood() {
        let position = parse(
            r#"{"lsn_proc":80,"lsn_events_processed":2,"messageType":"INSERT","lsn_commit":36,"lsn":80,"txId":7}"#,
        );
        assert_eq!((position.commit, &position.tables), (Some(Lsn(36)), &None));
        let covers =
            |(xid, lsn, count)| position.partial.unwrap().covers(Partial { xid, lsn: Lsn(lsn), count });
        assert_eq!([(7, 79, 9), (7, 80, 2), (7, 80, 3), (8, 1, 1)].map(covers), [true, true, false, false]);
        let after_snapshot = parse(
            r#"{"last_snapshot_record":true,"lsn":48,"txId":7,"snapshot":"INITIAL","snapshot_completed":true}"#,
        );
        assert_eq!((after_snapshot.commit, after_snapshot.snapshot), (Some(Lsn(48)), None));
        assert!(parse(r#"{"lsn":48,"snapshot":"INITIAL","snapshot_completed":false}"#).snapshot.is_some());
        assert!(Position::from_json(&json!({ "lsn": "0/1" })).is_err());
    }

    #[test]
    fn an_offset_of_the_first_format_keeps_its_meaning() {
        let text = concat!(
            r#"{"klamm_snapshot":"[\"9-ab\",[[\"id\",\"5\"]]]","klamm_system":"77","klamm_tables":"1-aa 2-bb","lsn":80,"#,
            r#""lsn_commit":36,"lsn_events_processed":2,"lsn_proc":80,"messageType":"UPDATE","snapshot":"INITIAL","#,
            r#""snapshot_completed":false,"ts_usec":3,"txId":7}"#,
        );
        let position = parse(text);
        assert_eq!(
            position.snapshot,
            Some(SnapshotPoint { table: "9-ab".into(), key: vec![("id".into(), "5".into())] })
        );
        assert_eq!(position.tables, Some(["1-aa".into(), "2-bb".into()].into()));
        assert_eq!(
            (position.commit, position.partial),
            (Some(Lsn(36)), Some(Partial { xid: 7, lsn: Lsn(80), count: 2 }))
        );
    }

    #[test]
    fn an_offset_of_the_second_format_keeps_its_meaning_unless_it_is_edited() {
        let text = concat!(
            r#"{"klamm_ledger":5,"klamm_lineage":"{\"commit\":36,\"is_from_standby\":false,"#,
            r#"\"last_change\":{\"lsn\":20,\"micros\":3},\"publication_hash\":1,\"timeline\":{\"id\":2,\"start\":9},"#,
            r#"\"written\":21}","klamm_system":"77","klamm_unfinished":true,"lsn":36,"lsn_commit":36,"lsn_proc":36,"#,
            r#""messageType":"COMMIT","ts_usec":3}"#,
        );
        assert_eq!(parse(text).to_json().to_string(), text);
        assert_eq!(
            parse(&text.replace(r#""lsn_commit":36"#, r#""lsn_commit":99"#)).lineage.last_change,
            None
        );
    }
}
