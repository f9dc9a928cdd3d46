//! Memory accounting for batches that grow because their topic stores them with a different codec.
//!
//! A kilobyte can become a megabyte, so the growth is charged to the response memory budget until the batches
//! are written.
//!
//! **Invariant:** a request waits for that memory as a whole. Rejecting a single batch would let later
//! batches overtake it.

use std::sync::Arc;

use bytes::Bytes;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::records::ValidatedBatch;

use crate::handlers::context::RequestContext;
use crate::request::limits::fair::Holding;
use crate::request::{CloseReason, too_large};

/// Growth up to this size is not charged. It is also the limit by which the batches of one socket read may
/// grow on the connection's thread.
pub(super) const FREE_GROWTH_BYTES: usize = 1024 * 1024;

/// The number of bytes by which the batches of one request have grown, and the memory reserved for them.
#[derive(Default)]
pub(super) struct RecompressionGrowth {
    bytes: usize,
    reservation: Option<Holding>,
}

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Arc<Holding>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl RecompressionGrowth {
    /// Adds a batch's growth. Returns `false` if the budget is exhausted, in which case the caller must
    /// restart the request after [`Self::wait`].
    pub(super) fn add(&mut self, cx: &RequestContext, more_bytes: usize) -> Result<bool, CloseReason> {
        let bytes_max = cx.broker.config.response_bytes_max;
        // The check precedes the addition, because a topic may allow a single batch that exceeds the limit.
        if self.bytes > bytes_max {
            return Err(too_large(ApiKey::Produce, bytes_max));
        }

        self.bytes += more_bytes;
        if self.bytes <= FREE_GROWTH_BYTES {
            return Ok(true);
        }

        let reservation =
            self.reservation.get_or_insert_with(|| cx.broker.response_memory.holding(cx.session.owner()));
        reservation.pin();
        let missing_bytes = self.bytes.min(bytes_max).saturating_sub(reservation.amount());
        let has_waited = false;
        Ok(missing_bytes == 0 || reservation.try_grow(missing_bytes, cx.broker.host.mono(), has_waited))
    }

    /// Releases the reservation, then waits for twice as much memory as the last attempt had reached.
    pub(super) async fn wait(&mut self, cx: &RequestContext) {
        let wanted_bytes = (2 * self.bytes).min(cx.broker.config.response_bytes_max);
        *self = Self::default();
        self.reservation.insert(cx.reserve_response_memory(wanted_bytes).await).pin();
    }

    /// Keeps the reservation for as long as any of the batches exists.
    pub(super) fn attach_to<'a>(&mut self, batches: impl Iterator<Item = &'a mut ValidatedBatch>) {
        let Some(reservation) = self.reservation.take().map(Arc::new) else { return };
        for batch in batches {
            let bytes = std::mem::take(&mut batch.bytes);
            batch.bytes = Bytes::from_owner(ReservedBytes { bytes, _reservation: reservation.clone() });
        }
    }
}
