//! The gateway's file. This module is pure.

use std::collections::BTreeMap;
use std::str::FromStr;

use axum::http::{HeaderName, Uri};
use klamm_admin::records::JsonPath;
use klamm_admin::toml_file::{Document, Fields, Node, Problem, Problems};
use klamm_admin::topics::Roles;
use klamm_http::PortSettings;
use klamm_protocol::address::{is_valid_host, split_host_port};
use klamm_protocol::topics::check_topic_name;
use klamm_util::sort::SharedSort as _;

use crate::signature::{STRIPE_HEADER, Scheme};

const SECTIONS: [&str; 4] = ["listener", "metrics-listener", "receive", "feed"];
const RECEIVE_KEYS: [&str; 11] = [
    "topic",
    "verify",
    "secret-file",
    "origins",
    "rate",
    "signature-header",
    "prefix",
    "encoding",
    "key",
    "headers",
    "schema",
];
const FEED_KEYS: [&str; 6] = ["topic", "verify", "secret-file", "origins", "rate", "schema"];
pub(crate) const KEY_STORE: &str = "klamm.http.ssl.keystore.location";
const TLS_PREFIX: &str = "klamm.http.ssl.";
/// Each endpoint has its own connections to the brokers.
const ENDPOINTS_MAX: usize = 256;
const UNVERIFIED_RATE: u32 = 1_000;
const RATE_MAX: i32 = 10_000_000;
/// Load balancers probe this path on the public port.
pub(crate) const READY_NAME: &str = "readyz";
/// A header whose name contains one of these is taken for a credential. Proxies repeat the URL, with its token.
const CREDENTIAL_WORDS: &str =
    "authorization auth- cookie signature hmac token jwt secret password api-key apikey -uri -url";

/// The contents of a file.
#[derive(Debug, Default)]
pub struct Settings {
    /// The address of the endpoints.
    pub listener: Option<Address>,
    /// The address of the metrics and the health check.
    pub metrics_listener: Option<Address>,
    /// The keys `klamm.http.ssl.*`.
    pub tls: BTreeMap<String, String>,
    /// The endpoints, those of `[receive]` and of `[feed]`.
    pub endpoints: Vec<EndpointSettings>,
}

/// A host and a port. An empty host stands for all interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it all")]
pub struct Address {
    pub host: String,
    pub port: u16,
}

#[derive(Debug)]
pub struct EndpointSettings {
    pub scheme: Scheme,
    /// The path without its first slash.
    pub(crate) name: String,
    pub(crate) line: usize,
    pub(crate) topic: String,
    pub(crate) secret_file: Option<SecretFile>,
    /// As browsers send them, or `*`.
    pub(crate) origins: Vec<String>,
    pub(crate) rate: Option<u32>,
    /// The value of `schema` for a feed, which decodes unless this is false.
    pub(crate) decodes_schemas: Option<bool>,
    /// `None` for a feed.
    pub(crate) record: Option<RecordSettings>,
}

#[derive(Debug)]
pub(crate) struct SecretFile {
    pub(crate) path: String,
    pub(crate) line: usize,
}

/// How a request becomes a record.
#[derive(Clone, Debug)]
pub(crate) struct RecordSettings {
    pub(crate) key: Option<KeySource>,
    pub(crate) headers: Vec<HeaderName>,
    pub(crate) has_schema: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum KeySource {
    Field(JsonPath),
    Header(HeaderName),
}

impl FromStr for Settings {
    type Err = Problems;

