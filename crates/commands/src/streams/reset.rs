//! Carries out the reset of a streams application.
//!
//! The order of the steps lets the same command finish a reset that was interrupted:
//!
//! 1. The current offsets are committed again. The broker refuses that if the group has members or the user lacks
//!    permission, so no state is deleted by a reset that could not move the offsets.
//! 2. The changelogs are deleted.
//! 3. The repartition topics are deleted. Their offsets, which show whose the changelogs are, go with them.
//! 4. The new offsets are committed, without the tasks' times. As this is last, a shift is applied only once.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use klamm_client::admin::GroupMember;
use klamm_client::{ErrorCode, Offsets, TopicPartition};
use tokio::time::{Instant, sleep};

use super::application::{Application, describe_group, has_task_times};
use super::coordinator::{Coordinator, is_streams_group};
use super::ownership::is_changelog;

/// How long a running instance gets to join again after its removal. It notices that with its next heartbeat, which
/// by default is due within 3 s in a classic group and 5 s in a streams group.
const REJOIN_WAIT: Duration = Duration::from_secs(7);
/// How long the brokers get to forget a deleted topic and its offsets.
const DELETION_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Plan {
    /// The internal topics to delete.
    pub(crate) deleted: Vec<String>,
    /// The new offsets. The group's other offsets stay, but lose their times too.
    pub(crate) offsets: BTreeMap<TopicPartition, i64>,
    pub(crate) removes_members: bool,
    /// Whether a streams group is deleted before the last step, so that it accepts a changed topology. An
    /// interruption can then leave it without offsets, so `offsets` must cover all input.
    pub(crate) forgets_topology: bool,
}

impl Plan {
    pub(crate) async fn execute(&self, application: &Application) -> Result<()> {
        let Application { id, admin, .. } = application;

        // An instance may have started while the user was reading the plan.
        let group = describe_group(admin, id).await?;
        match &group {
            Some(group) if self.removes_members && !group.members.is_empty() => {
                Coordinator::connect(admin, &application.properties, id).await?.remove_members(group).await?;
                check_that_nobody_rejoins(application).await?;
            }
            Some(group) => check_stopped(id, &group.members)?,
            None => {}
        }

        let mut current = admin.group_offsets([id]).await?.one()?;
        current.retain(|partition, _| {
            application.topics.contains_key(&*partition.topic) && !self.deletes(&partition.topic)
        });
        commit(application, current.clone()).await.context("nothing was changed")?;

        let deletes_group = self.forgets_topology && group.as_ref().is_some_and(is_streams_group);
        self.apply(application, current, deletes_group)
            .await
            .context("the reset is incomplete; repeat it before you start the application")
    }

    async fn apply(
        &self,
        application: &Application,
        mut offsets: Offsets,
        deletes_group: bool,
    ) -> Result<()> {
        let Application { id, admin, .. } = application;

        let (changelogs, others): (Vec<_>, Vec<_>) =
            self.deleted.iter().partition(|topic| is_changelog(topic));
        for topics in [changelogs, others] {
            for (_, deleted) in admin.delete_topics(topics).await? {
                match deleted {
                    Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {}
                    deleted => deleted?,
                }
            }
        }
        self.await_deletion(application).await?;

        if deletes_group && let Err(error) = admin.delete_groups([id]).await?.one() {
            tracing::warn!("group {id} could not be deleted, so it accepts only its old topology: {error}");
        }

        // A task takes its times from any of its partitions, and would drop the input as late.
        for committed in offsets.values_mut().filter(|committed| has_task_times(&committed.metadata)) {
            committed.metadata.clear();
        }
        offsets.extend(self.offsets.iter().map(|(partition, offset)| (partition.clone(), (*offset).into())));
        commit(application, offsets).await
    }

    /// Waits until the topics and their offsets are gone. An old offset would skip records in a new topic.
    async fn await_deletion(&self, application: &Application) -> Result<()> {
        let Application { id, admin, .. } = application;
        let deadline = Instant::now() + DELETION_WAIT;
        loop {
            let topics = admin.list_topics().await?;
            let offsets = admin.group_offsets([id]).await?.one()?;
            let mut names =
                topics.keys().map(String::as_str).chain(offsets.keys().map(|partition| &*partition.topic));
            let Some(topic) = names.find(|topic| self.deletes(topic)) else { return Ok(()) };

            ensure!(
                Instant::now() < deadline,
                "{topic} or its offsets still exist; check that no client creates the topic again"
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    fn deletes(&self, topic: &str) -> bool {
        self.deleted.iter().any(|deleted| deleted == topic)
    }
}

pub(super) fn check_stopped(id: &str, members: &[GroupMember]) -> Result<()> {
    let Some(GroupMember { client_id, host, .. }) = members.first() else { return Ok(()) };
    bail!(
        "group {id} has members, such as {client_id:?} at {host}; stop all instances, and then wait for their \
         sessions to expire or add --force"
    )
}

pub(crate) fn warn_about_local_state(id: &str) {
    tracing::warn!(
        "a reset does not delete local state; delete <state.dir>/{id} on every instance if the application uses \
         Java's library, a store without a changelog, or brokers older than Kafka 2.8; otherwise klamm-streams \
         discards that state itself"
    );
}

async fn check_that_nobody_rejoins(application: &Application) -> Result<()> {
    let deadline = Instant::now() + REJOIN_WAIT;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let group = describe_group(&application.admin, &application.id).await?;
        if let Some(GroupMember { client_id, host, .. }) =
            group.as_ref().and_then(|group| group.members.first())
        {
            bail!("nothing was reset, because {client_id:?} at {host} is still running; stop all instances");
        }
    }
    Ok(())
}

async fn commit(application: &Application, offsets: Offsets) -> Result<()> {
    application.admin.alter_group_offsets(&application.id, offsets).await?.all()?;
    Ok(())
}
