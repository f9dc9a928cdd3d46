//! The limits on every loop and recursion. The depth limits are chosen to fit a 2 MiB stack in an unoptimized
//! build.

use crate::error::{InputError, fail};

/// The maximum nesting depth of arrays and objects in a schema or a record.
pub const NESTING_MAX: usize = 200;

/// The maximum depth of a walk that follows names and `$ref`s. Such a walk can go deeper than any single
/// document nests.
pub const WALK_DEPTH_MAX: usize = 400;

/// The maximum combined size of a schema and its dependencies: sixteen times the largest schema that the
/// registry accepts.
pub const TEXT_BYTES_MAX: usize = 16 << 20;

/// The maximum length of a full name or a URI. A namespace is written once but is copied into every name
/// inside it, so a long one multiplies memory use.
pub const NAME_BYTES_MAX: usize = 1_000;

/// The maximum number of type pairs that one compatibility check examines.
pub const COMPARISONS_MAX: usize = 100_000;

/// The maximum number of incompatibilities that one check reports.
pub const INCOMPATIBILITIES_MAX: usize = 100;

/// The maximum size of a record after decoding or encoding.
pub const RECORD_BYTES_MAX: usize = 64 << 20;

/// Returns the maximum output size for an input of `input_bytes`. One byte may expand to a long name, but ten
/// bytes may not expand to a gigabyte.
pub fn record_bytes_max(input_bytes: usize) -> usize {
    input_bytes.saturating_mul(NAME_BYTES_MAX).saturating_add(1 << 20).min(RECORD_BYTES_MAX)
}

/// Copying or comparing this many bytes counts as one step.
pub(crate) const BYTES_PER_STEP: usize = 64;

/// The remaining steps for a search among branches, which could otherwise take exponential time.
pub(crate) struct Budget(usize);

impl Budget {
    pub(crate) fn for_input(input_bytes: usize) -> Self {
        Self(input_bytes.saturating_mul(8).saturating_add(1_000_000))
    }

    pub(crate) fn spend(&mut self, step_count: usize) -> Result<(), InputError> {
        self.0 = self.0.saturating_sub(step_count);
        if self.0 == 0 { Err(InputError::fatal("too complex to check")) } else { Ok(()) }
    }
}

/// Returns `depth + 1`, or an error if that exceeds `depth_max`.
pub(crate) fn next_depth(depth: usize, depth_max: usize) -> Result<usize, InputError> {
    if depth >= depth_max {
        return Err(InputError::fatal(format_args!("nested deeper than {depth_max} levels")));
    }
    Ok(depth + 1)
}

pub(crate) fn check_record_size(bytes: usize, bytes_max: usize) -> Result<(), InputError> {
    if bytes > bytes_max {
        return Err(InputError::fatal(format_args!("the record exceeds the limit of {bytes_max} bytes")));
    }
    Ok(())
}

pub(crate) fn check_name_size(name: &str) -> Result<(), InputError> {
    if name.len() > NAME_BYTES_MAX {
        return fail!("the name `{name:.40}…` is longer than {NAME_BYTES_MAX} bytes");
    }
    Ok(())
}
