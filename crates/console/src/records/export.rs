//! Writes all records that a search finds to a file for download.
//!
//! # Invariants
//!
//! - An export holds one fetch response and a few chunks of text, however large the topic and however slow the browser.
//! - The records of a partition are in the order of their offsets.
//! - An export that fails before its first chunk is no download, so that the page can show the reason.
//! - One that fails later ends with a line that says so, and then with a broken connection. A proxy that speaks HTTP/1.0 to the
//!   console would hide the broken connection.
//! - If the filter could not judge some records, or only a failed registry could tell a schema ID from a number, the last line says
//!   so too, but the download succeeds.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::ops::Range;
use std::time::Duration;

use axum::body::Body;
use klamm_admin::connect::value_without_secrets;
use klamm_admin::format::{Format, INCOMPLETE_EXPORT, RecordFields, csv, iso_time};
use klamm_admin::records::{DataFormat, Decoded, Decoder, JsonForm, Problem, RecordPart};
use klamm_client::admin::Fetched;
use klamm_client::{Admin, ConsumedRecord, TopicPartition};
use klamm_http::Slot;
use klamm_registry::RegistryClient;
use klamm_util::ordered::singleton;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::display::preview;
use super::filter::{Filter, Unsearchable};
use super::search::{TIME_SLICE, TRANSFER_TIME_MAX};
use crate::display::pluralize;

pub(crate) const EXPORT_TIME_MAX: Duration = Duration::from_hours(1);
/// How long an export waits for a browser that reads nothing.
const STALL_TIME_MAX: Duration = Duration::from_mins(1);
/// How long the start of a download waits for a whole chunk.
const START_TIME_MAX: Duration = Duration::from_secs(3);
const FETCH_BYTES: i32 = 1 << 20;
const CHUNK_BYTES: usize = 64 << 10;
/// Without the byte order mark, Excel assumes the encoding of the user's country.
const CSV_HEAD: &str = "\u{feff}topic,partition,offset,timestamp,key,value,headers\r\n";

