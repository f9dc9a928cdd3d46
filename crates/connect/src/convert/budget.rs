//! Limits the values that one record may become. A few bytes can stand for a struct with a thousand null fields.

use klamm_schema::limits::record_bytes_max;

use super::error::{ConvertError, ConvertResult};
use crate::data::Value;

pub(super) struct Budget(Option<usize>);

impl Budget {
    pub(super) fn of_record(size_bytes: usize) -> Self {
        Self(Some(record_bytes_max(size_bytes) / size_of::<Value>()))
    }

    /// Once this has failed, it always fails.
    #[inline]
    pub(super) fn spend(&mut self, value_count: usize) -> ConvertResult<()> {
        self.0 = self.0.and_then(|left| left.checked_sub(value_count));
        if self.0.is_some() { Ok(()) } else { Err(ConvertError::TooManyValues) }
    }
}
