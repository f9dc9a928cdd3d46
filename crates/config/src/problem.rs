//! What can be wrong with a key whose value is valid.

/// The key to change, and a description of what is wrong.
pub(super) type Problem = (&'static str, String);

/// A setting that has no effect, because it is misspelt or in the wrong place.
#[derive(Clone, Debug)]
pub struct Mistake {
    /// The key that was probably meant.
    pub key: String,
    /// The line for the operator.
    pub warning: String,
}
