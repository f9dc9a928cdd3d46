//! The shard's background task, which does the initial load, fires timers and reloads after a failure.
//!
//! It has no special path for running commands or appending. It takes the state machine like any other
//! caller.
//!
//! **Invariant:** every failure is followed by a reload, whichever thread encountered it. The delay grows
//! with each load after which nothing could be appended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_coordinator::contract::{Coordinator, Outcome};
use klamm_protocol::time::MonoMs;
use klamm_util::backoff::Backoff;
use tokio::sync::watch;

use super::super::SKIP_CORRUPT;
use super::super::loader::{self, MissingRecords, ReplayedPartition};
use super::{ActiveState, Shard, ShardWork, Timers};
use crate::coordinator::stored::StoredShare;
use klamm_host::Pool;

/// The delay before reloading after a failed load.
const RELOAD_DELAY_MS: u64 = 500;
/// The delay before reloading after consecutive loads that no successful append followed.
const RELOAD_BACKOFF: Backoff = Backoff::from_ms(RELOAD_DELAY_MS, 8_000);
/// An error is logged once per this many failed loads.
const FAILED_LOADS_PER_LOG_LINE: u32 = 120;

impl<C: Coordinator + Default> Shard<C> {
    /// `may_lack_records` is true if another replica may have had later records.
    pub(super) async fn run(self: Arc<Self>, mut may_lack_records: bool, mut stop: watch::Receiver<bool>) {
        let host = self.shared.host.clone();
        let mut failed_count = 0;
        let mut loads_without_append = 0;

        while !*stop.borrow() && !self.is_closed() {
            let pause_ms = if self.load(may_lack_records, failed_count % FAILED_LOADS_PER_LOG_LINE == 0).await
            {
                failed_count = 0;
                self.serve(&mut stop).await;
                if self.commits.has_appended() {
                    may_lack_records = false;
                    loads_without_append = 0;
                    continue;
                }
                if *stop.borrow() || self.is_closed() {
                    break;
                }
                loads_without_append += 1;
                RELOAD_BACKOFF.delay_ms(loads_without_append)
            } else {
                failed_count += 1;
                RELOAD_DELAY_MS
            };

            tokio::select! { biased;
                _ = stop.changed() => {}
                () = host.sleep_until(host.mono().plus_ms(pause_ms)) => {}
            }
        }
        self.close();
    }

    /// Fires timers until a reload is due or the shard shuts down.
    async fn serve(self: &Arc<Self>, stop: &mut watch::Receiver<bool>) {
        let host = self.shared.host.clone();
        while !*stop.borrow() && !self.lock.is_closed() {
            if self.must_unload() {
                self.trigger_unload_check();
            }

            let timer_at = MonoMs(self.timer_at_ms.load(Ordering::SeqCst));
            tokio::select! { biased;
                _ = stop.changed() => {}
                () = self.changed.notified() => {}
                () = host.sleep_until(timer_at) => {
                    // The thread that fires the timer publishes the next deadline.
                    self.timer_at_ms.store(u64::MAX, Ordering::SeqCst);
                    self.run_or_queue(ShardWork::Timers);
                }
            }
        }
    }

    /// Replays the partition. Returns false if it cannot be loaded at present, and logs the reason if
    /// `should_log` is set.
    async fn load(self: &Arc<Self>, may_lack_records: bool, should_log: bool) -> bool {
        // Fail all deferred responses.
        self.commits.fail();
        // The markers that give the lost offsets up must be part of the replay.
        if self.partition.has_lost_end() {
            return false;
        }
        // Wait for all in-flight appends.
        if self.partition.with_log(&self.shared.host, |_| ()).await.is_none() {
            return false;
        }
        // The state machine acts on what it loads, so all of it must be committed. The next leader may
        // truncate anything else.
        if !self.partition.committed(&self.shared.host).await {
            return false;
        }

        let view = self.partition.view.clone();
        let buffer_bytes = self.shared.load_buffer_bytes;
        let load = move || loader::load::<C>(&view, buffer_bytes);
        let loaded = self.shared.host.offload(Pool::ColdRead, load).await;
        match &loaded {
            Err(loader::LoadError::Read(error)) => self.partition.report_read_error(error),
            _ if self.partition.may_be_damaged() => self.partition.report_corruption(),
            _ => {}
        }

        let ReplayedPartition { mut machine, end, record_count, missing } = match loaded {
            Ok(loaded) => loaded,
            Err(error) => {
                self.set_load_failure(format!(
                    "{error}; check the disk, or restore the partition's files from a backup"
                ));
                if should_log {
                    tracing::error!(
                        topic = %self.partition.topic, partition = %self.partition.index, %error,
                        "cannot load a coordinator partition; everything that it stores is \
                         unavailable until a retry succeeds. Check the disk, or restore the \
                         partition's files from a backup"
                    );
                }
                return false;
            }
        };

        // If this broker has become a follower, its log may contain the new leader's uncommitted records.
        if !self.partition.is_leader() {
            return false;
        }
        if !missing.is_empty() && !self.skip_missing_if_allowed(&mut machine, &missing, should_log) {
            self.set_load_failure(format!(
                "it has unreadable records; restore its files from a backup, or add it to {SKIP_CORRUPT} to load the others"
            ));
            return false;
        }
        if may_lack_records {
            machine.handle_lost_records();
        }
        self.load_failure.store(None);
        tracing::debug!(
            topic = %self.partition.topic, partition = %self.partition.index, record_count,
            "loaded a coordinator partition"
        );

        let mut active = Box::new(ActiveState {
            machine,
            stored: StoredShare::new(self.shared.stored.clone()),
            timers: Timers::new(),
            waiting: BTreeMap::new(),
            next_key: 0,
            end,
            out: Outcome::default(),
        });
        self.commits.reset(end);
        // The state machine reads the image next, so it must get every change from now on.
        self.lock.open();

        let mut out = Outcome::default();
        self.with_context(|cx| active.machine.loaded(cx, &mut out));
        let dirty = self.apply_outcome(&mut active, out);
        self.release(active);
        if let Some(dir) = dirty {
            dir.request_round();
        }
        true
    }

    fn set_load_failure(&self, failure: String) {
        self.load_failure.store(Some(Arc::new(failure)));
    }

    /// Logs the unreadable records, and returns true if the operator has allowed the state machine to
    /// continue without them.
    fn skip_missing_if_allowed(
        &self,
        machine: &mut C,
        missing: &[MissingRecords<C::Record>],
        should_log: bool,
    ) -> bool {
        let topic = &self.partition.topic;
        let index = self.partition.index;
        let name = format!("{topic}-{index}");
        let is_allowed = self.shared.skip_corrupt_partitions.load().contains(&name);

        for MissingRecords { offset, reason, tombstones } in missing {
            if !is_allowed {
                if should_log {
                    tracing::error!(
                        %topic, partition = %index, error = %reason, about = ?tombstones,
                        "cannot load a coordinator partition because it has unreadable records; \
                         everything that it stores is unavailable. Restore the file from a backup, or \
                         add {name} to {SKIP_CORRUPT} to load the remaining records"
                    );
                }
                continue;
            }

            let forgotten = machine.handle_replay_gap(*offset, tombstones.as_deref());
            tracing::error!(
                %topic, partition = %index, error = %reason, about = ?tombstones, ?forgotten,
                "skipped unreadable records in a coordinator partition because it is listed in \
                 {SKIP_CORRUPT}"
            );
        }
        is_allowed
    }
}
