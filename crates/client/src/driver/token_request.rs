//! Asks a token endpoint for a token, with a client secret (KIP-768) or with an assertion (KIP-1139 and KIP-1258).

use std::collections::BTreeMap;

use klamm_security::assertion::AssertionSettings;
use klamm_util::text::decode_text;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::files;
use super::http::{HttpClient, basic_auth_header};
use super::runtime::Runtime;
use crate::config::{ConfigValues, Key, Properties};
use crate::error::Error;

const RESPONSE_BYTES_MAX: usize = 1 << 20;
const JWT_BEARER_GRANT: &str = "urn:ietf:params:oauth:grant-type:jwt-bearer";
const JWT_BEARER_CLIENT: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
/// The limit on the provider's text in an error.
const QUOTE_CHARS_MAX: usize = 200;

pub(super) struct TokenRequest {
    http: HttpClient,
    /// The form without the assertion.
    form: Vec<(&'static str, String)>,
    proof: Proof,
}

/// How the client proves its identity.
enum Proof {
    /// The value of the `Authorization` header.
    Secret(String),
    /// The name of the form's field, and its source.
    Assertion(&'static str, Assertion),
}

/// The files are read for each request, so they can be replaced at any time.
enum Assertion {
    File(String),
    Signed { settings: AssertionSettings, key: KeySource, template_file: Option<String> },
}

enum KeySource {
    File(String),
    Pem(String),
}

impl TokenRequest {
    /// `options` are the options in `sasl.jaas.config`.
    pub(super) fn new(
        url: &str,
        values: &ConfigValues,
        options: &BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let lookup =
            |key: Key, option: &str| values.optional(key).or(options.get(option).map(String::as_str));
        let id = lookup(Key::SaslOauthbearerClientCredentialsClientId, "clientId");
        let retriever = values.text(Key::SaslOauthbearerJwtRetrieverClass);
        if !retriever.is_empty() && !retriever.starts_with("org.apache.kafka.") {
            tracing::warn!(
                "{}",
                values.error(
                    Key::SaslOauthbearerJwtRetrieverClass,
                    "is a Java class, which this client ignores"
                )
            );
        }
        let is_bearer_grant = retriever.ends_with(".JwtBearerJwtRetriever")
            || values.text(Key::SaslOauthbearerGrantType) == JWT_BEARER_GRANT;
        let has = |key| values.optional(key).is_some();
        let has_key = has(Key::SaslOauthbearerAssertionPrivateKeyFile)
            || has(Key::SaslOauthbearerAssertionPrivateKeyPem);
        let has_secret = lookup(Key::SaslOauthbearerClientCredentialsClientSecret, "clientSecret").is_some();
        let has_assertion = has(Key::SaslOauthbearerAssertionFile)
            || has(Key::SaslOauthbearerAssertionClaimIss) && (has_key || !has_secret);

        let grant = if is_bearer_grant { JWT_BEARER_GRANT } else { "client_credentials" };
        let mut form = vec![("grant_type", grant.to_owned())];
        form.extend(lookup(Key::SaslOauthbearerScope, "scope").map(|scope| ("scope", scope.to_owned())));
        let proof = if is_bearer_grant {
            Proof::Assertion("assertion", Assertion::new(values)?)
        } else if has_assertion {
            form.push(("client_assertion_type", JWT_BEARER_CLIENT.to_owned()));
            form.extend(id.map(|id| ("client_id", id.to_owned())));
            Proof::Assertion("client_assertion", Assertion::new(values)?)
        } else {
            let secret_key = Key::SaslOauthbearerClientCredentialsClientSecret;
            let missing =
                |key| values.error(key, "is not set, but the token endpoint requires it or an assertion");
            let id = id.ok_or_else(|| missing(Key::SaslOauthbearerClientCredentialsClientId))?;
            let secret = lookup(secret_key, "clientSecret").ok_or_else(|| missing(secret_key))?;
            let is_escaped = values.flag(Key::SaslOauthbearerHeaderUrlencode);
            let pair = [id, secret].map(|text| if is_escaped { escape(text) } else { text.to_owned() });
            Proof::Secret(basic_auth_header(pair.join(":")))
        };

        // As in the Java client, the endpoint does not use the brokers' trust store. It uses the `ssl.*` JAAS
        // options, or else the system's trust store.
        let ssl = options.iter().filter(|(key, _)| key.starts_with("ssl."));
        let ssl = ssl.fold(Properties::new(), |properties, (key, value)| properties.set(key, value));
        let http = HttpClient::new(url, &ssl)
            .map_err(|error| values.error(Key::SaslOauthbearerTokenEndpointUrl, error))?;
        let http = http.with_tls_advice(
            "; the token endpoint takes ssl.* only as options in sasl.jaas.config, or as schema.registry.ssl.* with \
             bearer.auth.credentials.source=OAUTHBEARER",
        );
        Ok(Self { http, form, proof })
    }

