//! The output pipeline of `klamm consume`: decodes each record with its schemas, filters it with `--grep`,
//! and formats it.

use std::io::{IsTerminal, Write};
use std::os::fd::AsFd;

use anyhow::Result;
use klamm_admin::format::{Format, RecordFields};
use klamm_admin::records::{JsonForm, internal};
use klamm_client::{ConsumedRecord, Error, Properties};
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::args::Consume;
use super::detection::Detection;
use super::grep::Grep;
use crate::support::exit::{format_error, interruption, usage_error};
use crate::support::numbers::Numbers;
use crate::support::progress::{self, Progress};
use crate::support::schemas::Schemas;
use crate::support::session::{Session, warn_of_unknown_modifiers};
use crate::support::terminal::is_pipe;

pub(super) struct Printer {
    format: Format,
    schemas: Option<Schemas>,
    detection: Option<Detection>,
    numbers: Numbers,
    /// Set with `--decode-offsets`.
    offsets_form: Option<JsonForm>,
    /// Whether a group would lose a record that is skipped.
    stops_at_unreadable: bool,
    /// False with `--exec`, where records go to the command instead.
    writes_to_stdout: bool,
    grep: Option<Grep>,
    pub(super) progress: Progress,
    read_count: u64,
    /// A raw handle that bypasses the standard library's line buffering, which scans for newlines.
    stdout: std::fs::File,
    is_terminal: bool,
    /// Formatted output that has not been written yet.
    pub(super) text: Vec<u8>,
    /// How many more records `--max-records` allows.
    pub(super) records_left: u64,
}

/// The outcome of processing one record.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RecordOutcome {
    Printed,
    Filtered,
    /// The record could not be decoded. The failure has been reported.
    Unreadable,
}

impl Printer {
    pub(super) async fn new(args: &Consume, properties: &Properties, session: &Session) -> Result<Self> {
        let lines = || Format::lines(args.key_separator.as_deref(), args.json || session.report.is_json);
        let mut format = args.format.clone().unwrap_or_else(lines);
        format.null = args.null.clone().map(String::into_bytes);
        format.is_readable = args.formats.readable;
        warn_of_unknown_modifiers(&format);

        let grep = match &args.grep {
            Some(regex) => Some(Grep::new(
                regex.clone(),
                args.formats.optional_registry(properties)?,
                args.formats.raw_parts(),
            )),
            None => args.formats.check_registry_is_used().map(|()| None)?,
        };
        let schemas = args.formats.schemas(properties).await?;
        let parts = args.formats.detected_parts();
        let detection = match parts.is_empty() {
            true => None,
            false => Some(Detection {
                registry: args.formats.optional_registry(properties)?,
                form: args.formats.form(),
                parts,
                has_warned: false,
            }),
        };
        if format.is_readable
            && schemas.is_none()
            && detection.is_none()
            && !(args.json || session.report.is_json || args.decode_offsets)
        {
            return Err(usage_error(
                "--readable requires --value-format, --key-format, --json or --decode-offsets",
            ));
        }

        let stdout: std::fs::File = std::io::stdout().as_fd().try_clone_to_owned()?.into();
        let is_terminal = stdout.is_terminal();
        format.is_for_terminal = is_terminal && args.exec.is_none();
        // Progress is hidden when records go to the terminal, where they show progress themselves, and when
        // they go to a pipe, because the reading program may be writing to the terminal.
        let is_quiet_output = !is_terminal && !is_pipe(&stdout) && args.exec.is_none();
        let is_search = args.grep.is_some() && is_terminal;

        Ok(Self {
            format,
            schemas,
            detection,
            numbers: args.formats.numbers(),
            offsets_form: args.decode_offsets.then(|| args.formats.form()),
            stops_at_unreadable: (args.group.is_some() || args.share.is_some()) && !args.skip_unreadable,
            writes_to_stdout: args.exec.is_none(),
            grep,
            progress: if is_quiet_output || is_search {
                session.progress("records read")
            } else {
                Progress::hidden()
            },
            read_count: 0,
            stdout,
            is_terminal,
            text: Vec::new(),
            records_left: args.max_records.unwrap_or(u64::MAX),
        })
    }