    fn from_str(text: &str) -> Result<Self, Problems> {
        let document = Document::parse(text).map_err(|problem| Problems(vec![problem]))?;
        let mut settings = Self::default();
        let mut problems = Vec::new();
        for section in document.sections() {
            if let Err(problem) = settings.read_section(section, &mut problems) {
                problems.push(problem);
            }
        }

        if problems.is_empty() && !(1..=ENDPOINTS_MAX).contains(&settings.endpoints.len()) {
            let message =
                format!("the file needs from 1 to {ENDPOINTS_MAX} sections [receive.NAME] or [feed.NAME]");
            problems.push(Problem::new(None, message));
        }
        if settings.listener.as_ref().is_some_and(|address| address.port > 0)
            && settings.listener == settings.metrics_listener
        {
            problems.push(Problem::new(None, "listener and metrics-listener need different ports"));
        }
        if !settings.tls.is_empty() && settings.tls.get(KEY_STORE).is_none_or(|path| path.trim().is_empty()) {
            problems.push(Problem::new(None, format_args!("TLS needs {KEY_STORE}")));
        }

        settings.endpoints.shared_sort_by_key(|endpoint| endpoint.line);
        settings.distrust_raw_topics();
        Problems::check(problems).map(|()| settings)
    }
}

impl Settings {
    /// Where senders choose the bytes, they could make a record look as if it had any schema of the registry.
    fn distrust_raw_topics(&mut self) {
        let is_raw =
            |endpoint: &&EndpointSettings| endpoint.record.as_ref().is_some_and(|record| !record.has_schema);
        let raw_topics =
            Vec::from_iter(self.endpoints.iter().filter(is_raw).map(|endpoint| endpoint.topic.clone()));
        for endpoint in self.endpoints.iter_mut().filter(|endpoint| raw_topics.contains(&endpoint.topic)) {
            endpoint.decodes_schemas.get_or_insert(false);
        }
    }

    fn read_section(&mut self, section: Node<'_>, problems: &mut Vec<Problem>) -> Result<(), Problem> {
        let address = || section.text()?.parse().map(Some).map_err(|error| section.problem(error));
        match section.key {
            "listener" => self.listener = address()?,
            "metrics-listener" => self.metrics_listener = address()?,
            "receive" | "feed" => {
                let hint = || section.problem(format_args!("write each endpoint as [{}.NAME]", section.key));
                for entry in section.entries().map_err(|_| hint())? {
                    let endpoint = EndpointSettings::read(entry, section.key == "feed");
                    match endpoint.map_err(|problem| if entry.is_table() { problem } else { hint() }) {
                        Ok(endpoint) => self.endpoints.push(endpoint),
                        Err(problem) => problems.push(problem),
                    }
                }
            }
            "klamm" if section.is_table() => {
                for (key, leaf) in section.leaves()? {
                    self.read_tls(leaf.named(&format!("klamm.{key}"))?)?;
                }
            }
            key if key.starts_with("klamm.") => self.read_tls(section)?,
            _ => return Err(section.unknown(&SECTIONS)),
        }
        Ok(())
    }

    fn read_tls(&mut self, setting: Node<'_>) -> Result<(), Problem> {
        let known = Vec::from_iter(PortSettings::KEYS.into_iter().filter(|key| key.starts_with(TLS_PREFIX)));
        if !known.contains(&setting.key) {
            return Err(setting.unknown(&known));
        }
        self.tls.insert(setting.key.to_owned(), setting.text()?);
        Ok(())
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (host, port) = split_host_port(text.trim())
            .filter(|(host, _)| is_valid_host(host))
            .ok_or("expected HOST:PORT, or :PORT for all interfaces")?;
        Ok(Self { host: host.to_owned(), port })
    }
}

impl EndpointSettings {
    /// Returns the name of the endpoint's section, such as `feed.clicks`.
    pub(crate) fn label(&self) -> String {
        format!("{}.{}", if self.record.is_some() { "receive" } else { "feed" }, self.name)
    }

