//! A caller's permissions on subjects.
//!
//! They are the authorized operations (KIP-430) that the cluster reports for each subject's topic, when it is
//! queried as that caller.
//!
//! **Invariant:** an operation is denied unless the cluster has reported that it is allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use klamm_client::admin::Operation;
use klamm_client::wire::Recent;
use klamm_gate::Visitor;
use tokio::time::Instant;

use crate::error::{Code, Result, refuse};
use crate::names::{SUBJECT_BYTES_MAX, topic_of};

/// How long a granted permission is cached, and therefore how long it outlives its ACL. Denials are not
/// cached.
const REMEMBERED: Duration = Duration::from_secs(2);
const REMEMBERED_BYTES_MAX: usize = 4 << 20;
const ENTRY_BYTES: usize = 200;
/// The name that stands for the cluster resource. It is empty because that is what `topic_of` returns for a
/// context.
pub const CLUSTER: &str = "";

pub enum Rights {
    /// The cluster has no authorizer.
    All,
    ByTopic(BTreeMap<String, Vec<Operation>>),
}

/// Caches the cluster's responses, keyed by the topic and by the memory address of the `AuthenticatedUser`.
pub struct Grants(Recent<(usize, String), Grant>);

#[derive(Clone)]
struct Grant {
    operations: Vec<Operation>,
    since: Instant,
    /// Keeps the allocation alive, so that its address cannot be reused for another user.
    _visitor: Weak<Visitor>,
}

impl Rights {
    pub fn sees(&self, subject: &str) -> bool {
        self.allows(Operation::Describe, subject)
    }

    pub fn check(&self, operation: Operation, subject: &str) -> Result<()> {
        let and = if operation == Operation::AlterConfigs { " and DESCRIBE" } else { "" };
        match topic_of(subject) {
            _ if self.allows(operation, subject) => Ok(()),
            CLUSTER => refuse!(NotAllowed, "this request requires {operation}{and} on the cluster"),
            topic => refuse!(NotAllowed, "this request requires {operation}{and} on the topic '{topic}'"),
        }
    }

    fn allows(&self, operation: Operation, subject: &str) -> bool {
        match self {
            Self::All => true,
            Self::ByTopic(all) => {
                all.get(topic_of(subject)).is_some_and(|granted| granted.contains(&operation))
            }
        }
    }
}

impl Default for Grants {
    fn default() -> Self {
        Self(Recent::new(REMEMBERED_BYTES_MAX))
    }
}

impl Grants {
    /// Returns the user's permissions on `topics`. The cluster is queried for each topic on which `needed` is
    /// not cached as granted.
    pub async fn rights(
        &self,
        visitor: &Arc<Visitor>,
        topics: BTreeSet<String>,
        needed: Operation,
    ) -> Result<Rights> {
        let who = Arc::as_ptr(visitor).addr();
        let since = Instant::now();
        let mut all = BTreeMap::new();
        let mut open = BTreeSet::new();
        for key in
            topics.into_iter().filter(|topic| topic.len() <= SUBJECT_BYTES_MAX).map(|topic| (who, topic))
        {
            match self
                .0
                .get(&key)
                .filter(|it| since < it.since + REMEMBERED && it.operations.contains(&needed))
            {
                Some(grant) => _ = all.insert(key.1, grant.operations),
                None => _ = open.insert(key.1),
            }
        }
        if !open.is_empty() {
            let told = Box::pin(ask(visitor, open)).await;
            for (topic, operations) in told.map_err(|why| {
                Code::StoreFailed.because(format!("cannot determine the caller's permissions: {why}"))
            })? {
                let grant =
                    Grant { operations: operations.clone(), since, _visitor: Arc::downgrade(visitor) };
                self.0.insert((who, topic.clone()), grant, ENTRY_BYTES + topic.len());
                all.insert(topic, operations);
            }
        }
        Ok(Rights::ByTopic(all))
    }
}

async fn ask(
    visitor: &Visitor,
    mut topics: BTreeSet<String>,
) -> Result<BTreeMap<String, Vec<Operation>>, klamm_client::Error> {
    let has_cluster = topics.remove(CLUSTER);
    let mut all = visitor.admin.topic_operations(topics).await?.all()?;
    if has_cluster {
        all.insert(CLUSTER.to_owned(), visitor.admin.cluster_operations().await?);
    }
    Ok(all)
}
