//! Chooses the HTTP proxy for a server, and opens a tunnel through it.
//!
//! Instance metadata services are always reached directly. A proxy would see their credentials, or return its own.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::LazyLock;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::runtime::{Runtime, SocketBuffers, Stream};

/// The size limit of the response to `CONNECT`.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// The rules that select a proxy.
pub struct Proxies {
    matcher: Matcher,
    /// The proxy in Java's options, unless `https_proxy` or a setting replaces it.
    java: Option<JavaProxy>,
    includes_loopback: bool,
}

struct JavaProxy {
    matcher: Matcher,
    /// The beginnings of the exempt hosts, as in `idp.*`.
    direct_prefixes: Vec<String>,
}

/// One proxy. Its `Debug` form has no password.
#[derive(Clone, Debug)]
pub(super) struct Proxy {
    intercept: Intercept,
}

impl Proxies {
    /// Follows `setting`, which is `none` or a URL, or else the variables in `environment`. Returns `None` if it is invalid.
    #[cfg(any(test, feature = "wire"))]
    #[must_use]
    pub fn new(setting: Option<&str>, environment: &[(String, String)]) -> Option<Self> {
        let matcher = match setting {
            None => return Some(from_variables(environment)),
            Some(word) if word.eq_ignore_ascii_case("none") => Matcher::builder().build_lossy(),
            // The scheme is required, so that a word such as "off" is not taken for a host.
            Some(url) if url.contains("://") && is_usable(url) => Matcher::builder().all(url).build_lossy(),
            Some(_) => return None,
        };
        Some(Self { matcher, java: None, includes_loopback: true })
    }

    /// Returns the proxies of this process's environment. `http_proxy` is left out, because that proxy would read the
    /// requests' passwords, and its own page could pass for the server's response.
    pub(super) fn of_process() -> &'static Self {
        static PROXIES: LazyLock<Proxies> = LazyLock::new(|| {
            let variables = std::env::vars_os()
                .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
                .filter(|(name, _)| !name.eq_ignore_ascii_case("http_proxy"));
            from_variables(&Vec::from_iter(variables))
        });
        &PROXIES
    }

    pub(super) fn select(&self, url: &Uri) -> Option<Proxy> {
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

        let java = self.java.as_ref();
        let java = java.filter(|java| !java.direct_prefixes.iter().any(|prefix| host.starts_with(prefix)));
        Some(Proxy { intercept: self.matcher.intercept(url).or_else(|| java?.matcher.intercept(url))? })
    }
}

impl std::fmt::Debug for Proxies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxies").finish_non_exhaustive()
    }
}

impl Proxy {
    /// Returns the value of the `Proxy-Authorization` header.
    pub(super) fn authorization(&self) -> Option<&str> {
        self.intercept.basic_auth()?.to_str().ok()
    }

    /// Connects to the proxy. For an HTTPS URL, the stream is a tunnel to that server.
    pub(super) async fn connect(&self, network: &dyn Runtime, url: &Uri) -> io::Result<Box<dyn Stream>> {
        let port = self.intercept.uri().port_u16().unwrap_or(80);
        let mut stream =
            network.connect(bare_host(self.intercept.uri()), port, SocketBuffers::default()).await?;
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
    pub(super) fn url(&self) -> &Uri {
        self.intercept.uri()
    }
}

fn variable<'a>(environment: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let (_, value) = environment.iter().find(|(key, value)| key == name && !value.trim().is_empty())?;
    Some(value.trim())
}

/// Other programs read the same variables, so a value that Klamm cannot use is not an error.
fn from_variables(environment: &[(String, String)]) -> Proxies {
    let read = |name: &str| {
        variable(environment, &name.to_lowercase()).or(variable(environment, name)).unwrap_or_default()
    };
    let [http, https] = ["HTTP_PROXY", "HTTPS_PROXY"].map(|name| match read(name) {
        url if url.is_empty() || is_usable(url) => url,
        _ => {
            tracing::warn!(
                "{name} is ignored, because it is not of the form http://[USER:PASSWORD@]HOST:PORT"
            );
            ""
        }
    });
    Proxies {
        matcher: matcher(http, https, read("NO_PROXY")),
        java: https.is_empty().then(|| from_java_options(environment)),
        includes_loopback: false,
    }
}

