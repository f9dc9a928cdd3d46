//! Producer ids in blocks from the metadata log: never given twice, also across restarts.
//!
//! **Invariant:** an id is given out only from a block that this process was given.

use klamm_cluster::controller::{BrokerIdentity, ProducerIdBlock, questions};
use klamm_protocol::ids::ProducerId;
use tokio::sync::Mutex;

use crate::kraft::client::ControllerClient;
use crate::kraft::error::Unanswered;
use klamm_host::Host;

/// The ids left of the present block.
pub(crate) struct ProducerIds {
    identity: BrokerIdentity,
    /// Held across the question to the controller, so that one block is fetched at a time.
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

    /// An id that nobody had before.
    pub(crate) async fn next<H: Host>(
        &self,
        controller: &ControllerClient<H>,
    ) -> Result<ProducerId, Unanswered> {
        let mut block = self.block.lock().await;
        if block.next == block.end {
            let given = controller.ask(questions::allocate_producer_ids(self.identity)).await?;
            let ProducerIdBlock { first, count } = given.map_err(|_| Unanswered::NotController)?;
            *block = Block { next: first.0, end: first.0 + i64::from(count) };
        }
        let id = block.next;
        block.next += 1;
        Ok(ProducerId(id))
    }
}