pub(crate) struct Export {
    pub(crate) admin: Admin,
    pub(crate) registry: Option<RegistryClient>,
    pub(crate) topic: String,
    pub(crate) filter: Filter,
    pub(crate) formats: [DataFormat; 2],
    pub(crate) reads_committed: bool,
    /// CSV is for people, and has the decoded text. JSON lines are for `klamm produce --json`, and have the stored bytes.
    pub(crate) is_csv: bool,
    pub(crate) offsets: BTreeMap<i32, Range<i64>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExportError {
    #[error(transparent)]
    Cluster(#[from] klamm_client::Error),
    #[error("a record cannot be decoded: {0}")]
    Decoding(Problem),
    #[error("it took more than an hour")]
    TooLong,
    #[error("the download stood still for a minute")]
    Stalled,
    #[error("the console has stopped")]
    Stopped,
}

impl Export {
    /// Starts the export on the current runtime, and waits for its first chunk.
    pub(crate) async fn start(self, slot: Slot) -> Result<Body, ExportError> {
        if let Some((partition, range)) = self.offsets.iter().find(|(_, range)| !range.is_empty()) {
            self.fetch(*partition, range.start..range.start + 1, 1).await?;
        }

        let (chunks, mut receiver) = mpsc::channel::<Vec<u8>>(1);
        let (outcome, outcome_receiver) = oneshot::channel();
        tokio::spawn(async move {
            let written = timeout(EXPORT_TIME_MAX, self.write_all(chunks)).await;
            let _ = outcome.send(written.unwrap_or(Err(ExportError::TooLong)));
            drop(slot);
        });

        let deadline = Instant::now() + START_TIME_MAX;
        let mut first = Vec::new();
        while first.len() < CHUNK_BYTES {
            match timeout_at(deadline, receiver.recv()).await {
                Ok(Some(chunk)) => first.extend(chunk),
                Ok(None) => {
                    return outcome_receiver
                        .await
                        .unwrap_or(Err(ExportError::Stopped))
                        .map(|()| first.into());
                }
                Err(_) => break,
            }
        }
        Ok(body(first, receiver, outcome_receiver))
    }

    async fn write_all(&self, chunks: mpsc::Sender<Vec<u8>>) -> Result<(), ExportError> {
        let send =
            async |text| chunks.send_timeout(text, STALL_TIME_MAX).await.map_err(|_| ExportError::Stalled);
        let mut text = if self.is_csv { CSV_HEAD.into() } else { Vec::new() };
        let json_lines = Format::lines(None, true);
        let mut slice_start = Instant::now();
        let mut doubtful = None;

        for (partition, mut range) in self.offsets.clone() {
            while !range.is_empty() {
                let mut fetched = self.fetch(partition, range.clone(), FETCH_BYTES).await?;
                for records in &mut fetched {
                    for record in &records? {
                        if let Some(reason) = self.write(&record, &json_lines, &mut text).await? {
                            doubtful.get_or_insert((0_i64, reason)).0 += 1;
                        }
                        if text.len() >= CHUNK_BYTES {
                            send(std::mem::take(&mut text)).await?;
                        }
                        if slice_start.elapsed() > TIME_SLICE {
                            tokio::task::yield_now().await;
                            slice_start = Instant::now();
                        }
                    }
                }
                range.start = fetched.next_offset();

                // A filter may find nothing for a long time, in which the user may cancel the download.
                send(std::mem::take(&mut text)).await?;
            }
        }

        if let Some((count, reason)) = doubtful {
            let records = pluralize(count, "record");
            text.extend(last_line(&format!("{records} could not be searched or decoded: {reason}")));
        }
        send(text).await
    }

    async fn fetch(
        &self,
        partition: i32,
        range: Range<i64>,
        bytes: i32,
    ) -> Result<Fetched, klamm_client::Error> {
        let wanted = singleton((TopicPartition::new(&self.topic, partition), (range, bytes)));
        self.admin.with_extra_timeout(TRANSFER_TIME_MAX).fetch(wanted, self.reads_committed).await?.one()
    }

    /// Returns the reason if it is unknown whether the record matches, or what it holds.
    async fn write(
        &self,
        record: &ConsumedRecord<'_>,
        json_lines: &Format,
        out: &mut Vec<u8>,
    ) -> Result<Option<Unsearchable>, ExportError> {
        let decoder =
            Decoder { registry: self.registry.as_deref(), form: JsonForm::Readable, formats: self.formats };
        match self.filter.matches(record, decoder).await {
            Ok(true) if self.is_csv => {
                return Ok(write_row(record, decoder, out).await?.map(Unsearchable::Undecodable));
            }
            Ok(true) => {
                let mut fields = RecordFields::from(record);
                fields.value =
                    value_without_secrets(record).map(|text| text.into_bytes().into()).or(fields.value);
                json_lines.write(&fields, out)
            }
            Ok(false) | Err(Unsearchable::Binary) => {}
            Err(Unsearchable::Undecodable(problem @ Problem::Registry(_))) => {
                return Err(ExportError::Decoding(problem));
            }
            Err(reason) => return Ok(Some(reason)),
        }
        Ok(None)
    }
}

/// A null is an empty cell without quotes. Bytes have no apostrophe, unlike text that begins with `0x`.
///
/// Returns the problem if the registry could not tell whether data has a schema or is a number.
async fn write_row(
    record: &ConsumedRecord<'_>,
    decoder: Decoder<'_>,
    out: &mut Vec<u8>,
) -> Result<Option<Problem>, ExportError> {
    let whole = |data: &Decoded<'_>| preview(data, usize::MAX);
    let parts =
        [decoder.decode(record, RecordPart::Key).await, decoder.decode(record, RecordPart::Value).await];
    let mut problems = parts.iter().flatten().filter_map(|part| part.problem.clone());
    if let Some(problem) = problems.find(|problem| matches!(problem, Problem::Registry(_))) {
        return Err(ExportError::Decoding(problem));
    }

    csv::write_text(record.topic(), out);
    let time = iso_time(record.timestamp()).unwrap_or_default();
    // Writing to a Vec cannot fail.
    let _ = write!(out, ",{},{},{time},", record.partition(), record.offset());
    for part in &parts {
        match part {
            Some(part @ Decoded { text: None, .. }) => out.extend(whole(part).bytes()),
            Some(part) => csv::write_text(&whole(part), out),
            None => {}
        }
        out.push(b',');
    }

    let headers = Vec::from_iter(record.headers().map(|(name, value)| {
        let value = value.map(|value| format!("={}", whole(&Decoded::plain(value))));
        whole(&Decoded::plain(name)) + &value.unwrap_or_default()
    }));
    csv::write_text(&headers.join("\n"), out);
    out.extend(b"\r\n");

    let mut numbers = parts.into_iter().flatten().filter(|part| part.number().is_some());
    Ok(numbers.find_map(|part| part.problem))
}

fn last_line(reason: &str) -> Vec<u8> {
    format!("{INCOMPLETE_EXPORT}{}\n", reason.replace(['\n', ',', '"'], " ")).into_bytes()
}

fn body(
    first: Vec<u8>,
    mut chunks: mpsc::Receiver<Vec<u8>>,
    outcome: oneshot::Receiver<Result<(), ExportError>>,
) -> Body {
    use futures_util::stream::{StreamExt as _, iter, once, poll_fn};

    let ending = once(async {
        let Err(error) = outcome.await.unwrap_or(Err(ExportError::Stopped)) else { return iter(Vec::new()) };
        iter(vec![Ok(last_line(&error.to_string())), Err(error)])
    });
    // The pause lets the server flush the last line, which it would otherwise drop with the connection.
    let ending = ending.flatten().then(async |item| {
        if item.is_err() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        item
    });
    Body::from_stream(
        iter([first]).chain(poll_fn(move |context| chunks.poll_recv(context))).map(Ok).chain(ending),
    )
}
