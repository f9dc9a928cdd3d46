//! A login, token by token, for the server and for the client: PLAIN (RFC 4616), SCRAM and OAUTHBEARER (RFC 7628).
//!
//! Deliberately absent: how tokens travel, and how long anybody waits.

#[cfg(feature = "server")]
mod server;

#[cfg(feature = "server")]
pub use self::server::{Server, Step, Tokens, Users};
use crate::scram::{self, Hash};

/// A way to log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// The password itself is sent.
    Plain,
    /// A proof of it is.
    Scram(Hash),
    /// A token is sent that somebody else has signed.
    OAuthBearer,
}

impl Mechanism {
    /// The one of this name, if it is served.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Hash::ALL
            .into_iter()
            .map(Self::Scram)
            .chain([Self::Plain, Self::OAuthBearer])
            .find(|mechanism| mechanism.name() == name)
    }

    /// Its name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::OAuthBearer => "OAUTHBEARER",
            Self::Scram(hash) => hash.name(),
        }
    }

    /// What Kafka tells who fails, whatever the reason.
    #[must_use]
    pub fn failure(self) -> String {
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

/// As whom a client logs in.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// How.
    pub mechanism: Mechanism,
    /// The name.
    pub user: String,
    /// The password, or the token.
    pub password: String,
}

impl Login {
    /// The client's first token. `random` must be unpredictable.
    #[must_use]
    pub fn first(&self, random: u128) -> String {
        match self.mechanism {
            Mechanism::Plain => format!("\0{}\0{}", self.user, self.password),
            Mechanism::OAuthBearer => format!("n,,\x01auth=Bearer {}\x01\x01", self.password),
            Mechanism::Scram(_) => scram::first_message(&self.user, random),
        }
    }

    /// SCRAM's second token, which takes milliseconds, and what the server must answer to it; `None` if `answer` is not one
    /// to `first`.
    #[must_use]
    pub fn second(&self, first: &str, answer: &[u8]) -> Option<(String, String)> {
        let Mechanism::Scram(hash) = self.mechanism else { return None };
        scram::final_message(hash, &self.password, first, answer)
    }
}
