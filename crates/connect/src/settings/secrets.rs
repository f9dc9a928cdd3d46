//! Decides which settings are secret, and removes their values from responses and messages.

use klamm_admin::connect::HIDDEN;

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
            self.0.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        }
    }

    /// A password that equals a visible setting, such as the user's name, is left out. Hiding it would give it away.
    pub fn add_from(&mut self, config: &Config) {
        let is_visible =
            |secret: &str| config.iter().any(|(key, value)| value == secret && !is_secret(key, value));
        for (_, value) in config.iter().filter(|(key, value)| is_secret(key, value) && !is_visible(value)) {
            self.add(value);
        }
    }

    pub fn redact(&self, message: &str) -> String {
        self.0.iter().fold(message.to_owned(), |message, secret| message.replace(secret, HIDDEN))
    }
}

/// Returns the configuration as the REST API shows it. A reference to a provider is not a secret.
pub fn hide_secrets(config: &Config) -> Config {
    let mut shown = config.clone();
    for (key, value) in &mut shown {
        let is_reference = value.starts_with("${") && value.find('}') == Some(value.len() - 1);
        if is_secret(key, value) && !is_reference {
            HIDDEN.clone_into(value);
        }
    }
    shown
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

fn is_secret(key: &str, value: &str) -> bool {
    let endings = ["password", "secret", "token", "user.info", "jaas.config", "keystore.key", "key.pem"];
    let is_url_with_secret = key.ends_with("url") && value.contains(['@', '?']);
    !value.is_empty()
        && (endings.iter().any(|it| key.ends_with(it))
            || key.starts_with("http.header.")
            || is_url_with_secret)
}

#[cfg(test)]
mod tests {
    use super::*;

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
