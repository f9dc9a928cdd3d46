//! The table `klamm_offsets`, which says where the sink continues in each partition.
//!
//! **Invariant:** a batch and the move of its offsets from the expected values are one transaction. A task that has
//! been replaced therefore writes nothing.

use std::collections::BTreeMap;

use klamm_client::TopicPartition;
use klamm_util::ordered::TryCollectOrdered;

use crate::postgres::Parameter::{Text, Texts};
use crate::postgres::{Connection, PgResult};
use crate::task::PartitionOffsets;

pub const CREATE: &str = "CREATE TABLE IF NOT EXISTS klamm_offsets \
    (group_id text, topic text, partition integer, next_offset bigint, PRIMARY KEY (group_id, topic, partition));";

pub const CHANGED: &str = "another task has changed the offsets in klamm_offsets";

/// A partition, the offset that its row is expected to have, and its new offset.
pub type Move<'a> = (&'a TopicPartition, Option<i64>, Option<i64>);

pub async fn exists(connection: &mut Connection) -> PgResult<bool> {
    Ok(connection.query_one("select to_regclass('klamm_offsets') is not null", &[]).await?.flag(0))
}

pub async fn read(connection: &mut Connection, group: &str) -> PgResult<PartitionOffsets> {
    let sql = "select topic, partition, next_offset from klamm_offsets where group_id = $1 and next_offset is not null";
    let rows = connection.query(sql, &[Text(group)]).await?;
    rows.iter()
        .map(|row| Ok((TopicPartition::new(row.text(0), row.number(1)?), row.number(2)?)))
        .try_collect_ordered()
}

/// Returns the offsets of one topic by partition. Its locks keep all tasks from writing the topic's records.
pub async fn of_topic(
    connection: &mut Connection,
    group: &str,
    topic: &str,
    locks: bool,
) -> PgResult<BTreeMap<i32, i64>> {
    let sql = format!(
        "select partition, coalesce(next_offset, 0) from klamm_offsets where group_id = $1 and topic = $2
        order by partition {}",
        if locks { "for update" } else { "" }
    );
    let rows = connection.query(&sql, &[Text(group), Text(topic)]).await?;
    rows.iter().map(|row| Ok((row.number::<i32>(0)?, row.number::<i64>(1)?))).try_collect_ordered()
}

/// Adds a row without an offset for each partition that has none.
pub async fn add_missing(connection: &mut Connection, group: &str, moves: &[Move<'_>]) -> PgResult<()> {
    let sql =
        "insert into klamm_offsets select $1, topic, partition::integer from MOVES on conflict do nothing";
    run(connection, sql, group, moves).await.map(drop)
}

/// Returns whether every row had its expected offset.
pub async fn advance(connection: &mut Connection, group: &str, moves: &[Move<'_>]) -> PgResult<bool> {
    // Locking in the order of `of_topic` avoids a deadlock with it.
    if moves.len() > 1 {
        let sql = "select from klamm_offsets
            where group_id = $1 and (topic, partition) in (select topic, partition::integer from MOVES)
            order by topic, partition for update";
        run(connection, sql, group, moves).await?;
    }

    let sql = "update klamm_offsets stored set next_offset = moves.next::bigint from MOVES
        where stored.group_id = $1 and stored.topic = moves.topic and stored.partition = moves.partition::integer
            and stored.next_offset is not distinct from moves.expected::bigint
        returning 1";
    Ok(run(connection, sql, group, moves).await? == moves.len())
}

/// Sets the offsets, whatever they were.
pub async fn overwrite(connection: &mut Connection, group: &str, moves: &[Move<'_>]) -> PgResult<()> {
    let sql = "insert into klamm_offsets select $1, topic, partition::integer, next::bigint from MOVES
        on conflict (group_id, topic, partition) do update set next_offset = excluded.next_offset";
    run(connection, sql, group, moves).await.map(drop)
}

/// Runs a statement in which `MOVES` is a table of the moves, and returns its number of rows.
async fn run(connection: &mut Connection, sql: &str, group: &str, moves: &[Move<'_>]) -> PgResult<usize> {
    let sql = sql.replace(
        "MOVES",
        "unnest($2::text[], $3::text[], $4::text[], $5::text[]) as moves (topic, partition, expected, next)",
    );
    let texts = moves.iter().map(|(partition, expected, next)| {
        let [index, expected, next] = [Some(partition.partition.into()), *expected, *next]
            .map(|parameter| parameter.map(|number: i64| number.to_string()));
        [Some(partition.topic.to_string()), index, expected, next]
    });
    let texts: Vec<_> = texts.collect();
    let column = |index: usize| Texts(texts.iter().map(|row| row[index].as_deref()).collect());
    Ok(connection.query(&sql, &[Text(group), column(0), column(1), column(2), column(3)]).await?.len())
}
