//! The controller's decisions, and the inputs to a decision other than the controller's state.

use klamm_protocol::ids::Offset;

use super::command::ControllerReply;
use crate::record::MetadataRecord;

/// The inputs to a decision other than the controller's state.
pub struct DecisionContext<'a> {
    /// The log end offset, which is the offset that the decision's first record will get.
    pub next_offset: Offset,
    /// The host's seeded random number generator.
    pub random: &'a mut dyn FnMut() -> u64,
}

impl DecisionContext<'_> {
    /// Returns 128 random bits.
    pub fn random_u128(&mut self) -> u128 {
        let high = (self.random)();
        let low = (self.random)();
        u128::from(high) << 64 | u128::from(low)
    }
}

/// The records and the reply that a command produces.
pub struct Decision {
    /// The records to append, in this order, as one atomic batch.
    pub records: Vec<MetadataRecord>,
    /// The reply. It is sent only after these and all earlier records are committed, because it may depend on
    /// any of them.
    pub reply: ControllerReply,
}

impl Decision {
    /// Creates a decision that writes `records` and then replies.
    pub(super) fn write(records: Vec<MetadataRecord>, reply: ControllerReply) -> Self {
        Self { records, reply }
    }

    /// Creates a decision that replies without writing any records.
    pub(super) fn read(reply: ControllerReply) -> Self {
        Self::write(Vec::new(), reply)
    }
}
