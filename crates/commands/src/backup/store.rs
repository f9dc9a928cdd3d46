//! What the backup commands share: the options for the store and the pace, and the progress line.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use klamm_backup::{Job, Repository};
use klamm_client::runtime::TokioRuntime;
use klamm_objects::StoreConfig;
use klamm_util::size::format_bytes;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::operations::throttle::parse_rate;
use crate::remote::StoreOpener;
use crate::support::exit::{format_error, interruption, usage_error};
use crate::support::session::{Session, key_value};
use crate::support::spec;

const SETTINGS_PREFIX: &str = "klamm.remote.storage.";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// How often the progress is logged with `-v`, for a job that has no terminal.
const UPDATES_PER_LOG_LINE: u64 = 50;

#[derive(Args)]
pub(super) struct StoreArgs {
    /// Where the backups are: a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    url: String,
    /// A setting of the bucket, such as region=eu-central-1, endpoint=URL or credentials.file=FILE. Can be repeated.
    #[arg(long = "store", value_name = "KEY=VALUE", value_parser = key_value)]
    settings: Vec<(String, String)>,
    /// A properties file with such settings, each with the prefix klamm.remote.storage.
    #[arg(long, value_name = "FILE")]
    store_config: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct Pace {
    /// Transfer at most this many bytes per second, such as 50MiB.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    throttle: Option<NonZeroU64>,
    /// How long to wait for an unavailable partition. A failing store is tried for at most two minutes.
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = spec::duration)]
    wait: Duration,
}

impl StoreArgs {
    pub(super) fn open(&self, open: StoreOpener) -> Result<Job> {
        let url = self.full_url()?;
        StoreConfig::from_url(&url).map_err(|error| usage_error(format!("the URL is invalid: {error}")))?;

        let mut settings = vec![format!("{SETTINGS_PREFIX}url={url}")];
        for (key, value) in &self.settings {
            let key = key.trim_start_matches(SETTINGS_PREFIX);
            if key == "url" {
                return Err(usage_error("--store cannot set the URL, which is the command's argument"));
            }
            settings.push(format!("{SETTINGS_PREFIX}{key}={value}"));
        }

        let (config, store) = open(self.store_config.as_deref(), &settings)
            .map_err(|error| usage_error(format_error(&error).replace("--set:", "--store:")))?;
        Ok(Job::new(Repository::new(&config, store, Arc::new(TokioRuntime::current()))))
    }

    /// A mistyped URL, such as `s3:/bucket`, must not become a local directory.
    fn full_url(&self) -> Result<String> {
        if self.url.is_empty() || self.url.split('/').next().is_some_and(|first| first.contains(':')) {
            return Ok(self.url.clone());
        }
        let path = std::path::absolute(&self.url)?.display().to_string();
        const SPECIAL: &AsciiSet = &CONTROLS.add(b'%').add(b'?').add(b'#').add(b'$').add(b' ');
        Ok(format!("file://{}", utf8_percent_encode(&path, SPECIAL)))
    }
}

impl Pace {
    pub(super) fn apply_to(&self, mut job: Job) -> Job {
        job.bytes_per_second_max = self.throttle;
        job.wait = self.wait;
        job
    }
}

/// Shows the job's progress during `work`, and passes Ctrl-C on to the job.
pub(super) async fn watch<T>(
    job: &Job,
    session: &Session,
    unit: &'static str,
    work: impl Future<Output = T>,
) -> T {
    let interrupting = async {
        interruption().await;
        job.interrupt();
    };
    let showing = async {
        let line = session.progress(unit);
        for count in 1..u64::MAX {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let done = job.progress.done.get();
            let total = job.progress.total.get();
            let bytes = job.progress.bytes.get();
            line.set(done);
            line.set_total(total);
            if bytes > 0 {
                line.set_detail(format_bytes(bytes));
            }
            if count.is_multiple_of(UPDATES_PER_LOG_LINE) {
                tracing::info!("{done} of {total} {unit}, {} transferred", format_bytes(bytes));
            }
        }
    };

    tokio::select! { biased;
        output = work => output,
        _ = async { tokio::join!(interrupting, showing) } => unreachable!("the progress is shown for ever"),
    }
}
