//! What the sink remembers about a topic, apart from its offsets.
//!
//! Notes are rows of `klamm_offsets`, because that is the only table that every sink may write, and because they must be
//! restored together with the offsets. A note has `note KIND TOPIC GROUP` as its `group_id`, its text as its `topic`, and
//! no offset, so earlier releases ignore it. The user may lack the right to delete, so an empty text means no note.

use std::collections::BTreeSet;

use klamm_client::TopicPartition;
use klamm_util::ordered::CollectOrdered;

use crate::postgres::Parameter::Texts;
use crate::postgres::{Connection, PgResult};

const INPUT: &str = "unnest($1::text[], $2::text[], $3::text[]) as input (id, content, partition)";

/// A kind of note.
#[derive(Clone, Copy)]
pub struct Notes(&'static str);

/// The ID of the topic that a partition's offset belongs to.
pub const TOPIC_ID: Notes = Notes("id");
/// The offset and the timestamp of a recent record. They reveal a log that has gone back without changing its ID.
pub const LANDMARK: Notes = Notes("landmark");
/// How much of a repeated snapshot has been read in a partition.
pub const SNAPSHOT: Notes = Notes("snapshot");
/// Why a partition's table differs from its original.
pub const WARNING: Notes = Notes("warning");
/// Each table that a topic has been written to.
pub const TABLES: Notes = Notes("table");
/// Each table that has passed the check of ownership for a topic.
pub const CLAIMS: Notes = Notes("claim");
/// Marks a partition whose first offset was not taken over from another sink.
pub const FRESH: Notes = Notes("fresh");
/// Each type that a field of a topic has had.
pub const FIELDS: Notes = Notes("field");

impl Notes {
    pub fn id(self, group: &str, topic: &str) -> String {
        format!("note {} {topic} {group}", self.0)
    }

    pub async fn read(
        self,
        connection: &mut Connection,
        group: &str,
        topics: &[&str],
    ) -> PgResult<Vec<(TopicPartition, String)>> {
        let sql = "select split_part(group_id, ' ', 3), partition, topic from klamm_offsets
            where group_id = any($1::text[]) and topic <> '' order by 1, 2";
        let ids: BTreeSet<String> = topics.iter().map(|topic| self.id(group, topic)).collect_ordered();
        let rows = connection.query(sql, &[Texts(ids.iter().map(|id| Some(&**id)).collect())]).await?;
        rows.iter()
            .map(|row| Ok((TopicPartition::new(row.text(0), row.number(1)?), row.text(2).to_owned())))
            .collect()
    }

    /// Adds to the notes about a whole topic.
    pub async fn add(
        self,
        connection: &mut Connection,
        group: &str,
        topic: &str,
        texts: &BTreeSet<String>,
    ) -> PgResult<()> {
        let sql =
            format!("insert into klamm_offsets select id, content, -1 from {INPUT} on conflict do nothing");
        let notes: Vec<_> = texts.iter().map(|text| (TopicPartition::new(topic, -1), text.clone())).collect();
        self.write(connection, &sql, group, &notes).await
    }

    /// Replaces the note of each partition. The transaction must have locked the partitions' offsets.
    pub async fn set(
        self,
        connection: &mut Connection,
        group: &str,
        notes: &[(TopicPartition, String)],
    ) -> PgResult<()> {
        let is_same = "stored.group_id = input.id and stored.partition = input.partition::integer";
        let sql = format!(
            "with updated as (update klamm_offsets stored set topic = content from {INPUT} where {is_same} and topic <> content)
            insert into klamm_offsets select id, content, partition::integer from {INPUT}
            where content <> '' and not exists (select from klamm_offsets stored where {is_same})"
        );
        self.write(connection, &sql, group, notes).await
    }

    async fn write(
        self,
        connection: &mut Connection,
        sql: &str,
        group: &str,
        notes: &[(TopicPartition, String)],
    ) -> PgResult<()> {
        if notes.is_empty() {
            return Ok(());
        }
        let rows: Vec<_> = notes
            .iter()
            .map(|(partition, text)| {
                [self.id(group, &partition.topic), text.clone(), partition.partition.to_string()]
            })
            .collect();
        let columns = [0, 1, 2].map(|index| Texts(rows.iter().map(|row| Some(&*row[index])).collect()));
        connection.query(sql, &columns).await.map(drop)
    }
}
