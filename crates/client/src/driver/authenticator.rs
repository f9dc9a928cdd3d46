//! SASL authentication over a connection. `klamm-security` builds and checks the messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_kerberos::Initiator;
use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use klamm_security::jaas;
use klamm_security::kerberos::KerberosError;
use klamm_security::sasl::{self, ClientStep, Mechanism, SaslClient, SaslClientError};

use super::connection::Connection;
use super::kerberos;
use super::msk::MskSigner;
use super::oauth::{self, TokenProvider};
use super::runtime::{Runtime, TokenSource};
use crate::config::{ConfigValues, Key};
use crate::core::api::BrokerVersions;
use crate::error::Error;

pub(super) enum Authenticator {
    Password(sasl::SaslCredentials),
    /// OAUTHBEARER, with the JAAS options.
    Token(TokenProvider, BTreeMap<String, String>),
    Kerberos(Arc<Initiator>),
    Msk(MskSigner),
}

impl Authenticator {
    pub(super) fn new(
        values: &ConfigValues,
        source: Option<TokenSource>,
        runtime: &Arc<dyn Runtime>,
    ) -> Result<Self, Error> {
        let name = values.optional(Key::SaslMechanism).unwrap_or("GSSAPI").to_ascii_uppercase();
        if name == "GSSAPI" {
            let modules = jaas::parse(values.text(Key::SaslJaasConfig));
            let module =
                modules.map_err(|error| values.error(Key::SaslJaasConfig, error))?.into_iter().next();
            return kerberos::start(values, module, runtime).map(Self::Kerberos);
        }

        let options = oauth::jaas_options(values)?;
        let has_msk_handler = values.text(Key::SaslLoginCallbackHandlerClass) == "msk-iam";
        if name == "AWS_MSK_IAM" || name == "OAUTHBEARER" && has_msk_handler && source.is_none() {
            return MskSigner::new(values, &options).map(Self::Msk);
        }
        if name == "OAUTHBEARER" {
            let tokens = source.map_or_else(
                || TokenProvider::from_values(values, &options),
                |source| Ok(TokenProvider::from_callback(source)),
            )?;
            return Ok(Self::Token(tokens, options));
        }

        let allowed = "the supported mechanisms are PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER, GSSAPI and AWS_MSK_IAM";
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

    /// Returns whether new credentials can have another name, which brokers accept only on a new connection. An IAM
    /// principal includes the name of the role's session.
    pub(super) fn may_change_principal(&self) -> bool {
        matches!(self, Self::Msk(_))
    }

    /// Authenticates or re-authenticates (KIP-368) the connection. Returns the session lifetime in
    /// milliseconds, or `None` if the session does not expire.
    pub(super) async fn authenticate(
        &self,
        connection: &Connection,
        host: &str,
        api_versions: &BrokerVersions,
        runtime: &dyn Runtime,
    ) -> Result<Option<u64>, Error> {
        let client = match self {
            Self::Password(credentials) => SaslClient::with_password(credentials, runtime.random()),
            Self::Token(tokens, options) => {
                let token = tokens.get(runtime).await?;
                let client = SaslClient::with_token(&token, options);
                return match self.run(client, connection, host, api_versions).await {
                    Err(Error::NotLetIn { address, reason })
                        if tokens.handle_rejection(&token, runtime.mono()) =>
                    {
                        Err(Error::Network { address, reason })
                    }
                    outcome => outcome.inspect(|_| tokens.handle_acceptance(&token)),
                };
            }
            Self::Msk(signer) => {
                SaslClient::with_token(&signer.token(host, runtime).await?, &BTreeMap::new())
            }
            Self::Kerberos(initiator) => {
                let deadline = runtime.mono().plus_ms(klamm_kerberos::TIMEOUT_MS);
                let started = runtime.timeout_at(deadline, initiator.start(host)).await;
                started.unwrap_or(Err(KerberosError::TimedOut)).map_err(|error| {
                    match error.is_transient() {
                        true => Error::Network { address: "Kerberos".to_owned(), reason: error.to_string() },
                        false => connection.authentication_error(error.to_string()),
                    }
                })?
            }
        };
        self.run(client, connection, host, api_versions).await
    }

    async fn run(
        &self,
        mut client: SaslClient,
        connection: &Connection,
        host: &str,
        api_versions: &BrokerVersions,
    ) -> Result<Option<u64>, Error> {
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
            let response = self.exchange(connection, host, api_versions, client.message()).await?;
            client = match client.step(&response.auth_bytes) {
                ClientStep::Continue(next) => next,
                ClientStep::Done => {
                    return Ok(u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0));
                }
                ClientStep::Failed { error, farewell } => {
                    if let Some(message) = farewell {
                        let _ = self.exchange(connection, host, api_versions, message).await;
                    }
                    return Err(match error {
                        SaslClientError::Rejected(reason) => self.rejection_error(connection, host, &reason),
                        SaslClientError::InvalidProof | SaslClientError::Kerberos(_) => {
                            connection.authentication_error(error.to_string())
                        }
                    });
                }
            };
        }
    }

    async fn exchange(
        &self,
        connection: &Connection,
        host: &str,
        api_versions: &BrokerVersions,
        message: Vec<u8>,
    ) -> Result<SaslAuthenticateResponse, Error> {
        let request = SaslAuthenticateRequest { auth_bytes: message.into() };
        let response = connection.call(&request, api_versions.choose(&request, i16::MAX)?).await?;
        if response.error_code == 0 {
            Ok(response)
        } else {
            Err(self.rejection_error(connection, host, response.error_message.as_deref().unwrap_or_default()))
        }
    }

    fn rejection_error(&self, connection: &Connection, host: &str, broker_message: &str) -> Error {
        connection.authentication_error(match self {
            Self::Password(credentials) => format!(
                "authentication failed for user {}; check the user name and password in \
                 sasl.jaas.config or sasl.password ({broker_message})",
                credentials.user
            ),
            Self::Kerberos(initiator) => {
                let reason = format!(
                    "the broker rejected the Kerberos ticket; its log has the reason ({broker_message})"
                );
                if initiator.handle_rejection() {
                    return Error::Network { address: host.to_owned(), reason };
                }
                reason
            }
            Self::Msk(signer) => format!(
                "the broker rejected the IAM identity; check the keys, their policy, \
                 the clock and the region {} ({broker_message})",
                signer.region(host).unwrap_or_default()
            ),
            Self::Token(..) => {
                format!(
                    "the broker rejected the token; check sasl.oauthbearer.token.endpoint.url \
                     ({broker_message})"
                )
            }
        })
    }
}
