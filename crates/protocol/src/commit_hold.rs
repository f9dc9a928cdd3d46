//! The values of the tagged fields with which ListTransactions holds a broker's commits.
//!
//! While all brokers hold their commits, no transaction is committed in one partition and open in another. A backup or a
//! mirror reads its offsets in that time.

/// The longest time for which a broker holds its commits.
pub const HOLD_MS_MAX: u64 = 2_000;

/// What a request does with the hold that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldStep {
    /// Makes new commits wait.
    Begin = 1,
    /// Only asks for the state.
    Check,
    /// Lets the commits continue.
    End,
}

/// The state of a hold on one broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HoldState {
    /// The broker runs Kafka, or the user may not describe the cluster.
    Unsupported,
    /// The hold was refused, or has expired.
    NotHeld,
    /// Earlier commits are still being written.
    Draining,
    /// Every commit is complete in all its partitions.
    Quiet,
}

impl HoldStep {
    /// Returns `None` for an ordinary request.
    #[must_use]
    pub fn from_code(code: i8) -> Option<Self> {
        [Self::Begin, Self::Check, Self::End].into_iter().find(|step| *step as i8 == code)
    }
}

impl HoldState {
    /// Returns the state that a response names.
    #[must_use]
    pub fn from_code(code: i8) -> Self {
        let known = [Self::NotHeld, Self::Draining, Self::Quiet];
        known.into_iter().find(|state| *state as i8 == code).unwrap_or(Self::Unsupported)
    }
}
