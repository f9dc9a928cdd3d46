//! The options of `klamm consume`.

use std::time::Duration;

use clap::Args;

use crate::format::Format;
use crate::schemas::Formats;
use crate::session::Options;
use crate::spec::{self, Range};

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm consume greetings                          follow what comes
  klamm consume greetings --from-beginning -e      all that is there, then end
  klamm consume orders -o -10                      the last ten of each partition, then follow
  klamm consume orders -o @2h..@1h --grep o-17 -f '%p %o %k: %s\\n'
  klamm consume orders --value-format avro         as JSON, by the schema that each record names
  klamm consume __consumer_offsets --decode-offsets   commits and group changes as JSON
  klamm consume orders -g billing                  as a member of a group, which remembers
  klamm consume jobs --share workers --exec ./do   as a queue: each record to one of the group's members";

#[derive(Args)]
pub struct Consume {
    #[arg(value_name = "TOPIC", required = true)]
    pub(super) topics: Vec<String>,
    /// Begin at the first record, not at the end; in a group only where it has no offset.
    #[arg(long, conflicts_with = "offset")]
    pub(super) from_beginning: bool,
    /// Where to begin: beginning, end, N, -N before the end, @TIME (2026-01-31T12:00:00Z, milliseconds, 2h); FROM..TO ends before TO.
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    pub(super) offset: Option<Range>,
    /// End where the partitions ended at the start; with --share when the group has nothing left to do.
    #[arg(short, long)]
    pub(super) exit: bool,
    /// End after so many records.
    #[arg(short = 'n', long, value_name = "N")]
    pub(super) max_records: Option<u64>,
    /// Be a member of this group: begin at its offsets, and commit.
    #[arg(short, long)]
    pub(super) group: Option<String>,
    /// Be a member of this share group: the topics are a queue, and each record goes to one member.
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["group", "offset", "partitions", "regex"])]
    pub(super) share: Option<String>,
    /// Give each record to this shell command, on its stdin. Exit code 0 accepts it, and 65 rejects it. After any other it comes again, following a pause.
    #[arg(long, value_name = "COMMAND", requires = "share")]
    pub(super) exec: Option<String>,
    /// Only these partitions.
    #[arg(short, long = "partition", value_name = "N", value_delimiter = ',', conflicts_with = "regex")]
    pub(super) partitions: Vec<i32>,
    /// The topics are regular expressions for whole names.
    #[arg(short, long)]
    pub(super) regex: bool,
    /// Only records whose key, value or a header's value has a match.
    #[arg(long, value_name = "REGEX")]
    pub(super) grep: Option<regex::bytes::Regex>,
    /// End after so long without a record, such as 5s.
    #[arg(long, value_name = "DURATION", value_parser = spec::duration)]
    pub(super) idle: Option<Duration>,
    /// Print keys, with this behind them.
    #[arg(short = 'K', long, value_name = "TEXT", group = "form")]
    pub(super) key_separator: Option<String>,
    /// %t topic, %p partition, %o offset, %k key, %s value, %h headers, %T timestamp, %K %S sizes; {hex}, {base64} or {json} after %k %s %h; {iso} or {local} after %T.
    #[arg(short, long, group = "form")]
    pub(super) format: Option<Format>,
    /// A line of JSON for each record, with all that it has.
    #[arg(long, group = "form")]
    pub(super) json: bool,
    /// Decode the records of __consumer_offsets, and print them as JSON.
    #[arg(long, conflicts_with_all = ["key_format", "value_format"])]
    pub(super) decode_offsets: bool,
    /// Print this for a null key or value, in place of nothing.
    #[arg(short = 'Z', long, value_name = "TEXT")]
    pub(super) null: Option<String>,
    /// read_committed leaves aborted and open transactions out [default: read_uncommitted]
    #[arg(long, value_name = "LEVEL")]
    pub(super) isolation_level: Option<String>,
    #[command(flatten)]
    pub(super) formats: Formats,
    #[command(flatten)]
    pub(crate) options: Options,
}
