//! The ways in which a request to an endpoint can end, with their statuses and their names in the metrics.

use axum::http::StatusCode;

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Accepted,
    BrokenBody,
    NoCredential,
    WrongSignature,
    OldTimestamp,
    ExpiredToken,
    WrongClaims,
    WrongOrigin,
    SlowBody,
    TooLarge,
    Encoded,
    Invalid,
    OverRate,
    OverMemory,
    TooManyViewers,
    Unavailable,
}

/// A request that was not accepted. The message is for the sender, so it says nothing about the cluster.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) outcome: Outcome,
    pub(crate) message: String,
}

/// Each outcome in the order of its declaration, with its status, its name and its usual message.
const TABLE: [(Outcome, u16, &str, &str); Outcome::COUNT] = [
    (Outcome::Accepted, 200, "accepted", ""),
    (Outcome::BrokenBody, 400, "broken_body", "the body is incomplete or its chunks are malformed"),
    (Outcome::NoCredential, 401, "no_credential", "the signature or the token is missing or malformed"),
    (Outcome::WrongSignature, 401, "wrong_signature", "the signature does not match"),
    (Outcome::OldTimestamp, 401, "old_timestamp", "the timestamp is more than 300 seconds off"),
    (Outcome::ExpiredToken, 401, "expired_token", "the token has expired, or is not valid yet"),
    (
        Outcome::WrongClaims,
        401,
        "wrong_claims",
        "the token needs HS256, a number in exp, the endpoint's name in aud, and text or a whole number in key if it has \
         that claim",
    ),
    (Outcome::WrongOrigin, 403, "wrong_origin", "the page's origin is not among the endpoint's origins"),
    (Outcome::SlowBody, 408, "slow_body", "the body did not arrive within 10 seconds"),
    (Outcome::TooLarge, 413, "too_large", "the body is larger than 1 MiB"),
    (Outcome::Encoded, 415, "encoded", "send the body without compression or another encoding"),
    (Outcome::Invalid, 422, "invalid", "the topic does not accept this record"),
    (Outcome::OverRate, 429, "over_rate", "the endpoint is over its rate; try again later"),
    (Outcome::OverMemory, 429, "over_memory", "the endpoint has too many bodies in flight; try again later"),
    (Outcome::TooManyViewers, 429, "too_many_viewers", "the feed has too many viewers"),
    (Outcome::Unavailable, 503, "unavailable", "the record may not have been stored; try again later"),
];

impl Outcome {
    pub(crate) const COUNT: usize = 16;

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().map(|(outcome, ..)| *outcome)
    }

    pub(crate) fn status(self) -> StatusCode {
        let (_, status, ..) = TABLE[self as usize];
        StatusCode::from_u16(status).expect("the table has valid statuses")
    }

    pub(crate) fn name(self) -> &'static str {
        let (_, _, name, _) = TABLE[self as usize];
        name
    }

    pub(crate) fn because(self, message: impl ToString) -> Refusal {
        Refusal { outcome: self, message: message.to_string() }
    }
}

impl From<Outcome> for Refusal {
    fn from(outcome: Outcome) -> Self {
        let (.., message) = TABLE[outcome as usize];
        outcome.because(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_in_order_and_only_acceptance_is_a_success() {
        for (index, outcome) in Outcome::all().enumerate() {
            assert_eq!(outcome as usize, index);
            assert_eq!(outcome.status().is_success(), outcome == Outcome::Accepted);
        }
    }
}
