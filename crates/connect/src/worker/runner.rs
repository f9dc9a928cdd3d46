//! The life of one task: attempts, the delays between them, and its end.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::FutureExt as _;
use klamm_client::schema_registry::SchemaRegistry;
use klamm_util::backoff::Backoff;

use super::plan::{Plan, Role, Validation};
use super::shared::{Shared, TaskId};
use crate::connectors::Class;
use crate::error::{TaskError, TaskResult};
use crate::settings::Problem;
use crate::store::{StoredConnector, TargetState};
use crate::task::{Attempt, Phase, Progress, Stop, run_sink, run_source};

const BACKOFF: Backoff = Backoff::from_ms(500, 30_000);
/// How long a task may take to finish its current write after it has been told to stop.
const STOP_MS_MAX: u64 = 10_000;

pub async fn run(
    worker: Arc<Shared>,
    id: TaskId,
    connector: StoredConnector,
    progress: Arc<Progress>,
    stop: Stop,
) {
    let overdue = async {
        stop.requested().await;
        worker.cluster.sleep(STOP_MS_MAX).await;
    };
    let outcome = tokio::select! {
        biased;
        outcome = AssertUnwindSafe(retry(&worker, &id, &connector, &progress, &stop)).catch_unwind() => outcome,
        () = overdue => Ok(Ok(())),
    };

    let panicked =
        |_| Err(TaskError::fatal("the task panicked, which is a bug; the worker's log has the details"));
    match outcome.unwrap_or_else(panicked) {
        Ok(()) => {
            progress.set_trace(None);
            progress.set_phase(Phase::Ended);
        }
        Err(error) => {
            let (name, task) = id;
            tracing::error!("task {name}-{task} has failed: {error}");
            progress.set_trace(Some(&error.to_string()));
            progress.set_phase(Phase::Failed);
        }
    }
}

async fn retry(
    worker: &Shared,
    id: &TaskId,
    connector: &StoredConnector,
    progress: &Arc<Progress>,
    stop: &Stop,
) -> TaskResult<()> {
    let (name, task) = id;
    let mut failures: u32 = 1;
    let mut registries = [None, None];
    loop {
        // References are resolved for each attempt, so a task picks up a rotated password when it reconnects.
        let mut validation = Validation::offline(worker, name, &connector.config);
        let secrets = std::mem::take(&mut validation.secrets);
        if let Some(plan) = &validation.plan {
            pass_on_tokens(&mut registries, plan);
        }
        let attempt = Attempt {
            name,
            cluster: &worker.cluster,
            offsets: &worker.offsets,
            statuses: &worker.statuses,
            task: *task,
            progress,
            secrets: &secrets,
            stop,
        };

        let outcome = match connector.target {
            TargetState::Running => Box::pin(run_attempt(&attempt, validation)).await,
            TargetState::Paused => Ok(()),
            TargetState::Stopped => stop.unless_requested(fence(&attempt, connector)).await.unwrap_or(Ok(())),
        };
        let message = match outcome {
            Ok(()) => return Ok(()),
            Err(TaskError::Transient { message, .. }) => message,
            Err(error) => return Err(TaskError::Fatal(secrets.redact(&error.to_string()))),
        };

        let has_recovered = progress.trace().is_none();
        failures = if has_recovered { 1 } else { failures.saturating_add(1) };
        progress.retries.fetch_add(1, Relaxed);
        attempt.report_retry(&message);
        if stop.unless_requested(worker.cluster.sleep(BACKOFF.delay_ms(failures))).await.is_none() {
            return Ok(());
        }
    }
}

/// The converters' tokens outlive an attempt, because the identity provider may be down too.
fn pass_on_tokens(earlier: &mut [Option<SchemaRegistry>; 2], Plan { pipeline, .. }: &Plan) {
    for (converter, earlier) in [&pipeline.key_converter, &pipeline.value_converter].into_iter().zip(earlier)
    {
        if let Some(registry) = converter.registry()
            && let Some(earlier) = earlier.replace(registry.clone())
        {
            registry.inherit_token(&earlier);
        }
    }
}

async fn run_attempt(attempt: &Attempt<'_>, validation: Validation) -> TaskResult<()> {
    let Plan { role, pipeline } =
        validation.plan.ok_or_else(|| TaskError::Fatal(Problem::join(&validation.problems)))?;
    match role {
        Role::Source(source, settings) => run_source(attempt, &*source, settings, pipeline).await,
        Role::Sink(mut sink, settings) => run_sink(attempt, &mut *sink, settings, pipeline).await,
    }
}

/// Makes a stopped source's offset final, even if its last run was on a worker that no longer responds.
async fn fence(attempt: &Attempt<'_>, connector: &StoredConnector) -> TaskResult<()> {
    if Class::of(&connector.config).is_some_and(|class| class.is_source) {
        attempt.offsets.take_over(attempt.cluster.bootstrap.clone(), attempt.name).await?;
    }
    Ok(())
}
