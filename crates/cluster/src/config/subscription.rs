//! A client metrics subscription (KIP-714, M2): which clients are to push which metrics, and how often.

use regex::{Regex, RegexBuilder};

use super::{
    definition::client_metrics_definitions,
    error::ConfigError,
    value::{ConfigValue, parse_value},
};

/// What `match` can ask about.
const PARAMETERS: [&str; 6] = [
    "client_instance_id",
    "client_id",
    "client_software_name",
    "client_software_version",
    "client_source_address",
    "client_source_port",
];
const PATTERN_BYTES_MAX: usize = 2 << 20;

/// The configs of one, read.
#[derive(Clone, Debug)]
pub struct Subscription {
    /// Beginnings of names; `*` is all.
    pub metrics: Vec<String>,
    /// Between two pushes.
    pub interval_ms: u32,
    /// Each with the place of its parameter.
    patterns: Vec<(usize, Regex)>,
}

impl Subscription {
    /// Kafka's, also for clients that no subscription matches.
    pub const INTERVAL_MS_DEFAULT: u32 = 300_000;

    /// Reads values by key.
    pub fn of<'a>(configs: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Self, ConfigError> {
        let mut this =
            Self { metrics: Vec::new(), interval_ms: Self::INTERVAL_MS_DEFAULT, patterns: Vec::new() };
        for (name, text) in configs {
            let unknown = || ConfigError::UnknownClientMetricsConfig(name.to_owned());
            match parse_value(client_metrics_definitions().get(name).ok_or_else(unknown)?, text)? {
                ConfigValue::Integer(ms @ 100..=3_600_000) => this.interval_ms = ms as u32,
                ConfigValue::Integer(ms) => return Err(ConfigError::MetricsInterval(ms)),
                ConfigValue::List(items) if name == "match" => {
                    let patterns =
                        items.into_iter().map(|item| pattern(&item).ok_or(ConfigError::MatchPattern(item)));
                    this.patterns = patterns.collect::<Result<_, _>>()?;
                }
                ConfigValue::List(items) => this.metrics = items,
                _ => {}
            }
        }
        Ok(this)
    }

    /// Whether it is for the client of this instance id, client id, software name, software version, address and port.
    pub fn matches(&self, client: [&str; 6]) -> bool {
        self.patterns.iter().all(|(place, pattern)| pattern.is_match(client[*place]))
    }
}

fn pattern(item: &str) -> Option<(usize, Regex)> {
    let (parameter, text) = item.split_once('=').filter(|(_, text)| !text.trim().is_empty())?;
    let compile = |text: &str| RegexBuilder::new(text).size_limit(PATTERN_BYTES_MAX).build().ok();
    // Alone first: a stray bracket would pair with those around it.
    let whole = compile(text).and_then(|_| compile(&format!("^(?:{})$", text.trim())))?;
    Some((PARAMETERS.iter().position(|it| *it == parameter.trim())?, whole))
}
