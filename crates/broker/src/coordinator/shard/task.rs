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
use tokio::sync::watch;

use super::super::SKIP_CORRUPT;
use super::super::loader::{self, Loaded, Missing};
use super::{Active, Shard, Timers, Work};
use klamm_host::{Host, Pool};

/// The delay before reloading after a failed load, or after a load that no successful append followed.
const RELOAD_MS: u64 = 500;
/// How many times the delay doubles for consecutive loads that no successful append followed.
const RELOAD_DOUBLINGS_MAX: u32 = 4;
/// An error is logged once per this many failed loads.
const LOADS_PER_COMPLAINT: u32 = 120;

impl<H: Host, C: Coordinator + Default> Shard<H, C> {
    pub(super) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let host = self.world.host.clone();
        let mut failed_count = 0;
        let mut fruitless_count = 0;
        while !*stop.borrow() && !self.is_closed() {
            let pause_ms = if self.load(failed_count % LOADS_PER_COMPLAINT == 0).await {
                failed_count = 0;
                self.serve(&mut stop).await;
                if self.commits.has_appended() {
                    fruitless_count = 0;
                    continue;
                }
                if *stop.borrow() || self.is_closed() {
                    break;
                }
                fruitless_count += 1;
                RELOAD_MS << RELOAD_DOUBLINGS_MAX.min(fruitless_count - 1)
            } else {
                failed_count += 1;
                RELOAD_MS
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
        let host = self.world.host.clone();
        while !*stop.borrow() && !self.turn.is_closed() {
            if self.is_over() {
                self.check_whether_over();
            }
            let timer_at = MonoMs(self.timer_at_ms.load(Ordering::SeqCst));
            tokio::select! { biased;
                _ = stop.changed() => {}
                () = self.changed.notified() => {}
                () = host.sleep_until(timer_at) => {
                    // The thread that fires the timer publishes the next deadline.
                    self.timer_at_ms.store(u64::MAX, Ordering::SeqCst);
                    self.leave(Work::Timers);
                }
            }
        }
    }

    /// Replays the partition. Returns false if it cannot be loaded at present, and logs the reason if
    /// `should_log` is set.
    async fn load(self: &Arc<Self>, may_complain: bool) -> bool {
        // Fail all deferred responses.
        self.commits.fail();
        // Wait for all in-flight appends.
        if self.partition.with_log(&self.world.host, |_| ()).await.is_none() {
            return false;
        }
        // The state machine acts on what it loads, so all of it must be committed. The next leader may
        // truncate anything else.
        if !self.partition.committed(&self.world.host).await {
            return false;
        }
        let view = self.partition.view.clone();
        let buffer_bytes = self.world.load_buffer_bytes;
        let load = move || loader::load::<C>(&view, buffer_bytes);
        let loaded = self.world.host.offload(Pool::ColdRead, load).await;
        let Loaded { mut machine, end, record_count, missing } = match loaded {
            Ok(loaded) => loaded,
            Err(error) => {
                if may_complain {
                    tracing::error!(
                        topic = %self.partition.topic, partition = %self.partition.index, %error,
                        "cannot load a coordinator partition; its groups are unavailable until it can \
                         be read, and loading is retried continuously. Check the disk, or restore \
                         the file from a backup"
                    );
                }
                return false;
            }
        };
        // If this broker has become a follower, its log may contain the new leader's uncommitted records.
        if !self.partition.is_led() {
            return false;
        }
        if !missing.is_empty() && !self.goes_on_without(&mut machine, &missing, may_complain) {
            return false;
        }
        tracing::debug!(
            topic = %self.partition.topic, partition = %self.partition.index, record_count,
            "loaded a coordinator partition"
        );
        let mut active = Box::new(Active {
            machine,
            timers: Timers::new(),
            waiting: BTreeMap::new(),
            next_key: 0,
            end,
            out: Outcome::default(),
        });
        self.commits.begin(end);
        let mut out = Outcome::default();
        self.with_context(|cx| active.machine.loaded(cx, &mut out));
        let dirty = self.carry_out(&mut active, out);
        self.give_back(active);
        if let Some(dir) = dirty {
            dir.want_round();
        }
        true
    }

    /// Logs the unreadable records, and returns true if the operator has allowed the state machine to
    /// continue without them.
    fn goes_on_without(&self, machine: &mut C, missing: &[Missing<C::Record>], may_complain: bool) -> bool {
        let topic = &self.partition.topic;
        let index = self.partition.index;
        let name = format!("{topic}-{index}");
        let is_let = self.world.skips_corrupt.load().contains(&name);
        for Missing { offset, because, records } in missing {
            if !is_let {
                if may_complain {
                    tracing::error!(
                        %topic, partition = %index, error = %because, about = ?records,
                        "cannot load a coordinator partition because it has unreadable records; \
                         everything that it stores is unavailable. Restore the file from a backup, or \
                         add {name} to {SKIP_CORRUPT} to load the remaining records"
                    );
                }
                continue;
            }
            let forgotten = machine.go_on_without(*offset, records.as_deref());
            tracing::error!(
                %topic, partition = %index, error = %because, about = ?records, ?forgotten,
                "skipped unreadable records in a coordinator partition because it is listed in \
                 {SKIP_CORRUPT}"
            );
        }
        is_let
    }
}
