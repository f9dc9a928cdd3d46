//! Prevents one user's very long IDs from making a list response too large for all users. The list APIs have
//! no pagination.

use crate::broker::Broker;

/// An ID up to this length is always listed.
const ORDINARY_BYTES_MAX: usize = 1_024;

/// Decides which IDs are included in one list response.
pub(super) struct LongIdBudget {
    remaining_bytes: usize,
    /// The start of the first ID that was omitted.
    example: Option<String>,
}

impl LongIdBudget {
    /// Creates a budget in which long IDs may use a quarter of the maximum response size.
    pub(super) fn new(response_bytes_max: usize) -> Self {
        Self { remaining_bytes: response_bytes_max / 4, example: None }
    }

    pub(super) fn admit(&mut self, id: &str) -> bool {
        if id.len() <= ORDINARY_BYTES_MAX {
            return true;
        }
        if let Some(remaining_bytes) = self.remaining_bytes.checked_sub(id.len()) {
            self.remaining_bytes = remaining_bytes;
            return true;
        }
        self.example.get_or_insert_with(|| format!("{id:.100}"));
        false
    }

    /// Logs a warning if any ID was omitted.
    pub(super) fn finish(self, broker: &Broker) {
        if let Some(example) = self.example
            && broker.listing_log_throttle.should_log_error(broker.host.mono())
        {
            tracing::warn!(
                example,
                "some ids longer than {ORDINARY_BYTES_MAX} bytes were omitted from a list response to \
                 stay within klamm.response.max.bytes; delete the long ids that are listed to see \
                 the rest"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_ids_are_omitted() {
        let mut ids = LongIdBudget::new(4 * 2_050);
        let admitted = [1_025, 1_025, 1_025, 1_024].map(|bytes| ids.admit(&"x".repeat(bytes)));
        assert_eq!(admitted, [true, true, false, true]);
    }
}
