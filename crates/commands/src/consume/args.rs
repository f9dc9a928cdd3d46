//! The command-line options of `klamm consume`.

use std::time::Duration;

use clap::Args;
use klamm_admin::format::Format;

use crate::support::schemas::SchemaFormats;
use crate::support::session::Options;
use crate::support::spec::{self, OffsetRange};

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm consume greetings                          print new records as they arrive
  klamm consume greetings --from-beginning -e      print all existing records, then exit
  klamm consume orders -o -10                      print the last ten of each partition, then follow
  klamm consume orders -o @2h..@1h --grep o-17 -f '%p %o %k: %s\\n'
  klamm consume orders --value-format avro         decode each record to JSON with its schema
  klamm consume -r '.*' --value-format auto        decode the records that have a schema
  klamm consume counts -K : --value-format int64   show binary numbers as text
  klamm consume __consumer_offsets --decode-offsets   print commits and group changes as JSON
  klamm consume orders -g billing                  join a consumer group and commit offsets
  klamm consume jobs --share workers --exec ./do   work as a queue: each record goes to one group member";

#[derive(Args)]
pub struct Consume {
    #[arg(value_name = "TOPIC", required = true)]
    pub(super) topics: Vec<String>,
    /// Start at the first record instead of the end. In a group, this applies only to partitions without a
    /// committed offset.
    #[arg(long, conflicts_with = "offset")]
    pub(super) from_beginning: bool,
    /// Where to start: beginning, end, N, -N (the last N records) or @TIME (2026-01-31T12:00:00Z, epoch
    /// milliseconds, or an age such as 2h). FROM..TO stops before TO.
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    pub(super) offset: Option<OffsetRange>,
    /// Exit on reaching the end offsets that the partitions had at startup. With --share, exit when the group
    /// has no records left.
    #[arg(short, long)]
    pub(super) exit: bool,
    /// Exit after N records.
    #[arg(short = 'n', long, value_name = "N")]
    pub(super) max_records: Option<u64>,
    /// Join this consumer group, start at its committed offsets, and commit progress.
    #[arg(short, long)]
    pub(super) group: Option<String>,
    /// Join this share group. The topics act as a queue, and each record goes to one member.
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["group", "offset", "partitions", "regex", "grep"])]
    pub(super) share: Option<String>,
    /// Pass each record to this shell command on stdin. Exit code 0 accepts the record and 65 rejects it.
    /// After any other exit code, the record is redelivered following a pause.
    #[arg(long, value_name = "COMMAND", requires = "share")]
    pub(super) exec: Option<String>,
    /// Read only these partitions.
    #[arg(short, long = "partition", value_name = "N", value_delimiter = ',', conflicts_with = "regex")]
    pub(super) partitions: Vec<i32>,
    /// Treat the topics as regular expressions that must match the whole name.
    #[arg(short, long)]
    pub(super) regex: bool,
    /// Print only records whose key, value or any header value matches REGEX. Escaped JSON, binary numbers and
    /// data with a schema also match by what they stand for.
    #[arg(long, value_name = "REGEX")]
    pub(super) grep: Option<regex::bytes::Regex>,
    /// In a group, move past a record that cannot be read or decoded instead of stopping. A share group rejects it.
    #[arg(long)]
    pub(super) skip_unreadable: bool,
    /// Exit if no record arrives for this long, such as 5s.
    #[arg(long, value_name = "DURATION", value_parser = spec::duration)]
    pub(super) idle: Option<Duration>,
    /// Print each key before its value, separated by TEXT.
    #[arg(short = 'K', long, value_name = "TEXT", group = "form")]
    pub(super) key_separator: Option<String>,
    /// The output format: %t topic, %p partition, %o offset, %k key, %s value, %h headers, %T timestamp, %K
    /// key size, %S value size. Add {hex}, {base64} or {json} after %k, %s or %h, a number type such as {int64}
    /// after %k or %s, and {iso} or {local} after %T.
    #[arg(short, long, group = "form")]
    pub(super) format: Option<Format>,
    /// Print each record as one line of JSON, with all of its fields.
    #[arg(long, group = "form")]
    pub(super) json: bool,
    /// Decode the records of __consumer_offsets, and print them as JSON.
    #[arg(long, conflicts_with_all = ["key_format", "value_format"])]
    pub(super) decode_offsets: bool,
    /// Print TEXT for a null key or value instead of nothing.
    #[arg(short = 'Z', long, value_name = "TEXT")]
    pub(super) null: Option<String>,
    /// With read_uncommitted, also print aborted and open transactions. If read_committed is given explicitly, --exit
    /// stops at an open transaction instead of waiting for it [default: read_committed]
    #[arg(long, value_name = "LEVEL")]
    pub(super) isolation_level: Option<String>,
    #[command(flatten)]
    pub(super) formats: SchemaFormats,
    #[command(flatten)]
    pub(crate) options: Options,
}
