//! What every command takes, and one run of a command: where the cluster is, the question before harm, the answer.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use klamm_client::{Admin, Partitions, Properties, TopicPartition};
use klamm_protocol::ordered::CollectOrdered;
use regex::Regex;

use crate::contexts::{Contexts, variable};
use crate::exit::{self, say, wrong_use};
use crate::progress::{self, Progress};
use crate::report::Report;
use crate::spec;

/// How long a command waits for a broker that may just be starting, as after `klamm serve &`.
const STARTUP_WAIT_MS: u64 = 3_000;

#[derive(Args, Clone)]
#[command(next_help_heading = "Cluster and output")]
pub struct Options {
    /// Brokers to begin with [default: KLAMM_BOOTSTRAP_SERVER, --command-config, the context, 127.0.0.1:9092]
    #[arg(short, long, global = true, value_name = "HOST:PORT")]
    bootstrap_server: Option<String>,
    /// One of `klamm context list` [default: KLAMM_CONTEXT, the one in use]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// A client.properties, as Kafka's tools take it.
    #[arg(long, global = true, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// A client property, under Kafka's name.
    #[arg(short = 'X', long = "set", global = true, value_name = "KEY=VALUE", value_parser = setting)]
    client_properties: Vec<(String, String)>,
    /// The form of the answer.
    #[arg(long, global = true, default_value = "table")]
    output: Output,
    /// How long to try, such as 5s [default: 3s to reach a broker, 15s for a request, 2m for a record that is sent]
    #[arg(long, global = true, value_name = "DURATION", value_parser = spec::duration)]
    timeout: Option<Duration>,
    /// No hints, no progress and no warnings.
    #[arg(short, long, global = true)]
    quiet: bool,
    /// Log connections, rebalances and retries on stderr; -vv also logs each request.
    #[arg(short, long, global = true, action = clap::ArgAction::Count, conflicts_with = "quiet")]
    verbose: u8,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

// For what destroys. (A doc comment would become the command's own.)
#[derive(Args, Clone, Copy)]
pub struct Consent {
    /// Do not ask; needed without a terminal.
    #[arg(short, long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// Only show what would be done.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

pub(crate) struct Session {
    /// What the user gave; a command puts its own defaults below and its flags on top.
    pub(crate) properties: Properties,
    pub(crate) report: Report,
    is_quiet: bool,
}

impl Options {
    fn properties(&self) -> Result<Properties> {
        let mut all = Properties::new()
            .set("bootstrap.servers", "127.0.0.1:9092")
            .set("klamm.connect.wait.ms", STARTUP_WAIT_MS)
            .set("default.api.timeout.ms", 15_000)
            .set("topic.metadata.propagation.max.ms", 3_000);
        let file = self.command_config.as_ref().map(Properties::from_file).transpose()?.unwrap_or_default();
        let of_variable = variable("KLAMM_BOOTSTRAP_SERVER").filter(|_| self.context.is_none());
        // An application's file must not make a look at a topic move its offsets, or fence its producer.
        let mut given = of_variable
            .into_iter()
            .fold(file.set("group.id", "").set("transactional.id", ""), |all, address| {
                all.set("bootstrap.servers", address)
            });
        given = self.client_properties.iter().fold(given, |all, (key, value)| all.set(key, value));
        given =
            self.bootstrap_server.iter().fold(given, |all, address| all.set("bootstrap.servers", address));
        // The password of the context in use must not go to another cluster that was named by its address.
        let named = self
            .context
            .clone()
            .or_else(|| variable("KLAMM_CONTEXT").filter(|_| self.bootstrap_server.is_none()));
        if named.is_some() || given.get("bootstrap.servers").or(given.get("metadata.broker.list")).is_none() {
            let contexts = Contexts::load()?;
            if let Some(name) = named.as_ref().or(contexts.current.as_ref()) {
                all = all.and(&contexts.properties(name)?);
            }
        }
        all = all.and(&given);
        if let Some(ms) = self.timeout.map(|timeout| timeout.as_millis().clamp(100, i32::MAX as u128)) {
            let keys = [
                "default.api.timeout.ms",
                "klamm.connect.wait.ms",
                "schema.registry.http.read.timeout.ms",
                "max.block.ms",
                "delivery.timeout.ms",
                "socket.connection.setup.timeout.ms",
            ];
            all = keys
                .into_iter()
                .fold(all, |all, key| all.set(key, ms))
                .set("request.timeout.ms", (ms / 2).min(30_000));
        }
        Ok(all)
    }
}

impl Session {
    pub(crate) fn run<V>(
        options: Options,
        verb: V,
        command: impl AsyncFnOnce(V, &mut Self) -> Result<()>,
    ) -> ExitCode {
        if !options.quiet {
            log_to_stderr(options.verbose);
        }
        exit::finish(options.properties().and_then(|properties| {
            let mut this = Self { properties, report: Report::default(), is_quiet: options.quiet };
            this.report.is_json = options.output == Output::Json;
            let outcome = exit::block_on(Box::pin(command(verb, &mut this)));
            let code = this.report.finish();
            outcome.and(code.map_err(Into::into))
        }))
    }

    pub(crate) async fn admin(&self) -> Result<Admin> {
        Ok(Admin::connect(&self.properties).await?)
    }

    /// For a person; a script does not get it.
    pub(crate) fn hint(&self, text: impl std::fmt::Display) {
        if !self.is_quiet && std::io::stderr().is_terminal() {
            say(text);
        }
    }

