//! The reasons why a backup command fails.

use klamm_client::{Class, TopicPartition};
use klamm_declaration::ApplyError;
use klamm_mirror::parts::RewriteError;
use klamm_objects::StoreError;
use klamm_protocol::error_code::ErrorCode;

use crate::manifest::ManifestError;

/// The reason why a backup command has failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message describes each variant")]
pub enum BackupError {
    #[error(transparent)]
    Cluster(#[from] klamm_client::Error),
    #[error("cannot restore the group settings, ACLs or quotas: {0}")]
    Apply(#[from] ApplyError),
    #[error("cannot {action} {url}: {source}")]
    Store { action: &'static str, url: String, source: StoreError },
    #[error("{url} is missing")]
    Missing { url: String },
    #[error("{url} has been changed: its size or checksum is not the one in the manifest")]
    Changed { url: String },
    #[error("{url} {source}")]
    Manifest { url: String, source: ManifestError },
    #[error("{partition}: {source}")]
    Batch { partition: TopicPartition, source: RewriteError },
    /// A state that may pass, such as an election.
    #[error("{0}")]
    Unavailable(String),
    /// Going on could lose or falsify data. The text says what to do.
    #[error("{0}")]
    Refused(String),
    #[error("interrupted")]
    Interrupted,
}

/// How many obstacles an error lists.
const LISTED_MAX: usize = 20;

impl BackupError {
    /// Refuses a restore that has `obstacles`.
    pub(crate) fn unless_empty(mut obstacles: Vec<String>) -> Result<(), Self> {
        if obstacles.is_empty() {
            return Ok(());
        }
        if obstacles.len() > LISTED_MAX {
            let more = obstacles.split_off(LISTED_MAX).len();
            obstacles.push(format!("and {more} more"));
        }
        Err(Self::Refused(format!("nothing was changed:\n  {}", obstacles.join("\n  "))))
    }

    pub(crate) fn is_transient(&self) -> bool {
        match self {
            // An election can move either end of a log back for a moment. Kafka reports a failed remote read as unknown.
            Self::Cluster(error) => {
                error.class() == Class::Retriable
                    || self.has_code(ErrorCode::OffsetOutOfRange)
                    || self.has_code(ErrorCode::UnknownServerError)
            }
            Self::Apply(ApplyError::Cluster(error) | ApplyError::Unchecked(error)) => {
                error.class() == Class::Retriable
            }
            Self::Store { .. } | Self::Unavailable(_) | Self::Apply(ApplyError::Disturbed(_)) => true,
            _ => false,
        }
    }

    pub(crate) fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Cluster(error) if error.code().is_some_and(|actual| actual.0 == code.code()))
    }
}