    /// Decodes, filters and formats a record, and appends it to `text`. Fails if the schema registry fails.
    pub(super) async fn process(
        &mut self,
        record: &ConsumedRecord<'_>,
        session: &mut Session,
    ) -> Result<RecordOutcome> {
        let mut fields = RecordFields::from(record);
        self.read_count += 1;
        self.progress.set(self.read_count);

        if let Some(detection) = &mut self.detection {
            detection.decode(record, &mut fields).await?;
        }
        let decoded = match (&self.schemas, self.offsets_form) {
            (Some(schemas), _) => schemas.decode(&mut fields).await?,
            (None, Some(form)) => decode_group_record(&mut fields, form),
            (None, None) => Ok(()),
        };
        if let Err(cause) = decoded.and_then(|()| self.numbers.decode(&mut fields)) {
            let partition = record.topic_partition().clone();
            let offset = record.offset();
            let error = Error::Record { partition, offset, reason: format_error(&cause) };
            self.check_skipping(&error)?;
            session.report.fail_in_stream(record.topic_partition(), &error);
            return Ok(RecordOutcome::Unreadable);
        }

        if let Some(grep) = &mut self.grep
            && !grep.matches(record, &fields).await
        {
            return Ok(RecordOutcome::Filtered);
        }

        self.format.write(&fields, &mut self.text);
        self.records_left -= 1;
        Ok(RecordOutcome::Printed)
    }

    /// Fails unless the record that has caused `error` may be skipped.
    pub(super) fn check_skipping(&self, error: &Error) -> Result<()> {
        anyhow::ensure!(
            !self.stops_at_unreadable,
            "{error}; correct the format, or add --skip-unreadable to give the record up (a share group also gives it \
             up at its delivery limit)"
        );
        Ok(())
    }

    pub(super) fn flush(&mut self) -> std::io::Result<()> {
        // The progress line would overwrite an unfinished line of output.
        if self.is_terminal && self.text.last().is_some_and(|byte| *byte != b'\n') {
            self.progress = Progress::hidden();
        }
        let written = if self.is_terminal && !self.text.is_empty() {
            progress::suspended(|| self.stdout.write_all(&self.text))
        } else {
            self.stdout.write_all(&self.text)
        };
        self.text.clear();
        written
    }

    /// Calls `stop` on Ctrl-C or SIGTERM, or when the reader of stdout closes its pipe, as `head` does.
    pub(super) fn on_interrupt_or_closed_pipe(&self, stop: impl FnOnce() + Send + 'static) {
        let interrupted = interruption();
        let pipe = self.stdout.try_clone().ok().filter(|file| self.writes_to_stdout && is_pipe(file));
        tokio::spawn(async move {
            tokio::select! {
                () = interrupted => {}
                Some(Ok(())) = async { Some(wait_until_closed(pipe?).await) } => {}
            }
            stop();
        });
    }
}

/// Waits until the reader has closed the pipe.
async fn wait_until_closed(write_end: std::fs::File) -> std::io::Result<()> {
    if cfg!(target_os = "linux") {
        // As a receiver, the write end wakes the runtime only on an error, and not whenever it is writable.
        return pipe::Receiver::from_file_unchecked(write_end)?.ready(Interest::ERROR).await.map(drop);
    }

    // kqueue reports no error, only the end of the file.
    let sender = pipe::Sender::from_file_unchecked(write_end)?;
    while !sender.ready(Interest::WRITABLE).await?.is_write_closed() {
        // This clears the readiness, so that the loop waits for the next event.
        let _ = sender.try_io(|| Err::<(), _>(std::io::ErrorKind::WouldBlock.into()));
    }
    Ok(())
}

fn decode_group_record(record: &mut RecordFields<'_>, form: JsonForm) -> Result<()> {
    let key = record.key.as_deref().unwrap_or_default();
    let parts = internal::decode_group_record(key, record.value.as_deref(), form)?;
    [record.key, record.value] = parts.map(|json| Some(json.into_bytes().into()));
    Ok(())
}
