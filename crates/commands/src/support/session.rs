//! The options that all client commands share, and the state of one command run: the connection settings, the
//! confirmation of destructive actions, and the output.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use klamm_admin::format::Format;
use klamm_admin::sizes::expand_connector_size;
use klamm_admin::units::expand_units;
use klamm_client::admin::TopicDescription;
use klamm_client::{Admin, Error, Partitions, Properties, TopicPartition};
use klamm_util::ordered::CollectOrdered;
use regex::Regex;

use crate::support::advice;
use crate::support::contexts::{Contexts, env_var};
use crate::support::exit::{self, print_stderr, usage_error};
use crate::support::progress::{self, Progress};
use crate::support::report::Report;
use crate::support::spec::{self, InvalidValue};

pub(crate) const DEFAULT_ADDRESS: &str = "127.0.0.1:9092";
/// How long a command waits for a broker that may still be starting, for example after `klamm serve &`.
const STARTUP_WAIT_MS: u64 = 3_000;
/// How long a command that has failed looks for the name that the user may have meant.
const ADVICE_TIME_MAX: Duration = Duration::from_secs(3);

#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Cluster and output")]
pub struct Options {
    /// The brokers to connect to [default: KLAMM_BOOTSTRAP_SERVER, --command-config, the context,
    /// 127.0.0.1:9092]
    #[arg(short, long, global = true, value_name = "HOST:PORT")]
    bootstrap_server: Option<String>,
    /// Use a saved context from `klamm context list` [default: KLAMM_CONTEXT, the current context]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// A client.properties file, as used by Kafka's tools.
    #[arg(long, global = true, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Set a client property, using Kafka's name for it, such as linger.ms=1s or batch.size=1MiB.
    #[arg(short = 'X', long = "set", global = true, value_name = "KEY=VALUE", value_parser = setting)]
    client_properties: Vec<(String, String)>,
    /// The output format.
    #[arg(long, global = true, default_value = "table")]
    output: Output,
    /// How long to keep retrying, such as 5s [default: 3s to reach a broker, 15s for a request, 2m to deliver
    /// a record]
    #[arg(long, global = true, value_name = "DURATION", value_parser = spec::duration)]
    pub(crate) timeout: Option<Duration>,
    /// Do not print hints, progress or warnings.
    #[arg(short, long, global = true)]
    quiet: bool,
    /// Log connections, rebalances and retries on stderr; -vv also logs each request.
    #[arg(short, long, global = true, action = clap::ArgAction::Count, conflicts_with = "quiet")]
    verbose: u8,
}

#[derive(Clone, Copy, Default, PartialEq, ValueEnum)]
pub enum Output {
    #[default]
    Table,
    Json,
}

// The options of destructive commands. This is not a doc comment, because clap would use it as the command's
// help text.
#[derive(Args, Clone, Copy)]
pub struct Consent {
    /// Skip the confirmation prompt. Required when stdin is not a terminal.
    #[arg(short, long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// Show what would be done without doing it.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

pub(crate) struct Session {
    /// The client properties that the user configured. They override a command's defaults, and the command's
    /// flags override them.
    pub(crate) properties: Properties,
    /// Whether the user has named a cluster.
    pub(crate) has_address: bool,
    pub(crate) report: Report,
    is_quiet: bool,
}

/// Returns the client properties that a command with these options would use.
///
/// # Errors
/// Fails if the file or the context cannot be read.
pub fn cluster_properties(
    bootstrap_server: Option<String>,
    context: Option<String>,
    command_config: Option<PathBuf>,
) -> Result<Properties> {
    let options = Options { bootstrap_server, context, command_config, ..Options::default() };
    Ok(with_default_address(&options.properties()?))
}

fn with_default_address(properties: &Properties) -> Properties {
    Properties::new().set("bootstrap.servers", DEFAULT_ADDRESS).and(properties)
}

impl Options {
    fn properties(&self) -> Result<Properties> {
        let mut properties = Properties::new()
            .set("klamm.connect.wait.ms", STARTUP_WAIT_MS)
            .set("default.api.timeout.ms", 15_000)
            .set("topic.metadata.propagation.max.ms", 3_000);

        let file = self.command_config.as_ref().map(Properties::from_file).transpose()?.unwrap_or_default();
        let env_bootstrap = env_var("KLAMM_BOOTSTRAP_SERVER").filter(|_| self.context.is_none());
        // These keys are cleared so that using an application's properties file cannot move that
        // application's offsets or fence its producer.
        let mut explicit = file.set("group.id", "").set("transactional.id", "");
        if let Some(address) = env_bootstrap {
            explicit = explicit.set("bootstrap.servers", address);
        }
        for (key, value) in &self.client_properties {
            explicit = explicit.set(key, value);
        }
        if let Some(address) = &self.bootstrap_server {
            explicit = explicit.set("bootstrap.servers", address);
        }

        // The current context is ignored if a cluster was given by address, so that its password is not sent
        // to a different cluster.
        let context_name = self
            .context
            .clone()
            .or_else(|| env_var("KLAMM_CONTEXT").filter(|_| self.bootstrap_server.is_none()));
        if context_name.is_some()
            || explicit.get("bootstrap.servers").or(explicit.get("metadata.broker.list")).is_none()
        {
            let contexts = Contexts::load()?;
            if let Some(name) = context_name.as_ref().or(contexts.current.as_ref()) {
                properties = properties.and(&contexts.properties(name)?);
            }
        }
        properties = properties.and(&explicit);

        if let Some(ms) = self.timeout.map(|timeout| timeout.as_millis().clamp(100, i32::MAX as u128)) {
            let keys = [
                "default.api.timeout.ms",
                "klamm.connect.wait.ms",
                "schema.registry.http.read.timeout.ms",
                "max.block.ms",
                "delivery.timeout.ms",
                "socket.connection.setup.timeout.ms",
            ];
            for key in keys {
                properties = properties.set(key, ms);
            }
            properties = properties.set("request.timeout.ms", (ms / 2).min(30_000));
        }
        Ok(properties)
    }
}

impl Session {
    pub(crate) fn run<V>(
        options: Options,
        args: V,
        command: impl AsyncFnOnce(V, &mut Self) -> Result<()>,
    ) -> ExitCode {
        match Self::open(options) {
            Ok(mut session) => {
                let outcome = exit::block_on(Box::pin(command(args, &mut session)));
                session.finish(outcome)
            }
            Err(error) => exit::finish(Err(error)),
        }
    }

