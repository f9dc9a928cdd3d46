//! Starts and stops tasks, so that they match the configurations and the worker's slots.
//!
//! **Invariant:** on one worker, a task is started only after its previous run has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_util::ordered::CollectOrdered;
use tokio::sync::{Notify, watch};

use super::plan::task_count;
use super::shared::{Roster, Shared, TaskId};
use super::{backlog, runner};
use crate::store::{Configs, StoredConnector, TargetState};
use crate::task::{Phase, Progress, Stop};

struct Task {
    connector: StoredConnector,
    /// The offset of the last restart request that has been handled.
    restart_offset: i64,
    stop: watch::Sender<bool>,
    progress: Arc<Progress>,
}

/// Runs until it is dropped, which also stops the tasks.
pub async fn run(worker: &Arc<Shared>) {
    let mut slots = worker.slots.subscribe();
    let mut configs = worker.configs.subscribe();
    let changed = Arc::new(Notify::new());
    let mut tasks = BTreeMap::new();

    loop {
        let current_slots = slots.borrow_and_update().clone();
        let current_configs = configs.borrow_and_update().clone();
        reconcile(worker, &mut tasks, &current_configs, &current_slots, &changed);

        let listed =
            tasks.iter().map(|(id, task)| (id.clone(), (task.connector.target, task.progress.clone())));
        worker.roster.send_replace(Arc::new(Roster {
            slots: current_slots,
            configs: current_configs,
            tasks: listed.collect_ordered(),
        }));

        tokio::select! {
            biased;
            _ = slots.changed() => {}
            _ = configs.changed() => {}
            () = changed.notified() => {}
        }
    }
}

fn reconcile(
    worker: &Arc<Shared>,
    tasks: &mut BTreeMap<TaskId, Task>,
    configs: &Configs,
    slots: &BTreeSet<i32>,
    changed: &Arc<Notify>,
) {
    let mut wanted = BTreeMap::new();
    for (name, connector) in &configs.connectors {
        // A stopped connector has no tasks, but the owner of its first slot still reports its state.
        let count = if connector.target == TargetState::Stopped { 1 } else { task_count(&connector.config) };
        let owned = (0..count).filter(|task| slots.contains(&worker.offsets.slot_of(name, *task)));
        wanted.extend(owned.map(|task| ((name.clone(), task), connector)));
    }

    // A task that must stop is kept until it has ended, so that its successor does not run beside it.
    tasks.retain(|id, task| {
        let phase = task.progress.phase();
        let (name, number) = id;
        let restart = configs.restart(name, *number);
        let is_new_request = std::mem::replace(&mut task.restart_offset, restart.offset) != restart.offset;
        let must_restart = is_new_request && (phase == Phase::Failed || !restart.is_only_for_failed);
        if must_restart || wanted.get(id) != Some(&&task.connector) {
            task.stop.send_replace(true);
        }
        phase == Phase::Active || !*task.stop.borrow()
    });

    for (id, connector) in wanted {
        tasks.entry(id).or_insert_with_key(|id| start(worker, id, connector, configs, changed));
    }
}

fn start(
    worker: &Arc<Shared>,
    id: &TaskId,
    connector: &StoredConnector,
    configs: &Configs,
    changed: &Arc<Notify>,
) -> Task {
    let (name, number) = id;
    let stop = watch::Sender::new(false);
    let signal = || Stop(stop.subscribe());
    let progress = Arc::new(Progress::new(changed.clone()));

    let running = runner::run(worker.clone(), id.clone(), connector.clone(), progress.clone(), signal());
    worker.cluster.runtime.spawn(Box::pin(running));
    let watching =
        backlog::watch(worker.clone(), name.clone(), connector.config.clone(), progress.clone(), signal());
    worker.cluster.runtime.spawn(Box::pin(watching));

    Task {
        connector: connector.clone(),
        restart_offset: configs.restart(name, *number).offset,
        stop,
        progress,
    }
}
