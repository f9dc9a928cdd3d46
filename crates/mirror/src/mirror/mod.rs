//! Runs a mirror. One task follows the topics and hands their partitions to lanes. Others copy the groups and the ACLs, check the keys of
//! compacted topics and write heartbeats. None of them waits for another's requests.

mod assignment;
mod key_checks;
mod offsets;
mod reporting;
mod settling;

use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use klamm_client::{Error, NewTopic};
use klamm_protocol::error_code::ErrorCode;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::acls;
use crate::clusters::{Clusters, has_code, now_ms};
use crate::findings::Kind;
use crate::heartbeat::{self, Heartbeats};
use crate::lane::Lane;
use crate::metrics::Metrics;
use crate::options::{Options, OverrideValue, PROBE_NAME};
use crate::shared::{Reporter, Shared};

/// The shortest pause between two readings of the topics.
const REFRESH_PAUSE: Duration = Duration::from_millis(200);
/// The interval of all tasks but the one for the topics.
const INTERVAL: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running mirror.
pub struct Mirror {
    shared: Shared,
    started_at_ms: i64,
    /// What the previous mirror knew.
    inherited: Heartbeats,
}

impl Mirror {
    /// Checks the options against the target.
    ///
    /// # Errors
    /// Fails if the target cannot be reached, or rejects an override.
    pub async fn start(clusters: Clusters, options: Options) -> Result<Self, Error> {
        let target = &clusters.admins.target;
        for entry in &options.overrides {
            let is_fixed = matches!(entry.value, OverrideValue::Fixed(_));
            let value = if let OverrideValue::Fixed(value) = &entry.value { value } else { "" };
            let topic =
                NewTopic::new(PROBE_NAME).partitions(1).replication_factor(1).config(&entry.key, value);
            if let Err(error) = target.dry_run().create_topics([topic]).await?.one()
                && has_code(&error, ErrorCode::InvalidConfig)
                && (is_fixed || error.to_string().contains("Unknown topic config"))
            {
                return Err(Error::Invalid(error.to_string().replace(PROBE_NAME, "--topic-config")));
            }
        }

        let inherited = heartbeat::read(target).await.unwrap_or_default();
        let shared = Shared::new(clusters, options);
        shared.findings.borrow_mut().insert(
            Reporter::Metadata,
            vec![Kind::Waiting.about("the mirror", "it has not read the topics yet")],
        );
        Ok(Self { shared, started_at_ms: now_ms(), inherited })
    }

    /// Copies until the future is dropped. Errors are logged, and the work is tried again.
    pub async fn run(&self) {
        let (new_lanes, mut receiver) = mpsc::unbounded_channel::<Rc<Lane>>();
        let lanes = stream::poll_fn(|cx| receiver.poll_recv(cx))
            .for_each_concurrent(None, async |lane| lane.run(&self.shared).await);
        tokio::join!(
            lanes,
            self.follow_topics(&new_lanes),
            self.follow_groups(),
            self.follow_acls(),
            self.check_keys(),
            self.send_heartbeats()
        );
    }

    /// Returns the current state.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        Metrics::of(&self.shared, self.started_at_ms)
    }

    /// Tells the target that this mirror has ended, if it responds soon.
    pub async fn sign_off(&self) {
        let mut heartbeats = self.heartbeats();
        heartbeats.values_mut().for_each(|heartbeat| heartbeat.at_ms = 0);
        let _ = timeout(INTERVAL, heartbeat::write(&self.shared.clusters.admins.target, heartbeats)).await;
    }

    async fn follow_acls(&self) {
        let shared = &self.shared;
        let mut layout = shared.layout();
        loop {
            // The brokers do not fence changes of ACLs, so these only ever follow a new reading of the links.
            while Rc::ptr_eq(&layout, &shared.layout()) {
                sleep(POLL_INTERVAL).await;
            }
            layout = shared.layout();

            let findings = if shared.options.has_acls && !layout.is_fenced() {
                acls::copy(&shared.clusters, &layout).await
            } else {
                Ok(Vec::new())
            };
            shared.report(
                Reporter::Acls,
                findings.unwrap_or_else(|error| vec![Kind::Acls.about("ACLs", error)]),
            );
            sleep(INTERVAL / 2).await;
            layout = shared.layout();
        }
    }
}