    /// `label` follows the count, as in `120 records written`.
    pub(crate) fn progress(&self, label: &'static str) -> Progress {
        Progress::start(label, !self.is_quiet)
    }

    /// Whether to go on with what `question` says. The plan is in the report by now.
    pub(crate) fn may(&mut self, consent: Consent, question: &str) -> Result<bool> {
        // Whoever has stopped reading has not said no.
        let _ = self.report.show();
        if consent.yes || consent.dry_run {
            return Ok(consent.yes);
        }
        if !std::io::stdin().is_terminal() {
            return Err(wrong_use(format!("nothing was done: to {question}, add --yes")));
        }
        write!(std::io::stderr(), "{}{question}? [y/N] ", self.report.take_unshown_text())?;
        let answer = std::io::stdin().lines().next().transpose()?.unwrap_or_default();
        if !["y", "yes"].contains(&&*answer.trim().to_lowercase()) {
            bail!("nothing was done");
        }
        Ok(true)
    }
}

/// Prints warnings, and with each step of `verbosity` a further level. Times are shown only above warnings.
pub(crate) fn log_to_stderr(verbosity: u8) {
    let builder =
        tracing_subscriber::fmt().with_writer(|| progress::Stderr).with_ansi(false).with_target(false);
    match verbosity {
        0 => builder.with_max_level(tracing::Level::WARN).without_time().init(),
        1 => builder.with_max_level(tracing::Level::INFO).init(),
        _ => builder.with_max_level(tracing::Level::DEBUG).init(),
    }
}

/// With the properties of those flags that were given.
pub(crate) fn with_flags<'a>(
    all: Properties,
    flags: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
) -> Properties {
    flags
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .fold(all, |all, (key, value)| all.set(key, value))
}

pub(crate) fn key_value(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=')
        .map(|(key, value)| (key.trim().to_owned(), value.to_owned()))
        .ok_or("write it as KEY=VALUE")
}

/// A `KEY=VALUE` whose value may be a duration such as `7d`, if the key's unit is milliseconds.
pub(crate) fn setting(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = key_value(text)?;
    let has_unit = value.trim().starts_with(|it: char| it.is_ascii_digit() || it == 'P')
        && value.trim().ends_with(|it: char| it.is_ascii_alphabetic());
    if key.ends_with(".ms") && has_unit {
        let duration = spec::duration(value.trim())?;
        if !duration.subsec_nanos().is_multiple_of(1_000_000) {
            return Err("this setting takes whole milliseconds");
        }
        return Ok((key, duration.as_millis().to_string()));
    }
    Ok((key, value))
}

/// For a whole name.
pub(crate) fn anchored(pattern: &str) -> Result<Regex, regex::Error> {
    Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$")))
}

/// `orders`, or `orders:0,2`.
#[derive(Clone)]
pub struct Selection {
    pub(crate) topic: String,
    /// Empty for all.
    pub(crate) partitions: Vec<i32>,
}

impl std::str::FromStr for Selection {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (topic, numbers) =
            text.split_once(':').map_or((text, None), |(topic, numbers)| (topic, Some(numbers)));
        let partitions: Result<_, _> =
            numbers.iter().flat_map(|all| all.split(',')).map(|number| number.trim().parse()).collect();
        Ok(Self {
            topic: topic.to_owned(),
            partitions: partitions.map_err(|_| "write it as TOPIC or TOPIC:0,1")?,
        })
    }
}

/// The partitions that are selected, each of which exists; without a selection those of all topics.
pub(crate) async fn partitions_of(admin: &Admin, selections: &[Selection]) -> Result<Partitions> {
    if selections.is_empty() {
        return Ok(admin
            .list_topics()
            .await?
            .values()
            .flat_map(|topic| topic.topic_partitions())
            .collect_ordered());
    }
    let (topics, mut all) =
        (admin.describe_topics(selections.iter().map(|it| &it.topic)).await?.all()?, Partitions::new());
    for Selection { topic, partitions } in selections {
        let count = topics[topic].partitions.len() as i32;
        if let Some(wrong) = partitions.iter().find(|it| !(0..count).contains(it)) {
            bail!(
                "{}: UNKNOWN_TOPIC_OR_PARTITION: the topic's partitions are 0 to {}",
                TopicPartition::new(topic, *wrong),
                count - 1
            );
        }
        all.extend(
            topics[topic]
                .topic_partitions()
                .filter(|at| partitions.is_empty() || partitions.contains(&at.partition)),
        );
    }
    Ok(all)
}

/// A file as editors save it.
pub(crate) fn read_text(path: &std::path::Path) -> Result<String> {
    let bytes =
        std::fs::read(path).map_err(|error| wrong_use(format!("cannot read {}: {error}", path.display())))?;
    Ok(klamm_protocol::properties::decode_text(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_becomes_milliseconds_only_where_the_key_asks_for_them() {
        let value = |text| setting(text).map(|(_, value)| value).ok();
        assert_eq!(value("retention.ms=7d").unwrap(), "604800000");
        assert_eq!(value("linger.ms=1m30s").unwrap(), "90000");
        for unchanged in ["retention.ms=-1", "retention.ms=60", "retention.ms=${env:T}", "client.id=7d"] {
            assert_eq!(value(unchanged).as_deref(), unchanged.split('=').nth(1));
        }
        assert_eq!(value("retention.ms=7x"), None);
    }
}
