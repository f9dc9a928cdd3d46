//! The address of a database, and how to authenticate to it.

use percent_encoding::percent_decode_str;

use super::tls::TlsSettings;
use crate::settings::{Config, Providers, Settings};

const DEFAULT_PORT: u16 = 5432;

pub struct Endpoint {
    pub(super) host: String,
    pub(super) port: u16,
    pub database: String,
    pub user: String,
    pub(super) password: Option<String>,
    pub(super) tls: TlsSettings,
    /// The schemas in which names without a schema are found, if they differ from the user's default.
    pub(super) search_path: Option<String>,
}

impl Endpoint {
    /// Reads Debezium's settings, such as `database.hostname`.
    pub fn from_database_settings(settings: &Settings<'_>, providers: &Providers) -> Self {
        let own = settings.within("database.");
        Self {
            host: own.required("hostname").trim_matches(['[', ']']).to_owned(),
            port: own.number("port", DEFAULT_PORT.into(), 1..=65_535) as u16,
            database: own.required("dbname"),
            user: own.required("user"),
            password: own.password("password"),
            tls: TlsSettings::from_settings(&own, providers),
            search_path: None,
        }
    }

    /// Reads `connection.url`, which is a JDBC or libpq URL, and the settings that complement it.
    pub fn from_url_settings(settings: &Settings<'_>, providers: &Providers) -> Self {
        const KEY: &str = "connection.url";
        let url = settings.required(KEY);
        let mut config = url_parts(&url).unwrap_or_else(|| {
            if !url.is_empty() {
                settings.problem(
                    KEY,
                    "must have the form postgresql://HOST:PORT/DATABASE, with or without jdbc: before it",
                );
            }
            Config::new()
        });
        let is_valid = !config.is_empty();
        config.extend(
            settings.optional("connection.user").map(|user| ("database.user".to_owned(), user.to_owned())),
        );
        config.extend(
            settings
                .password("connection.password")
                .map(|password| ("database.password".to_owned(), password)),
        );
        // The JDBC driver verifies the server for `ssl=true`, unless there is also an `sslmode`.
        if config.remove("database.ssl").is_some_and(|value| value != "false") {
            config.entry("database.sslmode".to_owned()).or_insert_with(|| "verify-full".to_owned());
        }
        let parts = Settings::new(&config);
        parts.choice("database.channel_binding", &["prefer", "disable"]);
        let mut endpoint = Self::from_database_settings(&parts, providers);
        endpoint.search_path = parts.optional("database.currentSchema").map(str::to_owned);
        parts.within("database.").ignore(&[
            "ApplicationName",
            "application_name",
            "connectTimeout",
            "connect_timeout",
            "reWriteBatchedInserts",
            "stringtype",
            "tcpKeepAlive",
        ]);
        parts.unread_keys().into_iter().for_each(|key| parts.reject_unknown(key));
        for problem in parts.problems().into_iter().filter(|_| is_valid) {
            match problem.key.trim_start_matches("database.") {
                "user" => settings.problem("connection.user", problem.message),
                part => settings.problem(KEY, format!("{part} {}", problem.message.replace("database.", ""))),
            }
        }
        endpoint
    }
}

/// Splits a URL into Debezium's settings.
fn url_parts(url: &str) -> Option<Config> {
    let url = url.strip_prefix("jdbc:").unwrap_or(url);
    let rest = url.strip_prefix("postgresql://").or(url.strip_prefix("postgres://"))?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, database) = rest.split_once('/')?;
    let (credentials, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (host, port) =
        address.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((address, ""));
    let parts =
        [("hostname", host), ("port", port), ("dbname", database), ("user", user), ("password", password)];
    let parts = parts.map(|(key, value)| (key.into(), percent_decode_str(value).decode_utf8_lossy()));
    let all = parts.into_iter().chain(form_urlencoded::parse(query.as_bytes()));
    (!address.contains(','))
        .then(|| all.map(|(key, value)| (format!("database.{key}"), value.into_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Problem;

    fn parse(url: &str) -> Result<Endpoint, String> {
        let config = Config::from([("connection.url".to_owned(), url.to_owned())]);
        let settings = Settings::new(&config);
        let endpoint = Endpoint::from_url_settings(&settings, &Providers::default());
        if settings.problems().is_empty() { Ok(endpoint) } else { Err(Problem::join(&settings.problems())) }
    }

    #[test]
    fn both_kinds_of_url_are_accepted() {
        for url in [
            "postgres://me:p%40ss@[::1]/my%20db",
            "jdbc:postgresql://[::1]:5432/my%20db?user=me&password=p%40ss",
        ] {
            let Endpoint { host, port, database, user, password, .. } = parse(url).unwrap();
            assert_eq!(
                (&*host, port, &*database, &*user, password.as_deref()),
                ("::1", 5432, "my db", "me", Some("p@ss"))
            );
        }
        let error = parse("postgres://me@h/db?slmode=require").err().unwrap();
        assert_eq!(error, "connection.url: slmode is not a supported setting; did you mean sslmode?");
        assert!(parse("jdbc:mysql://h/db").is_err());
    }
}
