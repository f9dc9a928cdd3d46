//! Chooses the HTTP proxy for a server, and connects through it.
//!
//! Instance metadata services are always reached directly. A proxy would see their credentials, or return its own.

use std::io;
use std::net::{IpAddr, Ipv6Addr};

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use klamm_client::runtime::{Runtime, SocketBuffers, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{OpenError, variable};

/// The size limit of the response to `CONNECT`.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// The rules that select a proxy.
pub(crate) struct Proxies {
    matcher: Matcher,
    includes_loopback: bool,
}

/// One proxy. Its `Debug` form has no password.
#[derive(Clone, Debug)]
pub(crate) struct Proxy(Intercept);

impl Proxies {
    pub(crate) fn new(setting: Option<&str>, environment: &[(String, String)]) -> Result<Self, OpenError> {
        let matcher = match setting {
            None => from_variables(environment),
            Some(word) if word.eq_ignore_ascii_case("none") => Matcher::builder().build(),
            // The scheme is required, so that a word such as "off" is not taken for a host.
            Some(url) if url.contains("://") && is_usable(url) => Matcher::builder().all(url).build(),
            Some(_) => return Err(OpenError::Proxy),
        };
        Ok(Self { matcher, includes_loopback: setting.is_some() })
    }

    pub(crate) fn select(&self, url: &Uri) -> Option<Proxy> {
        let host = bare_host(url).trim_end_matches('.').to_ascii_lowercase();
        let address = host.parse::<IpAddr>().ok().map(|address| address.to_canonical());
        let is_metadata = match address {
            Some(IpAddr::V4(address)) => address.is_link_local(),
            // Amazon's and Google's services also have unique local addresses.
            Some(IpAddr::V6(address)) => {
                address.is_unicast_link_local()
                    || matches!(address.segments(), [0xfd00, 0xec2, ..] | [0xfd20, 0xce, ..])
            }
            None => matches!(host.as_str(), "metadata" | "metadata.google.internal"),
        };
        let is_loopback = address.is_some_and(|address| address.is_loopback() || address.is_unspecified())
            || host.rsplit('.').next() == Some("localhost");

        if is_metadata || (is_loopback && !self.includes_loopback) {
            return None;
        }
        self.matcher.intercept(url).map(Proxy)
    }
}

impl Proxy {
    /// Returns the value of the `Proxy-Authorization` header.
    pub(crate) fn authorization(&self) -> Option<&str> {
        self.0.basic_auth()?.to_str().ok()
    }

    /// Connects to the proxy. For an HTTPS URL, the stream is a tunnel to that server.
    pub(crate) async fn connect(&self, network: &dyn Runtime, url: &Uri) -> io::Result<Box<dyn Stream>> {
        let port = self.0.uri().port_u16().unwrap_or(80);
        let mut stream = network.connect(bare_host(self.0.uri()), port, SocketBuffers::default()).await?;
        if url.scheme_str() != Some("https") {
            return Ok(stream);
        }

        let target = format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(443));
        let authorization =
            self.authorization().map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
        stream
            .write_all(
                format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n").as_bytes(),
            )
            .await?;

        // What follows the head belongs to TLS, so it must not be read here.
        let mut head = Vec::new();
        while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            if head.len() == HEAD_BYTES_MAX {
                return Err(io::Error::other("the response to CONNECT is too long"));
            }
            head.push(stream.read_u8().await?);
        }
        match parse_status(&head) {
            Some(200..300) => Ok(stream),
            Some(status) => Err(io::Error::other(format!("CONNECT was refused with status code: {status}"))),
            None => Err(io::Error::other("the response to CONNECT is not HTTP")),
        }
    }

    /// Returns the proxy's URL without credentials.
    pub(crate) fn url(&self) -> &Uri {
        self.0.uri()
    }
}