    fn open(options: Options) -> Result<Self> {
        if !options.quiet {
            log_to_stderr(options.verbose);
        }
        let chosen = options.properties()?;
        let mut session = Self {
            has_address: chosen.get("bootstrap.servers").or(chosen.get("metadata.broker.list")).is_some(),
            properties: with_default_address(&chosen),
            report: Report::default(),
            is_quiet: options.quiet,
        };
        session.report.is_json = options.output == Output::Json;
        Ok(session)
    }

    fn finish(self, outcome: Result<()>) -> ExitCode {
        let own_error = outcome.as_ref().err().and_then(anyhow::Error::downcast_ref);
        let default_address = (!self.has_address).then_some(DEFAULT_ADDRESS);
        let mut next_step = None;
        if let Some(error) = own_error.or(self.report.first_error.as_ref()).filter(|_| !self.is_quiet) {
            let _ = exit::block_on(Box::pin(async {
                next_step = tokio::time::timeout(
                    ADVICE_TIME_MAX,
                    advice::next_step(error, &self.properties, default_address),
                )
                .await?;
                Ok(())
            }));
        }

        let code = self.report.finish();
        let code = exit::finish(outcome.and(code.map_err(Into::into)));
        next_step.inspect(|step| print_stderr(format_args!("klamm: {step}")));
        code
    }

    pub(crate) async fn admin(&self) -> Result<Admin> {
        Ok(Admin::connect(&self.properties).await?)
    }

    /// Reports the partitions that have no leader, and returns the others. A request for those would wait for its timeout.
    pub(crate) fn without_leaderless(
        &mut self,
        mut partitions: Partitions,
        topics: &BTreeMap<String, TopicDescription>,
    ) -> Partitions {
        let all = topics.values().flat_map(|topic| topic.topic_partitions().zip(&topic.partitions));
        for (name, _) in all.filter(|(_, partition)| partition.leader.is_none()) {
            if partitions.remove(&name) {
                self.report
                    .fail(name, &Error::Invalid("it has no leader, so its offsets are unknown".to_owned()));
            }
        }
        partitions
    }

    /// Prints a hint for an interactive user. Nothing is printed if stderr is not a terminal.
    pub(crate) fn hint(&self, text: impl std::fmt::Display) {
        if !self.is_quiet && std::io::stderr().is_terminal() {
            print_stderr(text);
        }
    }

    /// Like [`Self::hint`], but also without a terminal.
    pub(crate) fn note(&self, text: &str) {
        if !self.is_quiet {
            print_stderr(text);
        }
    }

    /// Starts a progress line. `label` follows the count, as in `120 records written`.
    pub(crate) fn progress(&self, label: &'static str) -> Progress {
        Progress::start(label, !self.is_quiet)
    }

    /// Returns whether to go ahead with `action`, prompting the user if necessary. The plan must already be
    /// in the report.
    pub(crate) fn confirm(&mut self, consent: Consent, action: &str) -> Result<bool> {
        // A closed stdout does not mean that the user declined, so write errors are ignored.
        let _ = self.report.show();
        if consent.yes || consent.dry_run {
            return Ok(consent.yes);
        }
        if !std::io::stdin().is_terminal() {
            return Err(usage_error(format!("nothing was changed; to {action}, add --yes")));
        }

        write!(std::io::stderr(), "{}{action}? [y/N] ", self.report.take_unshown_text())?;
        let answer = std::io::stdin().lines().next().transpose()?.unwrap_or_default();
        if !["y", "yes"].contains(&&*answer.trim().to_lowercase()) {
            bail!("nothing was changed");
        }
        Ok(true)
    }
}

/// Logs warnings to stderr. Each step of `verbosity` adds one more level. Timestamps are shown only if
/// `verbosity` is above 0.
pub(crate) fn log_to_stderr(verbosity: u8) {
    let builder =
        tracing_subscriber::fmt().with_writer(|| progress::Stderr).with_ansi(false).with_target(false);
    match verbosity {
        0 => builder.with_max_level(tracing::Level::WARN).without_time().init(),
        1 => builder.with_max_level(tracing::Level::INFO).init(),
        _ => builder.with_max_level(tracing::Level::DEBUG).init(),
    }
}

/// Sets a property for each flag that was given.
pub(crate) fn with_flags<'a>(
    properties: Properties,
    flags: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
) -> Properties {
    flags
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .fold(properties, |properties, (key, value)| properties.set(key, value))
}

