//! The ways in which work with remote storage fails.

use klamm_log::{LogError, ReadError};
use klamm_objects::StoreError;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, Uuid};

#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error(
        "the remote object {key} is unusable: {reason}. Check that all brokers use the same store. If a follower \
         still has its records, make that broker the leader, which copies them again. If no replica has them, restore the \
         object, or delete the records below offset {end}"
    )]
    Corrupt { segment: Uuid, key: String, reason: String, end: Offset },
    #[error(
        "no remote segment has offset {0}; run `klamm remote check`, and restore the objects or delete the records up to the next segment"
    )]
    Hole(Offset),
    #[error(
        "the broker with the lowest ID has not written the cluster's claim there yet. If this lasts, check that all \
         brokers have the same klamm.remote.storage.url, and that a directory is mounted and shared"
    )]
    NoClaimYet,
    #[error("cannot use the topic __remote_log_metadata: {0}")]
    Metadata(ErrorCode),
    #[error(
        "the records at offset {0} have no leader epoch, because they were written before Kafka 0.11; delete them, so that later segments can be copied"
    )]
    NoEpoch(Offset),
    #[error(
        "the log has no leader epochs below offset {0}, so its earlier remote records cannot be read; make another replica the leader, restore the files leader-epoch-checkpoint and log-start-offset-checkpoint, or delete the records below that offset"
    )]
    LostEpochs(Offset),
    #[error(
        "the controller has not given the partition a higher leader epoch ({0}); all controllers must run Klamm"
    )]
    Controller(ErrorCode),
    #[error("klamm.remote.restore.from names no folder; delete the topic, and use `klamm remote restore`")]
    InvalidSource,
    #[error(
        "copying pauses for ten minutes, because a segment or its new copy was damaged; the broker's log names it"
    )]
    CopyPaused,
    #[error(
        "a restore has taken over the topic's objects, and may delete them; `klamm remote take-over` takes them back"
    )]
    HandedOver,
    /// The task that checks the claim reports the cause.
    #[error("the store is unavailable, or this cluster may only read it")]
    NoAccess,
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Read(#[from] ReadError),
    /// This is a normal event, which is not logged.
    #[error("the partition's state is loading or has changed")]
    Changed,
}