    fn read(entry: Node<'_>, is_feed: bool) -> Result<Self, Problem> {
        check_name(entry)?;
        if let Some(misplaced) =
            entry.entries()?.iter().find(|key| key.key.ends_with("listener") || key.key == "klamm")
        {
            return Err(misplaced.problem("move this before the first section"));
        }
        let fields = entry.fields(if is_feed { &FEED_KEYS } else { &RECEIVE_KEYS })?;
        let topic = read_topic(fields.get("topic").ok_or_else(|| entry.problem("topic is missing"))?)?;
        let scheme = read_scheme(entry, &fields, is_feed)?;

        let secret_file = match (fields.get("secret-file"), &scheme) {
            (None, Scheme::None) => None,
            (None, _) => return Err(entry.problem("secret-file is missing")),
            (Some(file), Scheme::None) => return Err(file.problem("has no effect with verify = \"none\"")),
            (Some(file), _) => Some(SecretFile { path: file.text()?, line: file.line }),
        };
        let rate = fields.number("rate", 1..=RATE_MAX)?.map(i32::unsigned_abs);

        Ok(Self {
            name: entry.key.to_owned(),
            line: entry.line,
            topic,
            secret_file,
            origins: items(&fields, "origins").into_iter().map(read_origin).collect::<Result<_, _>>()?,
            rate: rate.or((scheme == Scheme::None).then_some(UNVERIFIED_RATE)),
            decodes_schemas: fields.get("schema").map(Node::flag).transpose()?,
            record: if is_feed { None } else { Some(RecordSettings::read(&fields, &scheme)?) },
            scheme,
        })
    }
}

impl RecordSettings {
    fn read(fields: &Fields<'_>, scheme: &Scheme) -> Result<Self, Problem> {
        let stored_header = |node: Node<'_>, name: &str| {
            let name = header_name(node, name)?;
            if CREDENTIAL_WORDS.split(' ').any(|word| name.as_str().contains(word))
                || scheme.header() == Some(&name)
            {
                return Err(
                    node.problem(format_args!("{name} may hold a credential, which a record must not have"))
                );
            }
            Ok(name)
        };
        let read_key = |node: Node<'_>| match node.text()? {
            text if text.starts_with("header:") => {
                stored_header(node, &text["header:".len()..]).map(KeySource::Header)
            }
            text if text.starts_with('$') => {
                text.parse().map(KeySource::Field).map_err(|error| node.problem(error))
            }
            _ => Err(node.problem("expected a JSON path such as \"$.id\", or \"header:NAME\"")),
        };

        let mut headers = Vec::from(["content-type", "webhook-id"].map(HeaderName::from_static));
        for node in items(fields, "headers") {
            let name = stored_header(node, &node.text()?)?;
            if !headers.contains(&name) {
                headers.push(name);
            }
        }
        Ok(Self {
            key: fields.get("key").map(read_key).transpose()?,
            headers,
            has_schema: fields.flag("schema")?,
        })
    }
}

fn items<'a>(fields: &Fields<'a>, key: &str) -> Vec<Node<'a>> {
    fields.get(key).map(Node::items).unwrap_or_default()
}