pub(crate) fn key_value(text: &str) -> Result<(String, String), InvalidValue> {
    text.split_once('=')
        .map(|(key, value)| (key.trim().to_owned(), value.to_owned()))
        .ok_or(InvalidValue::KeyValue)
}

/// Parses `KEY=VALUE`. If the key ends in `.ms`, the value may be a duration such as `7d`, which is converted
/// to milliseconds. If the setting counts bytes, the value may be a size such as `1.5GiB`.
pub(crate) fn setting(text: &str) -> Result<(String, String), InvalidValue> {
    let (key, value) = key_value(text)?;
    let value = expand_units(&key, &value)?;
    Ok((key, value))
}

/// Parses a connector's `KEY=VALUE`. If the setting is known to count bytes, the value may be a size.
pub(crate) fn connector_setting(text: &str) -> Result<(String, String), InvalidValue> {
    let (key, value) = key_value(text)?;
    let value = expand_connector_size(&key, &value);
    Ok((key, value))
}

pub(crate) fn warn_of_unknown_modifiers(format: &Format) {
    for text in &format.unknown_modifiers {
        tracing::warn!(
            "{text} has no known modifier, so its braces count as text; %k and %s take {{hex}}, {{base64}}, {{json}}, \
             {{int16}}, {{int32}}, {{int64}}, {{float}} and {{double}}"
        );
    }
}

/// Compiles a pattern that must match the whole name.
pub(crate) fn anchored(pattern: &str) -> Result<Regex, regex::Error> {
    Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$")))
}

/// A topic and optionally some of its partitions, written as `orders` or `orders:0,2`.
#[derive(Clone)]
pub struct Selection {
    pub(crate) topic: String,
    /// Empty means all partitions.
    pub(crate) partitions: Vec<i32>,
}

impl std::str::FromStr for Selection {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (topic, numbers) =
            text.split_once(':').map_or((text, None), |(topic, numbers)| (topic, Some(numbers)));
        let partitions: Result<_, _> =
            numbers.iter().flat_map(|all| all.split(',')).map(|number| number.trim().parse()).collect();
        Ok(Self { topic: topic.to_owned(), partitions: partitions.map_err(|_| InvalidValue::Selection)? })
    }
}

/// Returns the selected partitions, or those of all topics if there is no selection. Fails if a selected
/// partition does not exist.
pub(crate) async fn partitions_of(admin: &Admin, selections: &[Selection]) -> Result<Partitions> {
    if selections.is_empty() {
        return Ok(admin
            .list_topics()
            .await?
            .values()
            .flat_map(|topic| topic.topic_partitions())
            .collect_ordered());
    }
    let topics = admin.describe_topics(selections.iter().map(|selection| &selection.topic)).await?.all()?;

    let mut selected = Partitions::new();
    for Selection { topic, partitions } in selections {
        let count = topics[topic].partitions.len() as i32;
        if let Some(unknown) = partitions.iter().find(|index| !(0..count).contains(index)) {
            bail!(
                "{}: UNKNOWN_TOPIC_OR_PARTITION: the topic's partitions are 0 to {}",
                TopicPartition::new(topic, *unknown),
                count - 1
            );
        }

        selected.extend(topics[topic].topic_partitions().filter(|topic_partition| {
            partitions.is_empty() || partitions.contains(&topic_partition.partition)
        }));
    }
    Ok(selected)
}

pub(crate) fn read_text(path: &std::path::Path) -> Result<String> {
    let text = std::fs::read(path).and_then(|bytes| Ok(klamm_util::text::decode_text(&bytes)?));
    text.map_err(|error| usage_error(format!("cannot read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_converted_only_for_keys_in_milliseconds() {
        let value = |text| setting(text).map(|(_, value)| value).ok();
        assert_eq!(value("retention.ms=7d").unwrap(), "604800000");
        assert_eq!(value("linger.ms=1m30s").unwrap(), "90000");
        for unchanged in ["retention.ms=-1", "retention.ms=60", "retention.ms=${env:T}", "client.id=7d"] {
            assert_eq!(value(unchanged).as_deref(), unchanged.split('=').nth(1));
        }
        assert_eq!(value("retention.ms=7x"), None);
    }

    #[test]
    fn the_key_decides_between_minutes_and_mebibytes() {
        let values =
            ["retention.ms=1m", "retention.bytes=1m", "client.id=1m"].map(|text| setting(text).unwrap().1);
        assert_eq!(values, ["60000", "1048576", "1m"]);
    }
}
