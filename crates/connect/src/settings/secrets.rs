//! Removes the values of secret settings from messages, and restores them in requests.

use klamm_admin::connect::{HIDDEN, is_secret, secret_url_parts};
use klamm_util::sort::SharedSort;

use super::reader::{Config, Problem};

/// Shorter values are not removed from messages, because that would garble every word.
const REDACTED_BYTES_MIN: usize = 4;

/// Values that must not appear in a message.
#[derive(Clone, Default)]
pub struct Secrets(Vec<String>);

impl Secrets {
    pub fn add(&mut self, value: &str) {
        if value.trim().len() >= REDACTED_BYTES_MIN {
            self.0.push(value.trim().to_owned());
            // One secret may contain another, so the longest is replaced first.
            self.0.shared_sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        }
    }

    /// A password that equals a visible setting, such as the user's name, is left out. Hiding it would give it away.
    pub fn add_from(&mut self, config: &Config) {
        let is_visible =
            |secret: &str| config.iter().any(|(key, value)| value == secret && !is_secret(key, value));
        for (key, value) in config.iter().filter(|(key, value)| is_secret(key, value) && !is_visible(value)) {
            self.add(value);
            // A server may repeat only a part of a header or a URL in its response.
            if key.ends_with("url") {
                secret_url_parts(value).iter().for_each(|part| self.add(part));
            } else if key.starts_with("http.header.") {
                self.add(value.split_whitespace().last().unwrap_or_default());
            }
        }
    }

    pub fn redact(&self, message: &str) -> String {
        self.0.iter().fold(message.to_owned(), |message, secret| message.replace(secret, HIDDEN))
    }
}

/// Replaces each hidden value with the stored one, so that a configuration can be read, edited and written back.
pub fn restore_secrets(config: &mut Config, stored: Option<&Config>) -> Result<(), Problem> {
    for (key, value) in config.iter_mut().filter(|(_, value)| *value == HIDDEN) {
        let secret = stored.and_then(|stored| stored.get(key));
        value.clone_from(
            secret.ok_or_else(|| Problem::new(key, format!("is {HIDDEN}; give its real value")))?,
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use klamm_admin::connect::hide_secrets;

    use super::*;

    #[test]
    fn a_password_that_only_resembles_a_reference_is_hidden() {
        for password in ["${a!b:c}", "${abc}", "${env:A}b"] {
            let config = Config::from([("password".to_owned(), password.to_owned())]);
            assert_eq!(hide_secrets(&config)["password"], HIDDEN, "{password}");
        }
    }

    #[test]
    fn the_parts_of_headers_and_urls_are_redacted() {
        let url = "https://me:pass1@host/hooks/0123456789abcdefghij?token=pass2";
        let pairs = [("http.url", url), ("http.header.Authorization", "Bearer pass3")];
        let mut secrets = Secrets::default();
        secrets.add_from(&Config::from(pairs.map(|(key, value)| (key.to_owned(), value.to_owned()))));
        let message = "pass1 bWU6cGFzczE= /hooks/0123456789abcdefghij pass2 pass3";
        assert_eq!(secrets.redact(message), "[hidden] [hidden] /hooks/[hidden] [hidden] [hidden]");
    }

    #[test]
    fn a_hidden_configuration_can_be_written_back() {
        let pairs = [
            ("a.password", "hunter2"),
            ("b.password", "${env:B}"),
            ("c.url", "http://u:p@h"),
            ("d.url", "http://h"),
        ];
        let stored = Config::from(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let mut shown = hide_secrets(&stored);
        assert_eq!(Vec::from_iter(shown.values()), [HIDDEN, "${env:B}", HIDDEN, "http://h"]);
        assert!(restore_secrets(&mut shown.clone(), None).is_err());
        restore_secrets(&mut shown, Some(&stored)).unwrap();
        assert_eq!(shown, stored);
        let mut secrets = Secrets::default();
        secrets.add_from(&stored);
        secrets
            .add_from(&Config::from(["user", "password"].map(|key| (key.to_owned(), "postgres".to_owned()))));
        assert_eq!(secrets.redact("postgres has no password hunter2"), "postgres has no password [hidden]");
    }
}