    /// Returns a token, and its lifetime in seconds if the provider has stated one. The caller applies the timeout.
    pub(super) async fn send(&self, runtime: &dyn Runtime) -> Result<(String, Option<u64>), Error> {
        let mut form = self.form.clone();
        let mut headers = vec![
            ("accept", "application/json"),
            // The next token is not needed for a long time, and an assertion may be good for one request only.
            ("connection", "close"),
            ("content-type", "application/x-www-form-urlencoded"),
        ];
        match &self.proof {
            Proof::Secret(authorization) => headers.push(("authorization", authorization)),
            Proof::Assertion(field, assertion) => form.push((field, assertion.create(runtime)?)),
        }

        let form =
            Vec::from_iter(form.iter().map(|(name, value)| format!("{name}={}", escape(value)))).join("&");
        let response = self.http.call(runtime, &headers, Some(&form), RESPONSE_BYTES_MAX).await;
        let (status, body) = response?;
        let response: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = |name: &str| response[name].as_str().map(str::trim).filter(|text| !text.is_empty());

        let Some(token) = text("access_token").or(text("id_token")) else {
            let said = Vec::from_iter(text("error").into_iter().chain(text("error_description"))).join(": ");
            return Err(self.refusal(status, if said.is_empty() { "no reason given" } else { &said }));
        };
        // Some providers send a string, or 0 for no limit.
        let lifetime_s = response["expires_in"].as_u64().or_else(|| text("expires_in")?.parse().ok());
        Ok((token.to_owned(), lifetime_s.filter(|seconds| *seconds > 0)))
    }

    pub(super) fn network_error(&self, reason: String) -> Error {
        Error::Network { address: self.http.address.to_string(), reason }
    }

    fn refusal(&self, status: u16, said: &str) -> Error {
        let said: String =
            said.chars().filter(|character| !character.is_control()).take(QUOTE_CHARS_MAX).collect();
        let reason = format!("the token endpoint returned status {status} and no token: {said}");
        let suspect = match self.proof {
            _ if !matches!(status, 400 | 401 | 403) => return self.network_error(reason),
            Proof::Secret(_) => "sasl.oauthbearer.client.credentials.client.secret",
            Proof::Assertion(..) => "the sasl.oauthbearer.assertion.* settings",
        };
        Error::NotLetIn {
            address: self.http.address.to_string(),
            reason: format!("{reason}; check {suspect}"),
        }
    }
}

impl Assertion {
    fn new(values: &ConfigValues) -> Result<Self, Error> {
        let owned = |key| values.optional(key).map(str::to_owned);
        if let Some(path) = owned(Key::SaslOauthbearerAssertionFile) {
            return Ok(Self::File(path));
        }

        let key_file = Key::SaslOauthbearerAssertionPrivateKeyFile;
        let key = owned(key_file)
            .map(KeySource::File)
            .or(owned(Key::SaslOauthbearerAssertionPrivateKeyPem).map(KeySource::Pem));
        let key = key.ok_or_else(|| {
            values.error(key_file, "is not set, but an assertion needs it or sasl.oauthbearer.assertion.file")
        })?;
        let claims = [
            ("iss", Key::SaslOauthbearerAssertionClaimIss),
            ("sub", Key::SaslOauthbearerAssertionClaimSub),
            ("aud", Key::SaslOauthbearerAssertionClaimAud),
        ];
        let settings = AssertionSettings {
            is_elliptic: values.text(Key::SaslOauthbearerAssertionAlgorithm) == "ES256",
            passphrase: values.text(Key::SaslOauthbearerAssertionPrivateKeyPassphrase).to_owned(),
            claims: claims.into_iter().filter_map(|(name, key)| Some((name, owned(key)?))).collect(),
            lifetime_s: values.number(Key::SaslOauthbearerAssertionClaimExpSeconds),
            backdating_s: values.number(Key::SaslOauthbearerAssertionClaimNbfSeconds),
            has_id: values.flag(Key::SaslOauthbearerAssertionClaimJtiInclude),
        };
        Ok(Self::Signed { settings, key, template_file: owned(Key::SaslOauthbearerAssertionTemplateFile) })
    }

    /// A file may be half written, so no failure is final.
    fn create(&self, runtime: &dyn Runtime) -> Result<String, Error> {
        let failed = |reason: String| Error::Network { address: "the OAuth assertion".to_owned(), reason };
        let read = |path: &String| {
            let bytes = files::read(path).map_err(|error| failed(error.to_string()))?;
            decode_text(&bytes).map_err(|error| failed(format!("{path}: {error}")))
        };

        match self {
            Self::File(path) => {
                let assertion = read(path)?.trim().to_owned();
                // This also keeps a wrong path from sending some other file to the provider.
                let is_jwt = klamm_security::jwt::unverified_claims(&assertion)
                    .is_some_and(|claims| claims.is_object());
                if is_jwt { Ok(assertion) } else { Err(failed(format!("{path} does not contain a JWT"))) }
            }
            Self::Signed { settings, key, template_file } => {
                let pem = match key {
                    KeySource::File(path) => &read(path)?,
                    KeySource::Pem(text) => text,
                };
                let template = template_file.as_ref().map(read).transpose()?;
                let signed = settings.sign(pem, template.as_deref(), runtime.wall(), runtime.random());
                signed.map_err(|error| failed(error.to_string()))
            }
        }
    }
}

fn escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(text, ESCAPED).to_string()
}
