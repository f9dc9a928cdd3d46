//! Binds the log to its history, and rejects the responses of leaders that have another one.

use klamm_cluster::history::HistoryId;
use klamm_host::Host;
use klamm_quorum::member::{Lost, Response};
use klamm_quorum::observer::Address;

use super::super::error::MetadataError;
use super::super::history::{self, Lineage};
use super::MemberTask;
use super::asking::Missing;

impl<H: Host> MemberTask<H> {
    /// The id in this node's log, committed or not.
    pub(super) fn history_of_log(&self) -> Option<HistoryId> {
        HistoryId::of_image(self.replay.image()).or_else(|| self.replica.uncommitted_history())
    }

    /// Records the id once it is committed.
    pub(super) async fn bind_history(self) -> Result<Self, MetadataError> {
        if self.history.is_some() {
            return Ok(self);
        }
        let Some(id) = HistoryId::of_image(self.replay.image()) else { return Ok(self) };
        self.offload(move |this| {
            this.history = Some(id);
            let write = || history::write(&*this.host.disk(), &this.log.dir, id);
            match this.log.reserve.with_room(MetadataError::is_full, write) {
                // The next start tries again.
                Err(error) if error.is_full() => Ok(()),
                written => written,
            }
        })
        .await
    }

    /// Turns the response of another history's leader into a missing one, so that the log stays as it is.
    ///
    /// # Errors
    /// A node that is still starting gives up. One that is serving keeps serving with the metadata that it has.
    pub(super) fn check_history(
        &self,
        from: &Address,
        answer: Result<Response, Missing>,
    ) -> Result<Result<Response, Missing>, MetadataError> {
        let (Ok(response), Some(own)) = (&answer, self.history) else { return Ok(answer) };
        let reason = match history::lineage(response, own) {
            Lineage::Compatible => return Ok(answer),
            Lineage::Unidentified => "its metadata log lacks records that are committed here".to_owned(),
            Lineage::Foreign(theirs) => {
                let leader = format!("{}:{}", from.host, from.port);
                let error = MetadataError::OtherHistory { path: self.log.dir.clone(), own, leader, theirs };
                if !self.published.borrow().has_caught_up {
                    return Err(error);
                }
                error.to_string()
            }
        };
        Ok(Err(Missing(Lost::Silent, reason)))
    }
}
