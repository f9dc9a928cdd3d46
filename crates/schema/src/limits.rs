//! The bounds of every loop and recursion. Depths are chosen to fit a stack of 2 MiB in a build without optimisation.

use crate::error::{Fault, fail};

/// Levels of arrays and objects in a schema or a record.
pub const NESTING_MAX: usize = 200;

/// Levels of a walk that follows names and `$ref`s, which go deeper than any one text nests.
pub const WALK_DEPTH_MAX: usize = 400;

/// A schema and all its dependencies together: sixteen of the largest that the registry takes.
pub const TEXT_BYTES_MAX: usize = 16 << 20;

/// A full name or a URI. A namespace is written once and is part of every name in it, so its length multiplies.
pub const NAME_BYTES_MAX: usize = 1_000;

/// Pairs of types that one check of compatibility looks at.
pub const COMPARISONS_MAX: usize = 100_000;

/// Incompatibilities that one check tells of.
pub const INCOMPATIBILITIES_MAX: usize = 100;

/// A record after decoding or encoding.
pub const RECORD_BYTES_MAX: usize = 64 << 20;

/// What a record of `input_bytes` may grow to: a byte can stand for a long name, but ten do not stand for a gigabyte.
pub fn record_bytes_max(input_bytes: usize) -> usize {
    input_bytes.saturating_mul(NAME_BYTES_MAX).saturating_add(1 << 20).min(RECORD_BYTES_MAX)
}

/// Copying or comparing this many bytes counts as one step.
pub(crate) const BYTES_PER_STEP: usize = 64;

/// Steps that are left for a search among branches, which could otherwise take exponential time.
pub(crate) struct Budget(usize);

impl Budget {
    pub(crate) fn for_input(input_bytes: usize) -> Self {
        Self(input_bytes.saturating_mul(8).saturating_add(1_000_000))
    }

    pub(crate) fn spend(&mut self, step_count: usize) -> Result<(), Fault> {
        self.0 = self.0.saturating_sub(step_count);
        if self.0 == 0 { Err(Fault::giving_up("too complex to check")) } else { Ok(()) }
    }
}

/// The level below `depth`, if there may be one.
pub(crate) fn deeper(depth: usize, depth_max: usize) -> Result<usize, Fault> {
    if depth >= depth_max {
        return Err(Fault::giving_up(format_args!("nested deeper than {depth_max} levels")));
    }
    Ok(depth + 1)
}

pub(crate) fn check_record_size(bytes: usize, bytes_max: usize) -> Result<(), Fault> {
    if bytes > bytes_max {
        return Err(Fault::giving_up(format_args!("the record grows beyond {bytes_max} bytes")));
    }
    Ok(())
}

pub(crate) fn check_name_size(name: &str) -> Result<(), Fault> {
    if name.len() > NAME_BYTES_MAX {
        return fail!("the name `{name:.40}…` is longer than {NAME_BYTES_MAX} bytes");
    }
    Ok(())
}
