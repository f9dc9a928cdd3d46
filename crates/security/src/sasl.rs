//! The client and server sides of SASL authentication: PLAIN (RFC 4616), SCRAM and OAUTHBEARER (RFC 7628).
//!
//! Transporting the tokens and enforcing timeouts are deliberately left to the caller.

#[cfg(feature = "server")]
mod server;

#[cfg(feature = "server")]
pub use self::server::{KnownUsers, SaslServer, SaslStep, TokenSettings};
use crate::scram::{self, Hash};

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// The client sends its password.
    Plain,
    /// The client sends a proof that it knows the password.
    Scram(Hash),
    /// The client sends a token signed by a third party.
    OAuthBearer,
}

impl Mechanism {
    /// Returns the mechanism with this name, if it is supported.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Hash::ALL
            .into_iter()
            .map(Self::Scram)
            .chain([Self::Plain, Self::OAuthBearer])
            .find(|mechanism| mechanism.name() == name)
    }

    /// Returns the mechanism's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
            Self::Scram(hash) => hash.name(),
        }
    }

    /// Returns the message that Kafka sends when authentication fails, whatever the reason.
    #[must_use]
    pub fn failure_message(self) -> String {
        match self {
            Self::Plain => "Authentication failed: Invalid username or password".to_owned(),
            Self::OAuthBearer => r#"{"status":"invalid_token"}"#.to_owned(),
            Self::Scram(hash) => format!(
                "Authentication failed during authentication due to invalid credentials with SASL mechanism {}",
                hash.name()
            ),
        }
    }
}

/// The credentials with which a client authenticates.
#[derive(Clone, PartialEq, Eq)]
pub struct SaslCredentials {
    /// The mechanism to use.
    pub mechanism: Mechanism,
    /// The user name.
    pub user: String,
    /// The password, or the bearer token for OAUTHBEARER.
    pub password: String,
}

impl SaslCredentials {
    /// Returns the client's first token. `random` must be unpredictable.
    #[must_use]
    pub fn first_token(&self, random: u128) -> String {
        match self.mechanism {
            Mechanism::Plain => format!("\0{}\0{}", self.user, self.password),
            Mechanism::OAuthBearer => format!("n,,\x01auth=Bearer {}\x01\x01", self.password),
            Mechanism::Scram(_) => scram::first_message(&self.user, random),
        }
    }

    /// Returns the client's second SCRAM token, which takes milliseconds to compute, and the response that
    /// the server must send to it. Returns `None` if `server_first` is not a valid response to `first`.
    #[must_use]
    pub fn second_token(&self, first: &str, server_first: &[u8]) -> Option<(String, String)> {
        let Mechanism::Scram(hash) = self.mechanism else { return None };
        scram::final_message(hash, &self.password, first, server_first)
    }
}
