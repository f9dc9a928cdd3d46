//! Joins each row of a left table with the row of a right table that it refers to (KIP-213).
//!
//! The two rows are usually in different tasks. The left task sends a *subscription* to the task of the foreign key,
//! which stores it. That task sends a *response* at once, and again whenever the right row changes. A response carries
//! the hash of the left value that it is meant for, because the left row may have changed in the meantime.

use std::sync::Arc;

use super::tables::Getter;
use super::topics::{sink_topic, without_outdated_ids};
use crate::data::{BoxError, Data};
use crate::formats::foreign_key::{Instruction, Response, Subscription, ValueHash, store_key};
use crate::formats::murmur3;
use crate::graph::{NodeContext, Operator, OutputRecord, Route, TopicId, operator};
use crate::record::{Change, Record};
use crate::state::{Cursor, Visibility};

/// A foreign key and a subscription, as they are in their topic.
type EncodedSubscription = Record<Option<Vec<u8>>, Vec<u8>>;
/// A primary key, and a response with the partition that it goes to.
type RoutedResponse = Record<Vec<u8>, (Option<i32>, Vec<u8>)>;

const MALFORMED: &str = "the value is not a subscription of a foreign-key join";
const OUTDATED: &str = "it is not the latest version of its key";

pub(crate) type Extractor<K, V, F> = Arc<dyn Fn(&K, &V) -> Option<F> + Send + Sync>;

/// The internal topics of one join.
#[derive(Clone, Copy)]
pub(crate) struct Topics {
    pub(crate) subscriptions: TopicId,
    pub(crate) responses: TopicId,
}

/// The encoded parts of a left row that the right side needs.
struct Reference {
    foreign_key: Option<Vec<u8>>,
    hash: ValueHash,
}

/// The left table of a join.
pub(crate) struct Left<K, V, F> {
    pub(crate) topics: Topics,
    pub(crate) extractor: Extractor<K, V, F>,
    pub(crate) keeps_unmatched: bool,
}

impl<K: Data, V: Data, F: Data> Left<K, V, F> {
    /// Returns the operator that turns the left table's updates into subscriptions.
    pub(crate) fn subscriber(self: Arc<Self>) -> Operator {
        operator(move |record: Record<K, Change<V>>, cx| {
            let Change { new, old } = &record.value;
            if cx.is_outdated {
                cx.count_dropped(OUTDATED);
                return Ok(());
            }
            let old_key = self.foreign_key(cx, &record.key, old.as_ref())?;
            let new_key = self.foreign_key(cx, &record.key, new.as_ref())?;
            if new.is_some() && new_key.is_none() && !self.keeps_unmatched {
                cx.count_dropped("its foreign key is null");
            }
            let hash = self.hash(cx, new.as_ref())?;
            let primary_key = self.primary_key(cx, &record.key)?;
            let is_left_row = self.keeps_unmatched && (new.is_some() || old.is_some());
            for (foreign_key, instruction) in instructions(old_key, new_key, is_left_row) {
                let value = subscription(cx, instruction, hash, &primary_key);
                cx.forward(Record {
                    key: foreign_key,
                    value,
                    timestamp: record.timestamp,
                    headers: record.headers.clone(),
                });
            }
            Ok(())
        })
    }

