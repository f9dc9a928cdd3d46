//! SASL authentication over a connection. `klamm-security` builds and checks the messages.

use std::collections::BTreeMap;

use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use klamm_security::jaas;
use klamm_security::sasl::{self, ClientStep, Mechanism, SaslClient, SaslClientError};

use super::connection::Connection;
use super::oauth::TokenProvider;
use super::runtime::{Runtime, TokenSource};
use crate::config::{ConfigValues, Key};
use crate::core::api::BrokerVersions;
use crate::error::Error;

pub(super) enum Authenticator {
    Password(sasl::SaslCredentials),
    /// OAUTHBEARER, with the JAAS options.
    Token(TokenProvider, BTreeMap<String, String>),
}

impl Authenticator {
    pub(super) fn new(values: &ConfigValues, source: Option<TokenSource>) -> Result<Self, Error> {
        let modules = jaas::parse(values.text(Key::SaslJaasConfig))
            .map_err(|error| values.error(Key::SaslJaasConfig, error))?;
        let options = modules.into_iter().next().map(|module| module.options).unwrap_or_default();

        let name = values.optional(Key::SaslMechanism).unwrap_or("GSSAPI").to_ascii_uppercase();
        if name == "OAUTHBEARER" {
            let tokens = source.map_or_else(
                || TokenProvider::from_values(values, &options),
                |source| Ok(TokenProvider::Callback(source)),
            )?;
            return Ok(Self::Token(tokens, options));
        }

        let allowed = "the supported mechanisms are PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER";
        let mechanism = Mechanism::from_name(&name)
            .ok_or_else(|| values.error(Key::SaslMechanism, format!("{name} is not supported; {allowed}")))?;
        if options.get("tokenauth").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Err(values.error(
                Key::SaslJaasConfig,
                "delegation tokens (tokenauth) are not supported; authenticate as a user instead",
            ));
        }

        let field = |key: Key, name: &str| {
            let value = values.optional(key).map(str::to_owned).or_else(|| options.get(name).cloned());
            value.ok_or_else(|| {
                values.error(Key::SaslJaasConfig, format!("has no {name}, and sasl.{name} is not set"))
            })
        };
        Ok(Self::Password(sasl::SaslCredentials {
            mechanism,
            user: field(Key::SaslUsername, "username")?,
            password: field(Key::SaslPassword, "password")?,
        }))
    }

    pub(super) fn uses_password(&self) -> bool {
        matches!(self, Self::Password(_))
    }

    /// Authenticates or re-authenticates (KIP-368) the connection. Returns the session lifetime in
    /// milliseconds, or `None` if the session does not expire.
    pub(super) async fn authenticate(
        &self,
        connection: &Connection,
        api_versions: &BrokerVersions,
        runtime: &dyn Runtime,
    ) -> Result<Option<u64>, Error> {
        let mut client = match self {
            Self::Password(credentials) => SaslClient::with_password(credentials, runtime.random()),
            Self::Token(tokens, options) => SaslClient::with_token(&tokens.get(runtime).await?, options),
        };

        let mechanism = client.mechanism().name();
        let handshake = connection.call(&SaslHandshakeRequest { mechanism: mechanism.into() }, 1).await?;
        if handshake.error_code != 0 {
            return Err(connection.authentication_error(match handshake.mechanisms.join(", ") {
                none if none.is_empty() => {
                    "the listener does not use SASL; set security.protocol to PLAINTEXT or SSL".to_owned()
                }
                offered => {
                    format!("the broker does not offer {mechanism}; set sasl.mechanism to one of {offered}")
                }
            }));
        }

        loop {
            let response = self.exchange(connection, api_versions, client.message()).await?;
            client = match client.step(&response.auth_bytes) {
                ClientStep::Continue(next) => next,
                ClientStep::Done => {
                    return Ok(u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0));
                }
                ClientStep::Failed { error, farewell } => {
                    if let Some(message) = farewell {
                        let _ = self.exchange(connection, api_versions, message).await;
                    }
                    return Err(match error {
                        SaslClientError::Rejected(reason) => self.rejection_error(connection, &reason),
                        SaslClientError::InvalidProof => connection.authentication_error(error.to_string()),
                    });
                }
            };
        }
    }

    async fn exchange(
        &self,
        connection: &Connection,
        api_versions: &BrokerVersions,
        message: Vec<u8>,
    ) -> Result<SaslAuthenticateResponse, Error> {
        let request = SaslAuthenticateRequest { auth_bytes: message.into() };
        let response = connection.call(&request, api_versions.choose(&request, i16::MAX)?).await?;
        if response.error_code == 0 {
            Ok(response)
        } else {
            Err(self.rejection_error(connection, response.error_message.as_deref().unwrap_or_default()))
        }
    }

    fn rejection_error(&self, connection: &Connection, broker_message: &str) -> Error {
        connection.authentication_error(match self {
            Self::Password(credentials) => format!(
                "authentication failed for user {}; check the user name and password in \
                 sasl.jaas.config or sasl.password ({broker_message})",
                credentials.user
            ),
            Self::Token(..) => {
                format!("the broker rejected the token; check sasl.oauthbearer.token.endpoint.url ({broker_message})")
            }
        })
    }
}
