//! What `klamm serve` says once it serves: where everything is, and what to type next.

use std::fmt::Write as _;
use std::net::SocketAddr;

use klamm_broker::config::Durability;

/// The facts of the banner.
pub struct Banner<'a> {
    pub cluster_id: &'a str,
    pub node_id: i32,
    /// Name of the listener and the address that it is bound to.
    pub listeners: &'a [(String, SocketAddr)],
    pub http: Option<String>,
    /// Where the console and the lag monitor answer, or why they do not.
    pub console: Vec<(&'static str, String)>,
    /// The same of the schema registry.
    pub registry: &'a str,
    pub log_dirs: &'a [String],
    pub durability: Durability,
    pub start_ms: u128,
    /// What to try where a client without settings is not let in: the name of each line, and its text.
    pub hints: Option<Vec<(&'static str, String)>>,
}

/// This program as it was called, which is how the next command finds it.
pub fn program() -> String {
    std::env::args_os().next().map_or("klamm".to_owned(), |name| quoted(&name.to_string_lossy()))
}

/// As one word for a shell.
pub fn quoted(text: &str) -> String {
    let is_plain = text.chars().all(|it| it.is_alphanumeric() || "/._-:".contains(it));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// A record in and out; `to` are the options that lead to the broker.
pub fn first_commands(to: &str) -> Vec<(&'static str, String)> {
    let klamm = program();
    vec![
        ("try", format!("echo hello | {klamm} produce greetings{to}")),
        ("", format!("{klamm} consume greetings --from-beginning --exit{to}")),
    ]
}

impl Banner<'_> {
    /// The text, with a line break at its end.
    pub fn render(&self) -> String {
        let mut text = String::new();
        let mut line = |name: &str, what: &str| {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "  {name:<11}{what}");
        };
        for (name, address) in self.listeners {
            line("kafka", &format!("{name}://{address}"));
        }
        match &self.http {
            Some(url) => line("http", &format!("{url}/metrics, /livez, /readyz, /syncedz")),
            None => line("http", "off"),
        }
        self.console.iter().for_each(|(name, text)| line(name, text));
        line("registry", self.registry);
        line("data", &self.log_dirs.join(", "));
        line(
            "durability",
            match self.durability {
                Durability::Flushed => "flushed: what acks=all acknowledged survives a power cut",
                Durability::PageCache => {
                    "page_cache: acks=all survives a killed process, not a power cut; metadata is flushed"
                }
            },
        );
        if cfg!(debug_assertions) {
            line("build", "unoptimised: do not measure it; build with --release for that");
        }
        if let Some(hints) = &self.hints {
            hints.iter().for_each(|(name, text)| line(name, text));
        } else if let Some((_, address)) = self.listeners.first() {
            let address = match address.ip().is_unspecified() {
                true => format!("localhost:{}", address.port()),
                false => address.to_string(),
            };
            let to =
                if address == "127.0.0.1:9092" { String::new() } else { format!(" -b {}", quoted(&address)) };
            first_commands(&to).iter().for_each(|(name, text)| line(name, text));
        }
        format!(
            "klamm {} serves cluster {} as node {}, after {} ms\n{text}",
            env!("CARGO_PKG_VERSION"),
            self.cluster_id,
            self.node_id,
            self.start_ms,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_banner_names_every_address() {
        let listeners = [("PLAINTEXT".to_owned(), "127.0.0.1:9092".parse().unwrap())];
        let banner = Banner {
            cluster_id: "kLaMmPeErKaFkA0000000A",
            node_id: 1,
            listeners: &listeners,
            http: Some("http://127.0.0.1:8080".to_owned()),
            registry: "off",
            log_dirs: &["/data".to_owned()],
            durability: Durability::Flushed,
            start_ms: 12,
            console: Vec::new(),

            hints: None,
        };
        let text = banner.render();
        for part in [
            "kLaMmPeErKaFkA0000000A",
            "PLAINTEXT://127.0.0.1:9092",
            "http://127.0.0.1:8080",
            "/data",
            "flushed: ",
        ] {
            assert!(text.contains(part), "{part} is missing from {text}");
        }
    }

    #[test]
    fn a_path_is_one_word_for_a_shell() {
        assert_eq!(["./a-b", "it's here"].map(quoted), ["./a-b", r"'it'\''s here'"]);
    }
}
