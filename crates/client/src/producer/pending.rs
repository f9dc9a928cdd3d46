//! The future for a record that is waiting for metadata or memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::task::Shared;
use crate::core::producer::receipt::Delivery;
use crate::core::producer::sender::{Admission, WaitId};
use crate::error::Error;

/// Resolves when the record has been added to its batch. Dropping it earlier withdraws the record.
pub(super) struct PendingRecord {
    pub(super) shared: Arc<Shared>,
    pub(super) id: WaitId,
    pub(super) admission: Admission,
}

impl Future for PendingRecord {
    type Output = Result<Delivery, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.admission.poll(context).map(|result| match result {
            Ok(Delivery { receipt, index }) => Ok(Delivery { receipt: receipt.clone(), index: *index }),
            Err(error) => Err(error.clone()),
        })
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        if self.admission.get().is_none() {
            self.shared.update(|sender| sender.withdraw(self.id));
        }
    }
}
