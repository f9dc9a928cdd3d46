//! The words of client quotas (KIP-546): whom they are for, and what they limit.

/// The entity type of a principal's name.
pub const USER: &str = "user";
/// That of what a client calls itself.
pub const CLIENT_ID: &str = "client-id";
/// That of an address; it stands alone.
pub const IP: &str = "ip";

/// What is limited, for each second on each broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quota {
    /// Bytes of Produce requests.
    Produce,
    /// Bytes of fetched records.
    Fetch,
    /// Time of the broker's threads; 100 is one thread (KIP-124).
    Request,
    /// Partitions created or deleted (KIP-599).
    Mutation,
    /// New connections of an address (KIP-612).
    Connection,
}

impl Quota {
    /// Those of users and client ids, by their numbers.
    pub const OF_CLIENTS: [Self; 4] = [Self::Produce, Self::Fetch, Self::Request, Self::Mutation];

    /// The key that sets it.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            Self::Produce => "producer_byte_rate",
            Self::Fetch => "consumer_byte_rate",
            Self::Request => "request_percentage",
            Self::Mutation => "controller_mutation_rate",
            Self::Connection => "connection_creation_rate",
        }
    }
}
