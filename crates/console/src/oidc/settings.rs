//! Reads the `klamm.console.oidc.*` settings.

use std::collections::BTreeMap;

use axum::http::Uri;
use klamm_client::Properties;
use klamm_http::{HttpClient, is_private};

/// The path to which the provider sends the browser back.
pub(crate) const CALLBACK_PATH: &str = "/oidc/callback";

const PREFIX: &str = "klamm.console.oidc.";
/// The keys and their defaults.
pub(crate) const KEYS: [(&str, &str); 8] = [
    ("klamm.console.oidc.ca.file", ""),
    ("klamm.console.oidc.client.id", ""),
    ("klamm.console.oidc.client.secret", ""),
    ("klamm.console.oidc.issuer", ""),
    ("klamm.console.oidc.parameters", ""),
    ("klamm.console.oidc.redirect.url", ""),
    ("klamm.console.oidc.scopes", "openid,profile,email"),
    ("klamm.console.oidc.token", "access"),
];
pub(super) const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// The parameters that define the flow.
const RESERVED_PARAMETERS: [&str; 9] = [
    "client_id",
    "code_challenge",
    "code_challenge_method",
    "nonce",
    "redirect_uri",
    "response_mode",
    "response_type",
    "scope",
    "state",
];

/// These settings contain a secret, so they do not implement `Debug`.
pub(crate) struct OidcSettings {
    pub(super) issuer: String,
    pub(super) client_id: String,
    pub(super) client_secret: Option<String>,
    /// The console's URL as browsers see it, without a path.
    pub(crate) origin: String,
    pub(super) redirect_url: String,
    /// The scopes, separated by spaces.
    pub(super) scope: String,
    pub(super) parameters: Vec<(String, String)>,
    pub(super) uses_id_token: bool,
    pub(super) ssl: Properties,
}

#[derive(Debug, thiserror::Error)]
#[error("{PREFIX}{name}: {problem}")]
pub(crate) struct OidcSettingsError {
    name: &'static str,
    problem: String,
}

fn invalid(name: &'static str, problem: impl ToString) -> OidcSettingsError {
    OidcSettingsError { name, problem: problem.to_string() }
}

impl OidcSettings {
    /// `base` is the console's path. Returns `None` if single sign-on is off. This does not contact the provider.
    pub(crate) fn from_properties(
        properties: &BTreeMap<String, String>,
        base: &str,
    ) -> Result<Option<Self>, OidcSettingsError> {
        let explicit =
            |key: &str| properties.get(key).map(|value| value.trim()).filter(|value| !value.is_empty());
        if KEYS.iter().all(|(key, default)| explicit(key).is_none_or(|value| value == *default)) {
            return Ok(None);
        }

        let optional = |name: &str| {
            let (key, default) =
                KEYS.iter().find(|(key, _)| key[PREFIX.len()..] == *name).expect("the key is listed");
            explicit(key).or(Some(*default).filter(|default| !default.is_empty()))
        };
        let required =
            |name| optional(name).ok_or_else(|| invalid(name, "is not set, but single sign-on needs it"));
        let url = |name| match required(name)? {
            url if is_private(url) && !url.contains(['?', '#', '@']) => Ok(url),
            _ => Err(invalid(
                name,
                "must be an https:// URL without a query; http:// is allowed only on loopback",
            )),
        };

        let issuer = url("issuer")?.trim_end_matches(DISCOVERY_PATH).trim_end_matches('/');
        let ssl = optional("ca.file").map(|path| Properties::new().set("ssl.truststore.location", path));
        let culprit = if ssl.is_some() { "ca.file" } else { "issuer" };
        let ssl = ssl.unwrap_or_default();
        HttpClient::new(issuer, &ssl).map_err(|error| invalid(culprit, error))?;

        let redirect_url = url("redirect.url")?;
        let callback_path = format!("{base}{CALLBACK_PATH}");
        if !redirect_url.parse::<Uri>().is_ok_and(|url| url.path() == callback_path) {
            return Err(invalid(
                "redirect.url",
                format!(
                    "must be the console's address with the path {callback_path}; for a console under another path, set klamm.console.path"
                ),
            ));
        }

        let parameters = optional("parameters").unwrap_or_default().as_bytes();
        let parameters: Vec<_> = form_urlencoded::parse(parameters).into_owned().collect();
        if let Some((name, _)) =
            parameters.iter().find(|(name, _)| RESERVED_PARAMETERS.contains(&name.as_str()))
        {
            return Err(invalid("parameters", format!("cannot set {name}, which the console chooses")));
        }

        let scopes = required("scopes")?.split([',', ' ']).filter(|scope| !["", "openid"].contains(scope));
        Ok(Some(Self {
            issuer: issuer.to_owned(),
            client_id: required("client.id")?.to_owned(),
            client_secret: optional("client.secret").map(str::to_owned),
            origin: redirect_url.trim_end_matches(&callback_path).to_owned(),
            redirect_url: redirect_url.to_owned(),
            scope: ["openid"].into_iter().chain(scopes).collect::<Vec<_>>().join(" "),
            parameters,
            uses_id_token: match required("token")?.to_ascii_lowercase().as_str() {
                "id" => true,
                "access" => false,
                _ => return Err(invalid("token", "must be access or id")),
            },
            ssl,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(name: &str, value: &str) -> Result<Option<OidcSettings>, OidcSettingsError> {
        let pairs = [
            ("issuer", "http://localhost/"),
            ("client.id", "c"),
            ("redirect.url", "https://c/oidc/callback"),
            (name, value),
        ];
        OidcSettings::from_properties(
            &pairs.map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned())).into(),
            "",
        )
    }

    #[test]
    fn a_mistake_names_its_setting() {
        for (name, value) in [
            ("issuer", ""),
            ("issuer", "http://login.example"),
            ("client.id", " "),
            ("redirect.url", "http://console.example/oidc/callback"),
            ("redirect.url", "https://c/kafka/oidc/callback"),
            ("parameters", "audience=a&state=1"),
            ("token", "refresh"),
        ] {
            assert_eq!(with(name, value).err().map(|error| error.name), Some(name), "{value}");
        }
    }

    #[test]
    fn scopes_and_the_issuer_are_accepted_as_providers_display_them() {
        assert_eq!(with("scopes", "a b, openid").unwrap().unwrap().scope, "openid a b");
        let settings = with("issuer", &format!("http://localhost/realm{DISCOVERY_PATH}"));
        assert_eq!(settings.unwrap().unwrap().issuer, "http://localhost/realm");
    }
}
