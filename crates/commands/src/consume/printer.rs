//! What `klamm consume` makes of a record: by its schemas, through `--grep`, in the format.

use std::io::Write;
use std::os::fd::AsFd;

use anyhow::Result;
use klamm_client::{ConsumedRecord, Error, Properties};

use super::args::Consume;
use crate::exit::told;
use crate::format::{Fields, Format};
use crate::schemas::Schemas;
use crate::session::Session;

pub(super) struct Printer {
    format: Format,
    schemas: Option<Schemas>,
    grep: Option<regex::bytes::Regex>,
    /// Without std's buffer, which looks for line ends.
    stdout: std::fs::File,
    /// Not yet written.
    pub(super) text: Vec<u8>,
    /// Of `--max-records`.
    pub(super) records_left: u64,
}

/// What has become of a record.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Taken {
    Printed,
    PassedOver,
    /// That is reported.
    Unreadable,
}

impl Printer {
    pub(super) fn new(args: &Consume, properties: &Properties, session: &Session) -> Result<Self> {
        let lines = || Format::lines(args.key_separator.as_deref(), args.json || session.report.is_json);
        let mut format = args.format.clone().unwrap_or_else(lines);
        format.null = args.null.clone().map(String::into_bytes);
        Ok(Self {
            format,
            schemas: args.formats.schemas(properties)?,
            grep: args.grep.clone(),
            stdout: std::io::stdout().as_fd().try_clone_to_owned()?.into(),
            text: Vec::new(),
            records_left: args.max_records.unwrap_or(u64::MAX),
        })
    }

    /// Adds a record to the text. It fails if the registry does.
    pub(super) async fn take(&mut self, record: &ConsumedRecord<'_>, session: &mut Session) -> Result<Taken> {
        let mut fields = fields(record);
        if let Some(schemas) = &self.schemas
            && let Err(why) = schemas.decode(&mut fields).await?
        {
            let (partition, offset) = (record.topic_partition().clone(), record.offset());
            let error = Error::Record { partition, offset, reason: told(&why) };
            session.report.fail_in_stream(record.topic_partition(), &error);
            return Ok(Taken::Unreadable);
        }
        let headers = fields.headers.iter().map(|header| &header.1);
        let mut parts = [&fields.key, &fields.value].into_iter().chain(headers).flatten();
        if self.grep.as_ref().is_some_and(|grep| !parts.any(|part| grep.is_match(part))) {
            return Ok(Taken::PassedOver);
        }
        self.format.write(&fields, &mut self.text);
        self.records_left -= 1;
        session.report.has_done_any = true;
        Ok(Taken::Printed)
    }

    pub(super) fn flush(&mut self) -> std::io::Result<()> {
        let written = self.stdout.write_all(&self.text);
        self.text.clear();
        written
    }
}

fn fields<'a>(record: &ConsumedRecord<'a>) -> Fields<'a> {
    Fields {
        topic: record.topic(),
        partition: Some(record.partition()),
        offset: record.offset(),
        timestamp: Some(record.timestamp()),
        key: record.key().map(Into::into),
        value: record.value().map(Into::into),
        headers: record.headers().map(|(name, value)| (name.into(), value.map(Into::into))).collect(),
    }
}