/// Other programs read the same variables, so a value that Klamm cannot use is not an error.
fn from_variables(environment: &[(String, String)]) -> Matcher {
    let read = |name: &str| {
        variable(environment, &name.to_lowercase()).or(variable(environment, name)).unwrap_or_default()
    };
    let [http, https] = ["HTTP_PROXY", "HTTPS_PROXY"].map(|name| match read(name) {
        url if url.is_empty() || is_usable(url) => url,
        _ => {
            tracing::warn!("remote storage ignores {name}, because it is not of the form http://[USER:PASSWORD@]HOST:PORT");
            ""
        }
    });

    // The matcher knows neither ports nor `*.` before a domain, and applies `*` only to names.
    let exceptions = read("NO_PROXY").split([',', ' ']).map(|entry| match entry {
        "*" => "*,0.0.0.0/0,::/0",
        _ if entry.contains('/') || entry.trim_matches(['[', ']']).parse::<Ipv6Addr>().is_ok() => {
            entry.trim_matches(['[', ']'])
        }
        _ => entry.rsplit_once(':').map_or(entry, |(host, _)| host).trim_matches(['*', '[', ']']),
    });
    Matcher::builder().http(http).https(https).no(Vec::from_iter(exceptions).join(",")).build()
}

/// A password with an unescaped `@`, `/`, `?` or `#` is rejected, because a part of it would be shown as the host.
fn is_usable(url: &str) -> bool {
    let Ok(parsed) = url.parse::<Uri>() else { return false };
    let Some(authority) = parsed.authority() else { return false };
    let address = authority.as_str().split_once('@').map_or(authority.as_str(), |(_, address)| address);

    matches!(parsed.scheme_str(), None | Some("http"))
        && matches!(parsed.path(), "" | "/")
        && !url.contains(['?', '#'])
        && !address.contains('@')
        && !authority.host().is_empty()
        && (authority.port().is_some() || address == authority.host())
}

fn bare_host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

fn parse_status(head: &[u8]) -> Option<u16> {
    std::str::from_utf8(head.strip_prefix(b"HTTP/1.")?.get(2..5)?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::environment;

    fn is_proxied(setting: Option<&str>, variables: &[(&str, &str)], url: &str) -> bool {
        Proxies::new(setting, &environment(variables)).unwrap().select(&url.parse().unwrap()).is_some()
    }

    #[test]
    fn variables_have_exceptions() {
        let variables = [("http_proxy", "p.test:1"), ("NO_PROXY", "*.a.test, b.test:9000 192.0.2.0/24")];
        assert!(is_proxied(None, &variables, "http://c.test"));
        for url in [
            "https://c.test",
            "http://x.a.test",
            "http://b.test:9000",
            "http://192.0.2.1",
            "http://[::1]",
            "http://localhost",
        ] {
            assert!(!is_proxied(None, &variables, url), "{url}");
        }

        assert!(!is_proxied(None, &[variables[0], ("no_proxy", "*")], "http://192.0.2.1"));
        assert!(!is_proxied(Some("none"), &variables, "http://c.test"));
        assert!(!is_proxied(None, &[("HTTP_PROXY", "socks5://p.test:1")], "http://c.test"));
        assert!(!is_proxied(Some("http://p.test"), &[], "http://[fe80::1]"));
    }

    proptest::proptest! {
        #[test]
        fn no_password_becomes_the_address(password in "[a1@/?#:% \\[\\]]{0,6}", exceptions in "\\PC*") {
            let url = format!("http://user:{password}@p.test:1");
            let proxies = Proxies::new(None, &environment(&[("HTTP_PROXY", &url), ("NO_PROXY", &exceptions)])).unwrap();
            if let Some(proxy) = proxies.select(&Uri::from_static("http://s.test")) {
                assert_eq!(proxy.url(), "http://p.test:1/");
            }
        }

        #[test]
        fn a_status_is_parsed_only_when_it_is_complete(status in 100..600_u16, length in 0..15_usize) {
            let head = format!("HTTP/1.0 {status} OK");
            assert_eq!(parse_status(&head.as_bytes()[..length]), (length >= 12).then_some(status));
        }
    }
}