/// Reads Java's system properties, such as `-Dhttps.proxyHost`, from the variables that Kafka's scripts pass to Java.
fn from_java_options(environment: &[(String, String)]) -> JavaProxy {
    let options =
        ["JAVA_TOOL_OPTIONS", "KAFKA_OPTS"].into_iter().filter_map(|name| variable(environment, name));
    let options = Vec::from_iter(options.flat_map(str::split_whitespace));
    let property = |name: &str| {
        let value = options
            .iter()
            .rev()
            .find_map(|option| option.strip_prefix("-D")?.strip_prefix(name)?.strip_prefix('='));
        value.map(|value| value.trim_matches(['"', '\'']))
    };

    let port = property("https.proxyPort").unwrap_or("443");
    let https = property("https.proxyHost").map(|host| format!("http://{host}:{port}"));
    let https = https.filter(|url| is_usable(url)).unwrap_or_default();
    let exceptions = property("http.nonProxyHosts").unwrap_or_default().split('|');
    let prefixes = exceptions.clone().filter_map(|entry| entry.strip_suffix('*'));
    JavaProxy {
        direct_prefixes: prefixes.map(str::to_ascii_lowercase).collect(),
        matcher: matcher("", &https, &Vec::from_iter(exceptions.map(as_range)).join(",")),
    }
}

/// Turns Java's `10.1.*` into `10.1.0.0/16`, and returns any other entry unchanged.
fn as_range(entry: &str) -> String {
    let start = entry.trim_end_matches(['*', '.']);
    let octets = start.split('.').count();
    if octets < 4 && start.split('.').all(|octet| octet.parse::<u8>().is_ok()) {
        format!("{start}{}/{}", ".0".repeat(4 - octets), 8 * octets)
    } else {
        entry.to_owned()
    }
}

fn matcher(http: &str, https: &str, exceptions: &str) -> Matcher {
    // The matcher knows neither ports nor `*.` before a domain, and applies `*` only to names.
    let exceptions = exceptions.split([',', ' ']).map(|entry| match entry {
        "*" => "*,0.0.0.0/0,::/0",
        _ if entry.contains('/') || entry.trim_matches(['[', ']']).parse::<Ipv6Addr>().is_ok() => {
            entry.trim_matches(['[', ']'])
        }
        _ => entry.rsplit_once(':').map_or(entry, |(host, _)| host).trim_matches(['*', '[', ']']),
    });
    Matcher::builder().http(http).https(https).no(Vec::from_iter(exceptions).join(",")).build_lossy()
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

    fn environment(variables: &[(&str, &str)]) -> Vec<(String, String)> {
        variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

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

    #[test]
    fn javas_options_name_a_proxy_too() {
        let variables = [(
            "KAFKA_OPTS",
            "-Xmx1g -Dhttps.proxyHost=p.test -Dhttps.proxyPort=3128 -Dhttp.nonProxyHosts=\"*.a.test|b.test|192.0.*\"",
        )];
        let urls =
            ["https://c.test", "http://c.test", "https://x.a.test", "https://b.test", "https://192.0.2.1"];
        assert_eq!(urls.map(|url| is_proxied(None, &variables, url)), [true, false, false, false, false]);

        let variables = [("KAFKA_OPTS", "-Dhttps.proxyHost=p.test -Dhttp.nonProxyHosts=IDP.*")];
        let urls = ["https://idp.a.test", "https://idpx.test"];
        assert_eq!(urls.map(|url| is_proxied(None, &variables, url)), [false, true]);

        assert!(is_proxied(None, &[variables[0], ("http_proxy", "q.test:1")], "https://c.test"));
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
