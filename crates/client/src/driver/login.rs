//! SASL authentication over a connection. `klamm-security` builds the PLAIN and SCRAM messages.

use klamm_protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use klamm_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use klamm_security::jaas;
use klamm_security::sasl::{self, Mechanism};

use super::connection::Connection;
use super::oauth::Tokens;
use super::runtime::{Runtime, TokenSource};
use crate::config::Values;
use crate::core::api::Served;
use crate::error::Error;

pub(super) enum Authenticator {
    Password(sasl::Login),
    /// OAUTHBEARER, with the SASL extensions (KIP-342) in their wire format.
    Token(Tokens, String),
}

impl Authenticator {
    pub(super) fn new(values: &Values, source: Option<TokenSource>) -> Result<Self, Error> {
        let modules = jaas::parse(values.text("sasl.jaas.config"))
            .map_err(|error| values.error("sasl.jaas.config", error))?;
        let options = modules.into_iter().next().map(|module| module.options).unwrap_or_default();
        let name = values.optional("sasl.mechanism").unwrap_or("GSSAPI").to_ascii_uppercase();
        if name == "OAUTHBEARER" {
            let extensions = options
                .iter()
                .filter_map(|(key, value)| Some(format!("{}={value}\x01", key.strip_prefix("extension_")?)));
            let tokens =
                source.map_or_else(|| Tokens::of(values, &options), |source| Ok(Tokens::Own(source)))?;
            return Ok(Self::Token(tokens, extensions.collect()));
        }
        let allowed = "the supported mechanisms are PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER";
        let mechanism = Mechanism::named(&name)
            .ok_or_else(|| values.error("sasl.mechanism", format!("{name} is not supported; {allowed}")))?;
        if options.get("tokenauth").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Err(values.error(
                "sasl.jaas.config",
                "delegation tokens (tokenauth) are not supported; authenticate as a user instead",
            ));
        }
        let field = |name: &str| {
            let value = values
                .optional(&format!("sasl.{name}"))
                .map(str::to_owned)
                .or_else(|| options.get(name).cloned());
            value.ok_or_else(|| {
                values.error("sasl.jaas.config", format!("has no {name}, and sasl.{name} is not set"))
            })
        };
        Ok(Self::Password(sasl::Login { mechanism, user: field("username")?, password: field("password")? }))
    }

    pub(super) fn uses_password(&self) -> bool {
        matches!(self, Self::Password(_))
    }

    /// Authenticates or re-authenticates (KIP-368) the connection. Returns the session lifetime in
    /// milliseconds, or `None` if the session does not expire.
    pub(super) async fn authenticate(
        &self,
        connection: &Connection,
        served: &Served,
        runtime: &dyn Runtime,
    ) -> Result<Option<u64>, Error> {
        let (mechanism, first) = match self {
            Self::Password(login) => (login.mechanism.name(), login.first(runtime.random())),
            Self::Token(tokens, extensions) => (
                "OAUTHBEARER",
                format!("n,,\x01auth=Bearer {}\x01{extensions}\x01", tokens.get(runtime).await?),
            ),
        };
        let offer = connection.call(&SaslHandshakeRequest { mechanism: mechanism.into() }, 1).await?;
        if offer.error_code != 0 {
            return Err(connection.not_let_in(match offer.mechanisms.join(", ") {
                none if none.is_empty() => {
                    "the listener does not use SASL; set security.protocol to PLAINTEXT or SSL".to_owned()
                }
                offered => {
                    format!("the broker does not offer {mechanism}; set sasl.mechanism to one of {offered}")
                }
            }));
        }
        let mut answer = self.say(connection, served, first.clone()).await?;
        match self {
            Self::Password(login) if login.mechanism != Mechanism::Plain => {
                let unproven = || {
                    connection.not_let_in(
                        "the broker failed to prove that it knows the user's SCRAM credential".to_owned(),
                    )
                };
                let (proof, signature) = login.second(&first, &answer.auth_bytes).ok_or_else(unproven)?;
                answer = self.say(connection, served, proof).await?;
                if answer.auth_bytes != signature {
                    return Err(unproven());
                }
            }
            // A non-empty response is an error, which the client must acknowledge with a single byte (RFC
            // 7628).
            Self::Token(..) if !answer.auth_bytes.is_empty() => {
                let _ = self.say(connection, served, "\x01".to_owned()).await;
                return Err(self.refusal(connection, &String::from_utf8_lossy(&answer.auth_bytes)));
            }
            _ => {}
        }
        Ok(u64::try_from(answer.session_lifetime_ms).ok().filter(|ms| *ms > 0))
    }

    async fn say(
        &self,
        connection: &Connection,
        served: &Served,
        message: String,
    ) -> Result<SaslAuthenticateResponse, Error> {
        let request = SaslAuthenticateRequest { auth_bytes: message.into() };
        let answer = connection.call(&request, served.choose(&request, i16::MAX)?).await?;
        if answer.error_code == 0 {
            Ok(answer)
        } else {
            Err(self.refusal(connection, answer.error_message.as_deref().unwrap_or_default()))
        }
    }

    fn refusal(&self, connection: &Connection, words: &str) -> Error {
        connection.not_let_in(match self {
            Self::Password(login) => format!(
                "authentication failed for user {}; check the user name and password in \
                 sasl.jaas.config or sasl.password ({words})",
                login.user
            ),
            Self::Token(..) => {
                format!("the broker rejected the token; check sasl.oauthbearer.token.endpoint.url ({words})")
            }
        })
    }
}