fn check_name(entry: Node<'_>) -> Result<(), Problem> {
    let is_segment = |segment: &str| {
        !segment.trim_matches('.').is_empty()
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    match entry.key {
        READY_NAME => Err(entry.problem("this name is reserved for the readiness probe")),
        name if name.split('/').all(is_segment) => Ok(()),
        _ => Err(entry
            .problem("a name has ASCII letters, digits, '-', '_' and '.', and may have '/' between them")),
    }
}

fn read_topic(node: Node<'_>) -> Result<String, Problem> {
    let topic = node.text()?;
    check_topic_name(&topic).map_err(|error| node.problem(error))?;
    match Roles::default().of(&topic) {
        Some(_) => Err(node.problem("the cluster or one of its services keeps its own state in this topic")),
        None => Ok(topic),
    }
}

fn read_scheme(entry: Node<'_>, fields: &Fields<'_>, is_feed: bool) -> Result<Scheme, Problem> {
    let choices = if is_feed { "token or none" } else { "stripe, standard, hmac, token or none" };
    let verify = fields
        .get("verify")
        .ok_or_else(|| entry.problem(format_args!("verify is missing; choose {choices}")))?;
    let header = fields.get("signature-header").map(|node| header_name(node, &node.text()?)).transpose()?;
    let text = |key| fields.get(key).map(Node::text).transpose();

    let (scheme, options): (_, &[&str]) = match &*verify.text()?.to_lowercase() {
        "none" => (Scheme::None, &[]),
        "token" => (Scheme::Token { audience: entry.key.to_owned() }, &[]),
        "standard" if !is_feed => (Scheme::Standard, &[]),
        "stripe" if !is_feed => {
            (Scheme::Stripe { header: header.unwrap_or(STRIPE_HEADER) }, &["signature-header"])
        }
        "hmac" if !is_feed => {
            let header = header.ok_or_else(|| verify.problem("hmac needs signature-header"))?;
            let is_base64 = match text("encoding")?.map(|name| name.to_lowercase()).as_deref() {
                None | Some("hex") => false,
                Some("base64") => true,
                Some(_) => return Err(entry.problem("encoding must be hex or base64")),
            };
            let prefix = text("prefix")?.unwrap_or_default();
            (Scheme::Hmac { header, prefix, is_base64 }, &["signature-header", "prefix", "encoding"])
        }
        _ => return Err(verify.problem(format_args!("expected {choices}"))),
    };

    let mut unused =
        ["signature-header", "prefix", "encoding"].into_iter().filter(|key| !options.contains(key));
    match unused.find_map(|key| fields.get(key)) {
        Some(node) => Err(node.problem("has no effect with this kind of verification")),
        None => Ok(scheme),
    }
}

fn header_name(node: Node<'_>, name: &str) -> Result<HeaderName, Problem> {
    name.trim().parse().map_err(|_| node.problem("expected the name of one header"))
}

fn read_origin(node: Node<'_>) -> Result<String, Problem> {
    let text = node.text()?.trim().to_lowercase();
    let origin = |uri: Uri| {
        let (scheme, host) = uri.scheme_str().zip(uri.host())?;
        let is_bare = uri.path_and_query().is_none_or(|path| path == "/") && !text.contains(['*', '@', ',']);
        is_bare.then(|| match (scheme, uri.port_u16()) {
            (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
            (_, Some(port)) => format!("{scheme}://{host}:{port}"),
        })
    };
    let origin = if text == "*" {
        Some(text.clone())
    } else {
        text.parse().ok().filter(|_| text.is_ascii()).and_then(origin)
    };
    origin.ok_or_else(|| {
        node.problem("expected \"*\", or a scheme and a host in ASCII, such as \"https://shop.example\"")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_with_its_defaults() {
        let text = "listener = ':1'\nklamm.http.ssl.keystore.location = 'a.pem'\n\
                    [receive.'hooks/a']\ntopic = 't'\nverify = 'none'\nheaders = ['X-A', 'Content-Type']\n\
                    origins = ['HTTPS://Shop.example:443/', 'http://localhost:3000']\n\
                    [feed.a]\ntopic = 't'\nverify = 'token'\nsecret-file = 's'";
        let settings: Settings = text.parse().unwrap();
        let [receiver, feed] = &settings.endpoints[..] else { panic!("{settings:?}") };

        assert_eq!(settings.listener, Some(Address { host: String::new(), port: 1 }));
        assert_eq!(settings.tls["klamm.http.ssl.keystore.location"], "a.pem");
        assert_eq!([receiver.label(), feed.label()], ["receive.hooks/a", "feed.a"]);
        assert_eq!([receiver.rate, feed.rate], [Some(1_000), None]);
        assert_eq!(receiver.origins, ["https://shop.example", "http://localhost:3000"]);
        assert_eq!(receiver.record.as_ref().unwrap().headers, ["content-type", "webhook-id", "x-a"]);
    }

    #[test]
    fn what_is_unsafe_or_would_be_ignored_is_refused() {
        for (keys, expected) in [
            ("", "verify is missing"),
            ("verify = 'stripe'", "secret-file is missing"),
            ("verify = 'none', secret-file = 's'", "secret-file: has no effect"),
            ("verify = 'standard', secret-file = 's', prefix = 'p'", "prefix: has no effect"),
            ("verify = 'none', headers = ['X-Hub-Signature']", "may hold a credential"),
            (
                "verify = 'hmac', secret-file = 's', signature-header = 'X-S', key = 'header:x-s'",
                "may hold a credential",
            ),
            ("verify = 'none', key = 'id'", "expected a JSON path"),
            ("verify = 'none', origins = 'shop.example'", "a scheme and a host"),
            ("verify = 'none', origins = 'https://*.example'", "a scheme and a host"),
            ("verify = 'none', origins = 'https://a.example/shop'", "a scheme and a host"),
            ("verify = 'none', origin = '*'", "did you mean origins?"),
        ] {
            let text = format!("receive.a = {{ topic = 't', {keys} }}");
            let error = text.parse::<Settings>().unwrap_err().to_string();
            assert!(error.contains(expected), "{keys}: {error}");
        }
        for text in [
            "",
            "feed.a = { topic = '_schemas', verify = 'none' }",
            "feed.a = { topic = 't', verify = 'hmac' }",
        ] {
            assert!(text.parse::<Settings>().is_err(), "{text}");
        }
    }
}