    /// Returns the operator that joins a response with the left row, if that has not changed since it subscribed.
    pub(crate) fn resolver<W: Data, R: Data>(
        self: Arc<Self>,
        left: Getter<K, V>,
        joiner: impl Fn(&V, Option<&W>) -> Option<R> + Send + Sync + 'static,
    ) -> Operator {
        operator(move |record: Record<K, Vec<u8>>, cx| {
            let response =
                Response::decode(&record.value).ok_or("the value is not a response of a foreign-key join")?;
            // An update that the record cache is holding back has not sent its subscription yet.
            let row = left(&record.key, Visibility::Forwarded, cx)?.map(|(value, _)| value);
            let hash = self.hash(cx, row.as_ref())?;
            if hash == response.hash {
                // The headers are those of an input record, and do not describe the value in the response.
                let values = cx.app.services.values(&cx.app.topics[self.topics.responses], None);
                let right: Option<W> = values.decode(response.value)?;
                let joined = row.and_then(|row| joiner(&row, right.as_ref()));
                cx.forward(record.with_value(joined));
                return Ok(());
            }
            cx.count_dropped("the row that it responds to has changed");
            if self.keeps_unmatched || response.value.is_some() {
                return Ok(());
            }
            // This response should have deleted the joined row, and the row's later subscription gets no response if
            // it has no match either. Without what follows, the joined row would stay forever.
            let reference = Reference { foreign_key: self.foreign_key(cx, &record.key, row.as_ref())?, hash };
            if reference.foreign_key.is_none() {
                cx.forward(record.with_value(None::<R>));
                return Ok(());
            }
            let primary_key = self.primary_key(cx, &record.key)?;
            subscribe_again(cx, self.topics, &record.with_key(primary_key).with_value(reference))
        })
    }

    fn foreign_key(
        &self,
        cx: &NodeContext<'_>,
        key: &K,
        value: Option<&V>,
    ) -> Result<Option<Vec<u8>>, BoxError> {
        let foreign_key = value.and_then(|value| (self.extractor)(key, value));
        cx.app.services.keys(&cx.app.topics[self.topics.subscriptions], None).encode(&foreign_key)
    }

    /// The contexts here have Java's names, under which a registry keeps the schemas of the left table.
    fn primary_key(&self, cx: &NodeContext<'_>, key: &K) -> Result<Vec<u8>, BoxError> {
        let topic = format!("{}-pk", cx.app.topics[self.topics.subscriptions]);
        Ok(cx.app.services.keys(&topic, None).encode(key)?.ok_or("the key of a table must not be null")?)
    }

    fn hash(&self, cx: &NodeContext<'_>, value: Option<&V>) -> Result<ValueHash, BoxError> {
        let Some(value) = value else { return Ok(None) };
        let topic = format!("{}-vh", cx.app.topics[self.topics.subscriptions]);
        Ok(cx.app.services.values(&topic, None).encode(value)?.as_deref().map(murmur3::hash))
    }
}

/// Returns what to send to which foreign key. With `needs_response`, even a row without a match gets one.
fn instructions(
    old: Option<Vec<u8>>,
    new: Option<Vec<u8>>,
    needs_response: bool,
) -> Vec<(Option<Vec<u8>>, Instruction)> {
    let has_moved = old.is_some() && old != new;
    if !needs_response && new.is_none() {
        return Vec::from_iter(has_moved.then_some((old, Instruction::UnsubscribeAndRespond)));
    }
    let instruction = if needs_response || has_moved {
        Instruction::SubscribeAndRespond
    } else {
        Instruction::SubscribeAndRespondIfFound
    };
    has_moved.then_some((old, Instruction::Unsubscribe)).into_iter().chain([(new, instruction)]).collect()
}

fn subscription(
    cx: &NodeContext<'_>,
    instruction: Instruction,
    hash: ValueHash,
    primary_key: &[u8],
) -> Vec<u8> {
    Subscription { instruction, hash, primary_key, partition: Some(cx.task.id.partition) }.encode()
}

fn subscribe_again(
    cx: &mut NodeContext<'_>,
    topics: Topics,
    row: &Record<Vec<u8>, Reference>,
) -> Result<(), BoxError> {
    let value = subscription(cx, Instruction::SubscribeAndRespond, row.value.hash, &row.key);
    cx.send(OutputRecord {
        topic: &cx.app.topics[topics.subscriptions],
        route: Route::Key,
        timestamp: Some(row.timestamp),
        key: row.value.foreign_key.as_deref(),
        value: Some(&value),
        headers: &row.headers,
    })
}

