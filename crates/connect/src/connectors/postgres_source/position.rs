//! The source's offset. It has Debezium's fields, so that either program can continue where the other has stopped, and
//! three of its own. This module is pure.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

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
    /// The tags of the tables that need no snapshot. `None` means all tables that are already published.
    pub tables: Option<BTreeSet<String>>,
    /// Set while a snapshot is in progress.
    pub snapshot: Option<SnapshotPoint>,
}

/// A change within a transaction. LSNs rise only within one transaction, and the rows of a `COPY` share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partial {
    pub xid: u32,
    pub lsn: Lsn,
    /// The number of changes at `lsn`, up to and including this one.
    pub count: u64,
}

/// The last row that has been written of a table. The key is empty if the table must be read from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotPoint {
    pub table: String,
    /// The names and values of the key's columns.
    pub key: Vec<(String, String)>,
}

impl Position {
    /// The position of a connector that has no offset.
    pub fn initial() -> Self {
        Self { tables: Some(BTreeSet::new()), ..Self::default() }
    }

    pub fn from_json(offset: &Json) -> Result<Self, String> {
        let lsn = |key: &str| offset[key].as_u64().map(Lsn);
        let last = lsn("lsn_proc")
            .or(lsn("lsn"))
            .ok_or("the offset needs lsn, a position in the WAL as a number")?;
        let tables =
            offset["klamm_tables"].as_str().map(|text| text.split_whitespace().map(str::to_owned).collect());
        let is_in_snapshot = !matches!(offset["snapshot"], Json::Null | Json::Bool(false))
            && offset["snapshot_completed"] != true
            && offset["last_snapshot_record"] != true;
        if is_in_snapshot && tables.is_none() {
            return Ok(Self::initial());
        }
        let is_in_transaction = lsn("lsn_proc").is_some()
            && !matches!(offset["messageType"].as_str(), Some("COMMIT" | "MESSAGE"));
        let partial = match offset["txId"].as_u64() {
            Some(xid) if is_in_transaction && offset["messageType"] != "BEGIN" => Some(Partial {
                xid: xid as u32,
                lsn: last,
                count: offset["lsn_events_processed"].as_u64().unwrap_or(1),
            }),
            _ => None,
        };
        let point = offset["klamm_snapshot"].as_str().and_then(|text| serde_json::from_str(text).ok());
        Ok(Self {
            system: offset["klamm_system"].as_str().map(str::to_owned),
            commit: lsn("lsn_commit").or((!is_in_transaction).then_some(last)),
            partial,
            commit_micros: offset["ts_usec"].as_i64().unwrap_or(0),
            tables,
            snapshot: is_in_snapshot
                .then(|| point.map(|(table, key)| SnapshotPoint { table, key }).unwrap_or_default()),
        })
    }

    /// Kafka Connect allows only a flat object, so lists are encoded as text.
    pub fn to_json(&self) -> Json {
        let commit = self.commit.expect("a running source knows its position");
        let last = self.partial.map_or(commit, |partial| partial.lsn);
        let tables: Vec<&str> = self.tables.iter().flatten().map(String::as_str).collect();
        let mut offset = json!({
            "lsn": last.0,
            "lsn_proc": last.0,
            "lsn_commit": commit.0,
            // Debezium only distinguishes changes from the start and the end of a transaction.
            "messageType": if self.partial.is_some() { "UPDATE" } else { "COMMIT" },
            "ts_usec": self.commit_micros,
            "klamm_system": self.system,
            "klamm_tables": tables.join(" "),
        });
        if let Some(partial) = self.partial {
            offset["txId"] = partial.xid.into();
            offset["lsn_events_processed"] = partial.count.into();
        }
        if let Some(SnapshotPoint { table, key }) = &self.snapshot {
            offset["snapshot"] = "INITIAL".into();
            offset["snapshot_completed"] = false.into();
            offset["klamm_snapshot"] = json!([table, key]).to_string().into();
        }
        offset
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
        assert_eq!(after_snapshot, Position { commit: Some(Lsn(48)), ..Position::default() });
        assert_eq!(
            parse(r#"{"lsn":48,"snapshot":"INITIAL","snapshot_completed":false}"#),
            Position::initial()
        );
        assert!(Position::from_json(&json!({ "lsn": "0/1" })).is_err());
    }

    #[test]
    fn a_stored_offset_keeps_its_meaning() {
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
        assert_eq!(position.to_json().to_string(), text);
    }
}
