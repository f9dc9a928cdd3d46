//! Allocates producer IDs from blocks that are reserved in the metadata log. No ID is issued twice, even
//! across restarts.
//!
//! **Invariant:** an ID is only issued from a block that the controller allocated to this process.

use klamm_cluster::controller::{BrokerIdentity, ProducerIdBlock, requests};
use klamm_protocol::ids::ProducerId;
use tokio::sync::Mutex;

use crate::kraft::client::ControllerClient;
use crate::kraft::error::ControllerCallError;

/// The remaining IDs of the current block.
pub(crate) struct ProducerIds {
    identity: BrokerIdentity,
    /// The lock is held during the request to the controller, so that only one block is fetched at a time.
    block: Mutex<Block>,
}

#[derive(Default)]
struct Block {
    next: i64,
    end: i64,
}

impl ProducerIds {
    pub(crate) fn new(identity: BrokerIdentity) -> Self {
        Self { identity, block: Mutex::default() }
    }

    /// Returns a producer ID that has never been issued before.
    pub(crate) async fn next(
        &self,
        controller: &ControllerClient,
    ) -> Result<ProducerId, ControllerCallError> {
        let mut block = self.block.lock().await;
        if block.next == block.end {
            let allocated = controller.call(requests::allocate_producer_ids(self.identity)).await?;
            let ProducerIdBlock { first, count } =
                allocated.map_err(|_| ControllerCallError::NotController)?;
            *block = Block { next: first.0, end: first.0 + i64::from(count) };
        }
        let id = block.next;
        block.next += 1;
        Ok(ProducerId(id))
    }
}
