//! Batches that grow because their topic stores them in another codec. A kilobyte can become a megabyte, so the growth counts
//! in the memory for responses until the batch is written.

use bytes::Bytes;
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::produce::PartitionProduceResponse;
use klamm_protocol::records::ValidatedBatch;

use crate::handlers::context::Context;
use crate::limits::fair::Holding;

struct Reserved {
    bytes: Bytes,
    _holding: Holding,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Ties a reservation to the batch's bytes; false if the budget has no room.
pub(super) fn reserve_growth<H: Host>(
    cx: &Context<H>,
    batch: &mut ValidatedBatch,
    growth_bytes: usize,
) -> bool {
    let broker = &cx.broker;
    let mut holding = broker.response_memory.holding(cx.session.owner());
    // A batch that is larger than the budget must get through at some time.
    let is_granted =
        holding.try_grow(growth_bytes.min(broker.config.response_bytes_max), broker.host.mono(), false);
    if is_granted {
        batch.bytes =
            Bytes::from_owner(Reserved { bytes: std::mem::take(&mut batch.bytes), _holding: holding });
    }
    is_granted
}

/// Producers retry this error, and the batches before it are written by then.
pub(super) fn out_of_memory(response: &mut PartitionProduceResponse) {
    response.error_code = ErrorCode::RequestTimedOut.code();
    response.error_message = Some("The broker has no memory to recompress this batch now.".into());
}