/// Returns the operator that stores or deletes a subscription, and passes it on.
pub(crate) fn receiver() -> Operator {
    operator(|record: EncodedSubscription, cx| {
        let subscription = Subscription::decode(&record.value).ok_or(MALFORMED)?;
        if let Some(foreign_key) = &record.key {
            let id = cx.node().stores[0];
            let key = cx.store(id).keys.of_table(&store_key(foreign_key, subscription.primary_key))?;
            let is_kept = matches!(
                subscription.instruction,
                Instruction::SubscribeAndRespond | Instruction::SubscribeAndRespondIfFound
            );
            cx.write_row_with_headers(id, key, is_kept.then_some(&record.value), &record.headers)?;
        }
        cx.forward(record);
        Ok(())
    })
}

/// Returns the operator that responds to a subscription.
pub(crate) fn responder<F: Data, W: Data>(topics: Topics, right: Getter<F, W>) -> Operator {
    operator(move |record: EncodedSubscription, cx| {
        let subscription = Subscription::decode(&record.value).ok_or(MALFORMED)?;
        let keys = cx.app.services.keys(&cx.app.topics[topics.subscriptions], None);
        let row = match &record.key {
            _ if subscription.instruction == Instruction::Unsubscribe => return Ok(()),
            // An update that the record cache is holding back will be sent to all subscribers when it is flushed.
            Some(key) => right(&F::decode(key, &keys)?, Visibility::Forwarded, cx)?,
            None => None,
        };
        let (value, timestamp) = row.unzip();
        let value = match subscription.instruction {
            Instruction::SubscribeAndRespondIfFound if value.is_none() => return Ok(()),
            Instruction::UnsubscribeAndRespond => None,
            _ => cx.app.services.values(&cx.app.topics[topics.responses], None).encode(&value)?,
        };
        let timestamp = record.timestamp.max(timestamp.unwrap_or(0));
        respond(cx, &subscription, &Record { key: (), value, timestamp, headers: record.headers.clone() });
        Ok(())
    })
}

/// Returns the operator that sends the right table's updates to their subscribers.
pub(crate) fn notifier<F: Data, W: Data>(topics: Topics) -> Operator {
    operator(move |record: Record<F, Change<W>>, cx| {
        if cx.is_outdated {
            cx.count_dropped(OUTDATED);
            return Ok(());
        }
        let key = cx.app.services.keys(&cx.app.topics[topics.subscriptions], None).encode(&record.key)?;
        let value =
            cx.app.services.values(&cx.app.topics[topics.responses], None).encode(&record.value.new)?;
        key.map_or(Ok(()), |key| notify(cx, &key, &record.with_key(()).with_value(value)))
    })
}

fn notify(
    cx: &mut NodeContext<'_>,
    foreign_key: &[u8],
    row: &Record<(), Option<Vec<u8>>>,
) -> Result<(), BoxError> {
    let id = cx.node().stores[0];
    let range = cx.store(id).keys.prefix_range(&store_key(foreign_key, &[]));
    let mut cursor = Cursor::new(range, false, Visibility::Latest);
    while let Some((_, stored)) = cx.next_row(id, &mut cursor)? {
        respond(cx, &Subscription::decode(stored.value()).ok_or(MALFORMED)?, row);
    }
    Ok(())
}

fn respond(cx: &mut NodeContext<'_>, subscription: &Subscription<'_>, row: &Record<(), Option<Vec<u8>>>) {
    let response = Response { hash: subscription.hash, value: row.value.as_deref() };
    cx.forward(RoutedResponse {
        key: subscription.primary_key.to_vec(),
        value: (subscription.partition, response.encode()),
        timestamp: row.timestamp,
        headers: row.headers.clone(),
    });
}

/// Returns the operator that writes a response to the partition of its left row. `has_key_id` says whether the left
/// table's encoded keys contain their schema id.
pub(crate) fn response_sink(has_key_id: bool) -> Operator {
    operator(move |Record { key, value: (partition, value), timestamp, headers }: RoutedResponse, cx| {
        cx.send(OutputRecord {
            topic: sink_topic(cx),
            route: partition.map_or(Route::Key, Route::Partition),
            timestamp: Some(timestamp),
            key: Some(&key),
            value: Some(&value),
            headers: &without_outdated_ids(&headers, has_key_id, false),
        })
    })
}
