//! `klamm mirror run`, with its metrics and its health check.

use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use clap::Args;
use klamm_http::{HttpPort, PortSettings};
use klamm_mirror::{Clusters, Metrics, Mirror, Options, Override, OverrideValue};
use klamm_protocol::address::split_host_port;
use tokio::sync::watch;

use crate::operations::throttle::parse_rate;
use crate::support::exit::interruption;
use crate::support::name_filters::pattern_list;
use crate::support::report::to_strings;
use crate::support::session::{Session, key_value, setting};
use crate::support::spec::{self, InvalidValue};

/// The metrics are updated every second, and the progress is printed at most this often.
const PROGRESS_SECONDS: u32 = 5;

#[derive(Args)]
pub struct RunOptions {
    /// Also copy the ACLs of the selected topics and groups, and follow their deletion.
    #[arg(long)]
    acls: bool,
    /// Override a topic setting, such as 'logs-.*:retention.ms=30d'. The value `target` leaves the setting to the target. An override lasts
    /// until it is given the value `source`. Can be repeated.
    #[arg(long, value_name = "[PATTERN:]KEY=VALUE", value_parser = parse_override)]
    topic_config: Vec<Override>,
    /// The most bytes per second to read from the source, such as 20MiB.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    throttle: Option<NonZeroU64>,
    /// Start new copies at this time or age, such as 2d, and leave out older records. Compacted topics are always copied whole.
    #[arg(long, value_name = "TIME", value_parser = spec::time_ms)]
    start_at: Option<i64>,
    /// The number of replicas of new topics [default: as on the source and at least 3, if the target has that many brokers]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// Serve /metrics and /health on this address, without authentication.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    listen: Option<(String, u16)>,
    /// The lag at which /health fails.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = spec::duration, requires = "listen")]
    max_lag: Duration,
}

pub(super) async fn run(clusters: Clusters, options: RunOptions, session: &Session) -> Result<()> {
    let RunOptions { acls, topic_config, throttle, start_at, replication_factor, listen, max_lag } = options;
    let options = Options {
        has_acls: acls,
        overrides: topic_config,
        bytes_per_second_max: throttle,
        start_ms: start_at,
        replication_factor,
    };
    let mirror = Mirror::start(clusters, options).await?;

    let (sender, receiver) = watch::channel(mirror.metrics());
    let mut http = None;
    if let Some((host, port)) = listen {
        let http = http.insert(HttpPort::bind(&host, port, false, &PortSettings::default()).await?);
        http.serve(router(receiver, max_lag)).await?;
    }

    session.hint(
        "The mirror is running. Stop it with Ctrl-C; it continues where it was when you start it again.",
    );
    tokio::select! {
        () = Box::pin(mirror.run()) => {}
        () = publish(&mirror, &sender, session) => {}
        () = interruption() => {}
    }
    mirror.sign_off().await;
    Ok(())
}

async fn publish(mirror: &Mirror, sender: &watch::Sender<Metrics>, session: &Session) {
    let mut previous = String::new();
    loop {
        let bytes_before = sender.borrow().copied_bytes;
        for _ in 0..PROGRESS_SECONDS {
            tokio::time::sleep(Duration::from_secs(1)).await;
            sender.send_replace(mirror.metrics());
        }

        let metrics = sender.borrow().clone();
        let rate = (metrics.copied_bytes - bytes_before) as f64 / 1e6 / f64::from(PROGRESS_SECONDS);
        let lag: i64 = metrics.topics.values().map(|topic| topic.lag_offsets).sum();
        let others = metrics.waiting_count + metrics.stopped_count;
        let line = format!(
            "copying {} partitions at {rate:.1} MB/s, {lag} offsets behind; {others} not being copied",
            metrics.copying_count
        );
        if line != previous {
            session.hint(&line);
            previous = line;
        }
    }
}

fn router(metrics: watch::Receiver<Metrics>, lag_max: Duration) -> Router {
    let for_health = metrics.clone();
    Router::new()
        .route("/metrics", get(move || std::future::ready(metrics.borrow().to_string())))
        .route("/health", get(move || std::future::ready(health(&for_health.borrow(), lag_max))))
}

fn health(metrics: &Metrics, lag_max: Duration) -> (StatusCode, String) {
    let lags = metrics
        .topics
        .iter()
        .map(|(name, topic)| (name.as_str(), topic.lag_ms))
        .chain([("group offsets", metrics.groups_lag_ms)]);
    let late = lags.filter(|(_, lag_ms)| u128::from(lag_ms.unsigned_abs()) > lag_max.as_millis());
    let mut problems = to_strings(&metrics.problems);
    problems.extend(late.map(|(name, lag_ms)| format!("{name}: {} s behind", lag_ms / 1000)));

    if problems.is_empty() && (metrics.waiting_count > 0 || metrics.copying_count == 0) {
        problems.push("some partitions have not been verified yet".to_owned());
    }

    if problems.is_empty() {
        (StatusCode::OK, "ok\n".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, problems.join("\n") + "\n")
    }
}

fn parse_override(text: &str) -> Result<Override, InvalidValue> {
    let (name, value) = key_value(text)?;
    let (pattern, key) = name.rsplit_once(':').unwrap_or((".*", &name));
    let key = key.trim();
    if key.is_empty() || key.contains(',') || key.starts_with("klamm.mirror.") {
        return Err(InvalidValue::Override { key: key.to_owned() });
    }

    let (_, value) = setting(&format!("{key}={value}"))?;
    let value = match value.trim() {
        "source" => OverrideValue::Source,
        "target" => OverrideValue::Target,
        value => OverrideValue::Fixed(value.to_owned()),
    };
    Ok(Override { topics: pattern_list(pattern)?, key: key.to_owned(), value })
}

fn parse_address(text: &str) -> Result<(String, u16), InvalidValue> {
    let address = split_host_port(text).or_else(|| Some(("127.0.0.1", text.parse().ok()?)));
    let (host, port) = address.ok_or(InvalidValue::Address)?;
    Ok((host.to_owned(), port))
}
