//! `klamm debug dump`, which prints the batches of a segment or a metadata snapshot and checks their CRCs. It only reads, so it is
//! safe beside a running node.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and reads real files")]

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use klamm_cluster::metadata_log::batches::{BatchContent, decode_batches};
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchHeader, BatchRewriter, Record, check_crc};

const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;

/// Options of `klamm debug dump`.
#[derive(Args)]
pub struct DumpArgs {
    /// Segments (.log) or metadata snapshots (.checkpoint) of Klamm or Kafka.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Also print the records.
    #[arg(long)]
    records: bool,
    /// Print the records as cluster metadata, without passwords and keys.
    #[arg(long, conflicts_with = "records")]
    metadata: bool,
}

/// Exits with 1 if a file is damaged or cannot be read.
pub fn run(args: &DumpArgs) -> Result<ExitCode> {
    let mut out = BufWriter::new(io::stdout().lock());
    let mut code = ExitCode::SUCCESS;
    for path in &args.files {
        let dumped = dump_file(args, path, &mut out);
        match out.flush().map_err(Into::into).and(dumped) {
            Ok(()) => {}
            Err(error) if error.downcast_ref().map(io::Error::kind) == Some(ErrorKind::BrokenPipe) => break,
            Err(error) => {
                eprintln!("klamm: {}: {}", path.display(), klamm_commands::format_error(&error));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

fn dump_file(args: &DumpArgs, path: &Path, out: &mut dyn Write) -> Result<()> {
    let name = path.to_string_lossy();
    ensure!(
        !name.ends_with("index") && !name.ends_with(".snapshot"),
        "this kind of file has no batches; pass the .log file that it belongs to"
    );
    let file = File::open(path)?;
    let len_bytes = file.metadata()?.len();
    ensure!(path.is_file(), "this is not a file; pass the .log files of a partition's directory");

    writeln!(out, "file {name}")?;
    dump(args, &mut BufReader::new(file.take(len_bytes)), len_bytes, out)
}

fn dump(args: &DumpArgs, input: &mut dyn BufRead, len_bytes: u64, out: &mut dyn Write) -> Result<()> {
    let mut decoder = BatchRewriter::new();
    let mut first_damaged = None;
    let mut position = 0;
    while position < len_bytes {
        let next = read_batch(input, len_bytes - position)
            .with_context(|| format!("no batch at position {position}"))?;
        let Some((header, batch)) = next else {
            writeln!(out, "preallocated position={position} bytes={}", len_bytes - position)?;
            break;
        };

        let is_valid = check_crc(&batch);
        print_header(&header, position, is_valid, out)?;
        if !is_valid {
            first_damaged.get_or_insert(position);
        } else if args.metadata {
            print_metadata(&batch, out)?;
        } else if args.records {
            for record in decoder.records(&header, &batch, DECOMPRESSED_BYTES_MAX)? {
                print_record(&header, record?, out)?;
            }
        }
        position += u64::from(header.batch_bytes);
    }
    first_damaged.map_or(Ok(()), |position| bail!("the batch at position {position} fails its checksum"))
}

/// Returns `None` if only zeros are left, as in a segment that is being written.
fn read_batch(input: &mut dyn BufRead, left_bytes: u64) -> Result<Option<(BatchHeader, Bytes)>> {
    let mut batch = Vec::new();
    input.take(BATCH_HEADER_BYTES as u64).read_to_end(&mut batch)?;
    if batch.iter().all(|byte| *byte == 0) {
        let other = input.bytes().find(|byte| !matches!(byte, Ok(0))).transpose()?;
        ensure!(other.is_none(), "zeros are followed by data; if a node is writing the file, try again");
        return Ok(None);
    }

    let header = BatchHeader::parse(&batch)?;
    let batch_bytes = u64::from(header.batch_bytes);
    ensure!(batch_bytes <= left_bytes, "its length is {batch_bytes} bytes, but only {left_bytes} are left");
    input.take(batch_bytes - BATCH_HEADER_BYTES as u64).read_to_end(&mut batch)?;
    Ok(Some((header, batch.into())))
}

fn print_header(header: &BatchHeader, position: u64, is_valid: bool, out: &mut dyn Write) -> io::Result<()> {
    let BatchHeader {
        base_offset, record_count, batch_bytes, leader_epoch, max_timestamp, attributes, ..
    } = header;
    let BatchHeader { producer_id, producer_epoch, base_sequence, .. } = header;
    let last_offset = base_offset.0.wrapping_add(header.last_offset_delta.into());
    let compression =
        attributes.compression().map_or("unknown".to_owned(), |codec| format!("{codec:?}").to_lowercase());
    writeln!(
        out,
        "batch offset={base_offset} last_offset={last_offset} records={record_count} position={position} \
         bytes={batch_bytes} leader_epoch={leader_epoch} max_timestamp={max_timestamp} producer_id={producer_id} \
         producer_epoch={producer_epoch} sequence={base_sequence} transactional={} control={} \
         compression={compression} valid={is_valid}",
        attributes.is_transactional(),
        attributes.is_control(),
    )
}

fn print_record(header: &BatchHeader, record: Record<'_>, out: &mut dyn Write) -> io::Result<()> {
    write!(out, "  offset={} timestamp={} ", record.offset, record.timestamp)?;
    match record.key.filter(|_| header.attributes.is_control()) {
        Some([0, 0, 0, 0]) => write!(out, "marker=abort")?,
        Some([0, 0, 0, 1]) => write!(out, "marker=commit")?,
        _ => write!(out, "key={} value={}", quoted(record.key), quoted(record.value))?,
    }
    for (name, value) in record.headers {
        write!(out, " header={}:{}", quoted(Some(name)), quoted(value))?;
    }
    writeln!(out)
}

fn quoted(bytes: Option<&[u8]>) -> String {
    let Some(bytes) = bytes else { return "null".to_owned() };
    str::from_utf8(bytes).map_or_else(|_| format!("\"{}\"", bytes.escape_ascii()), |text| format!("{text:?}"))
}

/// A record's `Debug` output leaves out its secrets.
fn print_metadata(batch: &Bytes, out: &mut dyn Write) -> Result<()> {
    for decoded in decode_batches(batch) {
        match decoded.context("--metadata")?.content {
            BatchContent::Control(records) => {
                records
                    .iter()
                    .try_for_each(|(offset, record)| writeln!(out, "  offset={offset} {record:?}"))?;
            }
            BatchContent::Records(records) => {
                for (offset, record) in records {
                    writeln!(out, "  offset={offset} {record:?}")?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use klamm_protocol::records::BatchBuilder;

    use super::*;

    fn dumped(bytes: &[u8]) -> (String, Result<()>) {
        let args = DumpArgs { files: Vec::new(), records: true, metadata: false };
        let mut out = Vec::new();
        let result = dump(&args, &mut &*bytes, bytes.len() as u64, &mut out);
        (String::from_utf8(out).unwrap(), result)
    }

    fn batch() -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        builder.push(7, Some(b"\xff"), Some("grüß\n".as_bytes()), &[]);
        builder.build().to_vec()
    }

    #[test]
    fn zeros_at_the_end_are_not_damage() {
        let (text, result) = dumped(&[batch(), vec![0; 100]].concat());
        result.unwrap();
        assert!(text.contains(r#"  offset=0 timestamp=7 key="\xff" value="grüß\n""#), "{text}");
        assert!(text.ends_with(" bytes=100\n"), "{text}");

        assert!(dumped(&[batch(), vec![0; 100], batch()].concat()).1.is_err());
    }

    #[test]
    fn every_cut_and_every_change_under_the_checksum_is_reported() {
        const MAGIC_POSITION: usize = 16;
        for position in 0..batch().len() {
            let mut changed = batch();
            changed[position] ^= 0x7f;
            assert!(dumped(&changed).1.is_err() || position < MAGIC_POSITION, "{position}");
            assert!(dumped(&batch()[..position]).1.is_err() || position < MAGIC_POSITION, "{position}");
        }
    }
}
