//! Keeps one user's very long ids from making a list too large for everybody. The list APIs have no paging.

/// An id up to this length is always listed.
const ORDINARY_BYTES_MAX: usize = 1_024;

/// Decides for each id of one response whether it is listed.
pub(super) struct LongIds {
    left_bytes: usize,
    has_warned: bool,
}

impl LongIds {
    /// Long ids get a quarter of a response.
    pub(super) fn within(response_bytes_max: usize) -> Self {
        Self { left_bytes: response_bytes_max / 4, has_warned: false }
    }

    pub(super) fn admit(&mut self, id: &str) -> bool {
        if id.len() <= ORDINARY_BYTES_MAX {
            return true;
        }
        if let Some(left_bytes) = self.left_bytes.checked_sub(id.len()) {
            self.left_bytes = left_bytes;
            return true;
        }
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                example = format!("{id:.100}"),
                "some ids of more than {ORDINARY_BYTES_MAX} bytes are left out of a list, to stay within \
                 klamm.response.max.bytes; delete those that are listed to see the rest"
            );
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_ids_are_left_out() {
        let mut ids = LongIds::within(4 * 2_050);
        let admitted = [1_025, 1_025, 1_025, 1_024].map(|bytes| ids.admit(&"x".repeat(bytes)));
        assert_eq!(admitted, [true, true, false, true]);
    }
}
