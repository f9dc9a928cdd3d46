//! Makes a plan, has the cluster validate it, carries it out and checks the result.
//!
//! Kafka has no transaction for these changes. After a failure in the middle, a new plan has the remaining ones.

use std::collections::BTreeSet;
use std::time::Duration;

use klamm_admin::toml_file::{Problem, Problems};
use klamm_client::admin::Operation;
use klamm_client::runtime::Runtime;
use klamm_client::{Admin, Class, Error};
use klamm_protocol::error_code::ErrorCode;
use klamm_util::ordered::CollectOrdered;

use crate::model::{Declaration, Subject};
use crate::passwords::Passwords;
use crate::plan::{Plan, PlanOptions};
use crate::requests::{Refusals, Request};
use crate::state::{State, has_code};

/// How long a broker may take to show a change that the controller has made.
const VISIBILITY_WAIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Applies one declaration to one cluster.
pub struct Applier<'a> {
    /// The cluster.
    pub admin: &'a Admin,
    /// The clock.
    pub runtime: &'a dyn Runtime,
    /// The wanted state.
    pub declaration: &'a Declaration,
    /// The operator's choices.
    pub options: PlanOptions,
}

/// The reason why a declaration has not been applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The cluster could not be reached or read.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The file is faulty, or the cluster refuses some of its changes.
    #[error(transparent)]
    Refused(#[from] Problems),
    /// Too few brokers are running for a topic's replicas.
    #[error(transparent)]
    TooFewBrokers(Problems),
    /// Somebody else has created a topic since the plan was made, or the controller was unavailable.
    #[error(transparent)]
    Disturbed(Problems),
    /// The changes have been accepted, but the result could not be read.
    #[error("the changes were accepted, but could not be checked; they may have ended your own access")]
    Unchecked(#[source] Error),
}

impl Applier<'_> {
    /// Compares the declaration with the cluster. This needs only permissions to describe.
    ///
    /// # Errors
    /// Fails if the cluster cannot be read.
    pub async fn plan(&self) -> Result<Plan, Error> {
        let state = Box::pin(State::read(self.admin, self.declaration, self.options.prunes)).await?;
        Ok(Plan::new(self.declaration, &state, self.options))
    }

    /// Has the cluster check every change, without making any.
    ///
    /// # Errors
    /// Returns the plan's faults and conflicts, and all changes that the cluster would refuse.
    pub async fn validate(&self, plan: &Plan) -> Result<(), ApplyError> {
        let requests = Request::group(&plan.changes);
        let mut refusals = Vec::new();
        for request in &requests {
            refusals.extend(Box::pin(request.dry_run(self.admin)).await?);
        }

        if let Some(subject) = requests.iter().find_map(Request::without_dry_run)
            && self
                .admin
                .cluster_operations()
                .await
                .is_ok_and(|operations| !operations.contains(&Operation::Alter))
        {
            refusals.push((
                subject,
                Error::Invalid("changing users and ACLs needs Alter on the cluster".to_owned()),
            ));
        }
        self.check(&refusals, [&plan.faults[..], &plan.conflicts].concat())
    }

    /// Makes the changes of a validated plan, and waits until the cluster shows them.
    ///
    /// # Errors
    /// Stops after the first request with a refused change.
    pub async fn execute(&self, plan: &Plan, passwords: &Passwords) -> Result<(), ApplyError> {
        for request in Request::group(&plan.changes) {
            self.check(&Box::pin(request.send(self.admin, passwords)).await?, Vec::new())?;
        }

        let deadline = self.runtime.deadline_after(VISIBILITY_WAIT);
        loop {
            let outcome = self.confirm(plan).await;
            if outcome.is_ok() || self.runtime.mono() >= deadline {
                return outcome;
            }
            self.runtime.sleep_until(self.runtime.deadline_after(POLL_INTERVAL)).await;
        }
    }

    async fn confirm(&self, done: &Plan) -> Result<(), ApplyError> {
        let options = PlanOptions { resets_passwords: false, ..self.options };
        let remaining = Self { options, ..*self }.plan().await.map_err(ApplyError::Unchecked)?;

        // The caller may have left some changes out.
        let made: BTreeSet<_> = done.changes.iter().map(|change| change.action.target()).collect_ordered();
        let missing = remaining.changes.iter().filter(|change| {
            let (subject, key) = change.action.target();
            made.contains(&(subject.clone(), key)) || made.contains(&(subject, ""))
        });
        let problems = missing.map(|change| {
            let subject = change.action.subject();
            Problem::new(
                change.line,
                format_args!(
                    "{subject}: the cluster has accepted {}, but does not show it",
                    change.action.detail()
                ),
            )
        });
        Ok(Problems::check(problems.collect())?)
    }

    fn check(&self, refusals: &Refusals, mut problems: Vec<Problem>) -> Result<(), ApplyError> {
        let are_all = |is_of_kind: fn(&Error) -> bool| {
            problems.is_empty() && refusals.iter().all(|(_, error)| is_of_kind(error))
        };
        let classify = if are_all(lacks_brokers) {
            ApplyError::TooFewBrokers
        } else if are_all(|error| {
            lacks_brokers(error)
                || has_code(error, ErrorCode::TopicAlreadyExists)
                || error.class() == Class::Retriable
        }) {
            ApplyError::Disturbed
        } else {
            ApplyError::Refused
        };

        problems.extend(refusals.iter().map(|(subject, error)| self.explain(subject, error)));
        Problems::check(problems).map_err(classify)
    }

    fn explain(&self, subject: &Subject, error: &Error) -> Problem {
        let reason = match error {
            Error::Refused { code, message: Some(message), .. } => format!("{code}: {message}"),
            other => other.to_string(),
        };
        Problem::new(self.declaration.line_for_message(subject, &reason), format_args!("{subject}: {reason}"))
    }
}

fn lacks_brokers(error: &Error) -> bool {
    has_code(error, ErrorCode::InvalidReplicationFactor)
}
