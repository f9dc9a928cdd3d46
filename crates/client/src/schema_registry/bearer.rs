//! Reads the `bearer.auth.*` properties of Confluent's clients that make a client fetch and renew its own tokens.

use std::collections::BTreeMap;

use crate::config::Properties;
use crate::driver::oauth::TokenProvider;
use crate::error::Error;

const SOURCE_KEY: &str = "bearer.auth.credentials.source";
/// Each property, and the one of a Kafka client that has the same meaning.
const EQUIVALENTS: [(&str, &str); 4] = [
    ("bearer.auth.issuer.endpoint.url", "sasl.oauthbearer.token.endpoint.url"),
    ("bearer.auth.client.id", "sasl.oauthbearer.client.credentials.client.id"),
    ("bearer.auth.client.secret", "sasl.oauthbearer.client.credentials.client.secret"),
    ("bearer.auth.scope", "sasl.oauthbearer.scope"),
];

/// Returns `None` unless the properties name a source of tokens. `get` looks a property up, and `ssl` is for the token endpoint.
pub(super) fn token_provider(
    properties: &Properties,
    get: &dyn Fn(&str) -> Result<Option<String>, Error>,
    ssl: &Properties,
) -> Result<Option<TokenProvider>, Error> {
    let inherits = match get(SOURCE_KEY)?.map(|source| source.trim().to_ascii_uppercase()).as_deref() {
        Some("OAUTHBEARER") => false,
        Some("SASL_OAUTHBEARER_INHERIT") => true,
        _ => return Ok(None),
    };

    let mut client = if inherits {
        properties.select(&|key| key.starts_with("sasl.").then_some(key))
    } else {
        Properties::new()
    };
    for (key, equivalent) in EQUIVALENTS {
        match get(key)? {
            Some(value) => client = client.set_verbatim(equivalent, value.trim()),
            None if inherits || key == "bearer.auth.scope" => {}
            None => {
                let problem = format!("is not set, but {SOURCE_KEY}=OAUTHBEARER requires it");
                return Err(Error::Config { origin: None, key: key.to_owned(), problem });
            }
        }
    }

    // An inherited endpoint is verified as the Kafka client verifies it.
    let ssl = ssl.iter().filter(|_| !inherits).map(|(key, value)| (key.to_owned(), value.to_owned()));
    TokenProvider::from_properties(&client, BTreeMap::from_iter(ssl)).map(Some)
}
