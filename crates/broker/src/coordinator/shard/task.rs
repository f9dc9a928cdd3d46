//! What goes on beside those who ask: the first load, timers, and another load after a failure.
//!
//! What it deliberately does not do: decide or append; it takes the machine for that, as everybody does.
//! **Invariant:** a failure, whoever met it, is followed by a load, and loads that nothing could be appended behind by
//! longer and longer pauses.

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

/// How long after a load that failed the next one is tried; and after one that nothing could be appended behind.
const RELOAD_MS: u64 = 500;
/// Each further one of the latter doubles the pause, so often.
const RELOAD_DOUBLINGS_MAX: u32 = 4;
/// How many loads fail between two lines in the log.
const LOADS_PER_COMPLAINT: u32 = 120;

impl<H: Host, C: Coordinator + Default> Shard<H, C> {
    pub(super) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let host = self.world.host.clone();
        let (mut failed_count, mut fruitless_count) = (0, 0);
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

    /// Fires timers until a load is due or the shard ends.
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
                    // Who fires it tells of the next one.
                    self.timer_at_ms.store(u64::MAX, Ordering::SeqCst);
                    self.leave(Work::Timers);
                }
            }
        }
    }

    /// Replays the partition; false if it cannot be read now, which `may_complain` decides to tell.
    async fn load(self: &Arc<Self>, may_complain: bool) -> bool {
        // Who waits for a later answer hears that there will be none.
        self.commits.fail();
        // Behind every append that is under way.
        if self.partition.with_log(&self.world.host, |_| ()).await.is_none() {
            return false;
        }
        // A load acts on what it reads, so all of it must be committed. A successor may truncate anything else.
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
                        "cannot load a coordinator: its groups are not available until the partition can be \
                         read; it is tried again and again. Look at the disk, or restore the file from a copy"
                    );
                }
                return false;
            }
        };
        // A follower's log receives its successor's uncommitted records.
        if !self.partition.is_led() {
            return false;
        }
        if !missing.is_empty() && !self.goes_on_without(&mut machine, &missing, may_complain) {
            return false;
        }
        tracing::debug!(
            topic = %self.partition.topic, partition = %self.partition.index, record_count,
            "a coordinator has loaded"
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

    /// Whether the operator lets the machine go on without what cannot be read; says what that is.
    fn goes_on_without(&self, machine: &mut C, missing: &[Missing<C::Record>], may_complain: bool) -> bool {
        let (topic, index) = (&self.partition.topic, self.partition.index);
        let name = format!("{topic}-{index}");
        let is_let = self.world.skips_corrupt.load().contains(&name);
        for Missing { offset, because, records } in missing {
            if !is_let {
                if may_complain {
                    tracing::error!(
                        %topic, partition = %index, error = %because, about = ?records,
                        "cannot load a coordinator: nothing that it keeps is available until the file is restored from \
                         a copy, or {SKIP_CORRUPT} has {name}, which loads the rest"
                    );
                }
                continue;
            }
            let forgotten = machine.go_on_without(*offset, records.as_deref());
            tracing::error!(
                %topic, partition = %index, error = %because, about = ?records, ?forgotten,
                "a coordinator has left out what cannot be read, as {SKIP_CORRUPT} says"
            );
        }
        is_let
    }
}
