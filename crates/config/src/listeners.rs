//! Parses and validates `listeners`, `advertised.listeners` and the security protocol of each listener.
//!
//! This module does not resolve host names or open sockets.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use klamm_protocol::address::{display_host_port, is_valid_host};
use klamm_util::ordered::TryCollectOrdered;
use klamm_util::sort::SharedSort;

use super::problem::Problem;

/// A listener that the broker opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// The name, in upper case.
    pub name: String,
    /// The address to bind. An empty host means all interfaces, and port 0 means any free port.
    pub bind: HostPort,
    /// The address that is advertised to clients, where port 0 stands for the bound port. `None` if the
    /// listener is not advertised.
    pub advertised: Option<HostPort>,
}

/// A listener's security protocol, with Kafka's numeric IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecurityProtocol {
    /// Neither TLS nor authentication.
    Plaintext = 0,
    /// TLS, where a client certificate may identify the client.
    Ssl = 1,
    /// SASL authentication without TLS.
    SaslPlaintext = 2,
    /// SASL authentication over TLS.
    SaslSsl = 3,
}

impl SecurityProtocol {
    /// Returns true if connections are encrypted.
    #[must_use]
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Ssl | Self::SaslSsl)
    }

    /// Returns true if clients authenticate with SASL.
    #[must_use]
    pub fn has_sasl(self) -> bool {
        matches!(self, Self::SaslPlaintext | Self::SaslSsl)
    }
}

/// A host and a port. An IPv6 address is stored without brackets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// A host name or an IP address. Empty means all interfaces.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl HostPort {
    /// Returns the addresses in a list of `ID@HOST:PORT:DIRECTORY_ID` entries, as `--initial-controllers` takes it.
    pub fn parse_initial_controllers(list: &str) -> Option<Vec<Self>> {
        let address = |entry: &str| {
            let (_node_id, rest) = entry.trim().split_once('@')?;
            let (address, _directory_id) = rest.rsplit_once(':')?;
            Self::parse(address)
        };
        list.split(',').map(address).collect()
    }

    /// Parses `host:port`, `[address]:port` or `:port`. As a setting, it is checked more strictly than an address
    /// from the network: brackets must enclose an IPv6 address, and the port has only digits.
    pub fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let host = match host.strip_prefix('[') {
            Some(rest) => {
                let address = rest.strip_suffix(']')?;
                // A scope such as `%eth0` is not part of the address itself.
                let unscoped = address.split('%').next().unwrap_or(address);
                unscoped.parse::<core::net::Ipv6Addr>().ok()?;
                address
            }
            None => host,
        };

        if !is_valid_host(host) || port.is_empty() || !port.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Some(Self { host: host.to_owned(), port: port.parse().ok()? })
    }

    /// Returns true if the host means all interfaces.
    pub fn is_wildcard(&self) -> bool {
        self.host.is_empty() || self.host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        display_host_port(&self.host, self.port).fmt(f)
    }
}

/// The raw values of the settings that together define the listeners.
#[derive(Clone, Debug, Default)]
pub struct ListenerSettings<'a> {
    /// `listeners`.
    pub listeners: Vec<String>,
    /// `advertised.listeners`, if it is set.
    pub advertised: Option<Vec<String>>,
    /// `listener.security.protocol.map`, or its default.
    pub protocols: &'a str,
    /// True if the protocol map was set explicitly.
    pub has_explicit_protocols: bool,
    /// `controller.listener.names`.
    pub controller_names: Vec<String>,
    /// True if the controllers are other nodes. This node then connects to the controller listener instead of
    /// opening it.
    pub is_broker_only: bool,
    /// True for a dedicated controller, whose listeners are all for other nodes.
    pub is_controller_only: bool,
    /// The machine's host name, which is advertised for a listener that binds all interfaces.
    pub host_name: Option<&'a str>,
}

/// Returns the client listeners and the controller listeners.
pub(super) fn resolve_listeners(
    settings: &ListenerSettings<'_>,
) -> Result<(Vec<Listener>, Vec<Listener>), Problem> {
    let bound = parse_endpoints("listeners", &settings.listeners)?;
    check_ports(&bound)?;
    protocols(settings)?;

    let controller_names: Vec<String> =
        settings.controller_names.iter().map(|name| name.to_uppercase()).collect();
    check_controller_names(settings, &bound, &controller_names)?;
    let advertised = advertised_endpoints(settings, &bound, &controller_names)?;

    let mut client_listeners = Vec::new();
    let mut controller_listeners = Vec::new();
    for (name, bind) in bound {
        let is_controller = controller_names.contains(&name);
        let advertised_address = advertised.iter().find(|(advertised, _)| *advertised == name);
        let advertised_address = match (is_controller, advertised_address, &settings.advertised) {
            (true, advertised_address, _) => advertised_address
                .map(|(_, address)| address.clone())
                .filter(|advertised_address| !advertised_address.is_wildcard()),
            (false, Some((_, address)), _) => Some(address.clone()),
            (false, None, Some(_)) => None,
            (false, None, None) => Some(default_advertised_address(&name, &bind, settings.host_name)?),
        };
        let listener = Listener { name, bind, advertised: advertised_address };
        if is_controller { controller_listeners.push(listener) } else { client_listeners.push(listener) }
    }

    // As in Kafka, the first of `controller.listener.names` is the one that the controllers use among themselves.
    controller_listeners
        .shared_sort_by_key(|listener| controller_names.iter().position(|name| *name == listener.name));

    check_client_listeners(settings, &client_listeners)?;
    Ok((client_listeners, controller_listeners))
}

/// Checks that a controller opens every controller listener, and that any other node opens none.
fn check_controller_names(
    settings: &ListenerSettings<'_>,
    bound: &[(String, HostPort)],
    controller_names: &[String],
) -> Result<(), Problem> {
    let is_bound = |name: &&String| bound.iter().any(|(bound, _)| bound == *name);
    if settings.is_broker_only {
        if let Some(opened) = controller_names.iter().find(is_bound) {
            let problem = format!(
                "{opened} is a controller listener, but this node is only a broker; remove it from \
                     listeners"
            );
            return Err(("listeners", problem));
        }
    } else if let Some(unknown) = controller_names.iter().find(|name| !is_bound(name)) {
        let problem =
            format!("{unknown} is not in listeners; add it there, or use the name of an existing listener");
        return Err(("controller.listener.names", problem));
    }
    Ok(())
}

/// Parses and checks `advertised.listeners`. An empty host stands for this machine's name.
fn advertised_endpoints(
    settings: &ListenerSettings<'_>,
    bound: &[(String, HostPort)],
    controller_names: &[String],
) -> Result<Vec<(String, HostPort)>, Problem> {
    let key = "advertised.listeners";
    let Some(texts) = &settings.advertised else { return Ok(Vec::new()) };
    let mut advertised = parse_endpoints(key, texts)?;

    for (name, address) in &mut advertised {
        if address.host.is_empty()
            && let Some(host) = settings.host_name
        {
            host.clone_into(&mut address.host);
        }

        if !bound.iter().any(|(bound, _)| bound == name) {
            let problem = format!("{name} is not in listeners; add it there or remove it here");
            return Err((key, problem));
        }
        if address.is_wildcard() && !controller_names.contains(name) {
            let problem = format!(
                "{name} has a wildcard address, which clients cannot connect to; use a host name or a \
                     specific address"
            );
            return Err((key, problem));
        }
    }
    Ok(advertised)
}

/// Checks that clients can reach a broker, and that a dedicated controller has no listener for them.
fn check_client_listeners(
    settings: &ListenerSettings<'_>,
    client_listeners: &[Listener],
) -> Result<(), Problem> {
    if settings.is_controller_only {
        return match client_listeners.first() {
            None => Ok(()),
            Some(other) => {
                let problem = format!(
                    "{} is a client listener, but a dedicated controller does not serve clients; \
                     remove it, or set process.roles=broker,controller",
                    other.name
                );
                Err(("listeners", problem))
            }
        };
    }

    if client_listeners.is_empty() {
        let problem = "every listener is in controller.listener.names; add a listener for clients".to_owned();
        return Err(("listeners", problem));
    }
    if client_listeners.iter().all(|listener| listener.advertised.is_none()) {
        let problem = "does not include any client listener; add one".to_owned();
        return Err(("advertised.listeners", problem));
    }
    Ok(())
}

/// Returns the address to advertise for a listener when `advertised.listeners` is not set.
fn default_advertised_address(
    name: &str,
    bind: &HostPort,
    host_name: Option<&str>,
) -> Result<HostPort, Problem> {
    if !bind.is_wildcard() {
        return Ok(bind.clone());
    }
    match host_name {
        Some(host) if bind.host.is_empty() => Ok(HostPort { host: host.to_owned(), port: bind.port }),
        _ => Err((
            "advertised.listeners",
            format!(
                "{name} binds a wildcard address, which clients cannot connect to; set \
                 advertised.listeners, for example to {name}://localhost:{}",
                bind.port
            ),
        )),
    }
}

fn parse_endpoints(key: &'static str, texts: &[String]) -> Result<Vec<(String, HostPort)>, Problem> {
    let mut endpoints: Vec<(String, HostPort)> = Vec::new();
    for text in texts {
        let parsed =
            text.split_once("://").and_then(|(name, address)| Some((name, HostPort::parse(address)?)));
        let Some((name, address)) = parsed.filter(|(name, _)| !name.is_empty()) else {
            let problem = format!("cannot parse {text:?}; use NAME://host:port, with a port from 0 to 65535");
            return Err((key, problem));
        };
        let name = name.to_uppercase();
        if endpoints.iter().any(|(existing, _)| *existing == name) {
            let problem = format!("{name} is listed twice; every listener needs a unique name");
            return Err((key, problem));
        }
        endpoints.push((name, address));
    }
    if endpoints.is_empty() {
        return Err((key, "is empty; list at least one listener as NAME://host:port".to_owned()));
    }
    Ok(endpoints)
}

/// Checks that no two listeners share a port, unless one is IPv4 and the other is IPv6.
fn check_ports(endpoints: &[(String, HostPort)]) -> Result<(), Problem> {
    for (index, (name, address)) in endpoints.iter().enumerate() {
        for (other_name, other) in &endpoints[..index] {
            let families = (address.host.parse::<IpAddr>(), other.host.parse::<IpAddr>());
            let families_differ = matches!(families, (Ok(one), Ok(two)) if one.is_ipv4() != two.is_ipv4());
            if address.port != 0 && address.port == other.port && !families_differ {
                let problem = format!(
                    "{other_name} and {name} share port {}; give each listener its own port",
                    address.port
                );
                return Err(("listeners", problem));
            }
        }
    }
    Ok(())
}

/// Returns the security protocol of each listener that this node opens or connects to.
pub(super) fn protocols(
    settings: &ListenerSettings<'_>,
) -> Result<BTreeMap<String, SecurityProtocol>, Problem> {
    let key = "listener.security.protocol.map";
    let mut protocols = BTreeMap::new();
    for entry in settings.protocols.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((name, protocol)) = entry.rsplit_once(':') else {
            return Err((key, format!("cannot parse {entry:?}; use NAME:PROTOCOL")));
        };
        let protocol = match protocol.trim().to_uppercase().as_str() {
            "PLAINTEXT" => SecurityProtocol::Plaintext,
            "SSL" => SecurityProtocol::Ssl,
            "SASL_PLAINTEXT" => SecurityProtocol::SaslPlaintext,
            "SASL_SSL" => SecurityProtocol::SaslSsl,
            other => {
                return Err((
                    key,
                    format!(
                        "{other} is not a security protocol; allowed: PLAINTEXT, SSL, SASL_PLAINTEXT, \
                         SASL_SSL"
                    ),
                ));
            }
        };
        if protocols.insert(name.trim().to_uppercase(), protocol).is_some() {
            return Err((key, format!("{name} is mapped twice")));
        }
    }

    let controller_names: Vec<String> =
        settings.controller_names.iter().map(|name| name.to_uppercase()).collect();
    let outbound = if settings.is_broker_only { controller_names.first().cloned() } else { None };
    let names =
        parse_endpoints("listeners", &settings.listeners)?.into_iter().map(|(name, _)| name).chain(outbound);
    let mapped = names.map(|name| match protocols.get(&name) {
        Some(protocol) => Ok((name, *protocol)),
        // As in Kafka, controller listeners default to plaintext unless the map is set explicitly.
        None if controller_names.contains(&name) && !settings.has_explicit_protocols => {
            Ok((name, SecurityProtocol::Plaintext))
        }
        None => Err((
            key,
            format!(
                "has no protocol for listener {name}; add {name}:SASL_SSL, {name}:SASL_PLAINTEXT or {name}:SSL, or \
                 {name}:PLAINTEXT if anyone who can reach it may use it without logging in"
            ),
        )),
    });
    mapped.try_collect_ordered()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAP: &str = "SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT";

    fn list(text: &str) -> Vec<String> {
        text.split(',').map(str::to_owned).collect()
    }

    fn resolve(
        listeners: &str,
        advertised: Option<&str>,
        map: Option<&str>,
        controllers: &[&str],
    ) -> Result<(Vec<Listener>, Vec<Listener>), Problem> {
        resolve_listeners(&ListenerSettings {
            listeners: list(listeners),
            advertised: advertised.map(list),
            protocols: map.unwrap_or(MAP),
            has_explicit_protocols: map.is_some(),
            controller_names: controllers.iter().map(|name| (*name).to_owned()).collect(),
            is_broker_only: false,
            is_controller_only: false,
            host_name: Some("machine"),
        })
    }

    fn resolve_error(
        listeners: &str,
        advertised: Option<&str>,
        map: Option<&str>,
        controllers: &[&str],
    ) -> String {
        let (key, problem) =
            resolve(listeners, advertised, map, controllers).expect_err("the listeners are invalid");
        format!("{key}: {problem}")
    }

    fn describe(listeners: &[Listener]) -> Vec<String> {
        let advertised =
            |listener: &Listener| listener.advertised.as_ref().map_or("-".to_owned(), HostPort::to_string);
        listeners
            .iter()
            .map(|listener| format!("{}://{} as {}", listener.name, listener.bind, advertised(listener)))
            .collect()
    }

    #[test]
    fn host_and_port_are_parsed() {
        for (text, host, port) in [
            ("127.0.0.1:9092", "127.0.0.1", 9092),
            (":0", "", 0),
            ("[::1]:1", "::1", 1),
            ("[fe80::1%eth0]:2", "fe80::1%eth0", 2),
            ("a-b.c_d:65535", "a-b.c_d", 65535),
        ] {
            assert_eq!(HostPort::parse(text), Some(HostPort { host: host.to_owned(), port }), "{text}");
        }
        for text in ["", "a", "a:", "a:65536", "a:-1", "a:+1", "[::1:1", "[x]:1", "a b:1", "a/b:1"] {
            assert_eq!(HostPort::parse(text), None, "{text}");
        }
        assert!(HostPort::parse("[::]:1").is_some_and(|address| address.is_wildcard()));
        assert_eq!(HostPort::parse("[::1]:1").map(|address| address.to_string()).as_deref(), Some("[::1]:1"));
    }

    #[test]
    fn listeners_from_the_shipped_config_file_resolve() {
        let map = "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL";
        let (client_listeners, controller_listeners) = resolve(
            "PLAINTEXT://:9092,CONTROLLER://:9093",
            Some("PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093"),
            Some(map),
            &["CONTROLLER"],
        )
        .expect("resolves");
        assert_eq!(describe(&client_listeners), ["PLAINTEXT://:9092 as localhost:9092"]);
        let secured = map.replace("CONTROLLER:PLAINTEXT", "CONTROLLER:SSL");
        assert!(resolve("PLAINTEXT://a:1,CONTROLLER://a:2", None, Some(&secured), &["CONTROLLER"]).is_ok());
        assert_eq!(describe(&controller_listeners), ["CONTROLLER://:9093 as localhost:9093"]);
    }

    #[test]
    fn controller_listeners_follow_the_order_of_their_names() {
        let (_, listeners) =
            resolve("B://a:1,PLAINTEXT://a:2,A://a:3", None, None, &["A", "B"]).expect("resolves");
        assert_eq!(describe(&listeners), ["A://a:3 as -", "B://a:1 as -"]);
    }

    #[test]
    fn an_empty_host_is_advertised_as_the_host_name() {
        for advertised in [None, Some("PLAINTEXT://:9092")] {
            let (opened, _) = resolve("plaintext://:9092", advertised, None, &[]).expect("resolves");
            assert_eq!(describe(&opened), ["PLAINTEXT://:9092 as machine:9092"]);
        }
        assert_eq!(
            resolve_error("PLAINTEXT://0.0.0.0:9092", None, None, &[]),
            "advertised.listeners: PLAINTEXT binds a wildcard address, which clients cannot connect \
             to; set advertised.listeners, for example to PLAINTEXT://localhost:9092"
        );
        assert!(
            resolve_error("PLAINTEXT://:1", Some("PLAINTEXT://0.0.0.0:1"), None, &[])
                .contains("wildcard address")
        );
    }

    #[test]
    fn errors_explain_what_is_wrong() {
        assert!(
            resolve_error("PLAINTEXT://a", None, None, &[])
                .starts_with("listeners: cannot parse \"PLAINTEXT://a\"")
        );
        assert!(resolve_error("A://a:1,A://b:2", None, None, &[]).contains("A is listed twice"));
        assert!(
            resolve_error("A://a:1,B://b:1", None, Some("A:PLAINTEXT,B:PLAINTEXT"), &[])
                .contains("share port 1")
        );
        assert!(resolve_error("A://a:1", None, None, &[]).contains("A:PLAINTEXT if anyone"));
        assert!(
            resolve_error("A://a:1", None, Some("A:TLS"), &[]).contains("TLS is not a security protocol")
        );
        assert!(
            resolve_error("PLAINTEXT://a:1", Some("B://a:1"), None, &[]).contains("B is not in listeners")
        );
        assert!(resolve_error("C://a:1", None, None, &["C"]).contains("every listener is in"));
        assert!(resolve_error("PLAINTEXT://a:1", None, None, &["C"]).contains("C is not in listeners"));
    }

    #[test]
    fn a_listener_need_not_be_advertised() {
        let (opened, _) = resolve(
            "PLAINTEXT://a:1,B://b:2",
            Some("PLAINTEXT://x:9"),
            Some("PLAINTEXT:PLAINTEXT,B:PLAINTEXT"),
            &[],
        )
        .expect("resolves");
        assert_eq!(describe(&opened), ["PLAINTEXT://a:1 as x:9", "B://b:2 as -"]);
    }

    #[test]
    fn an_ipv4_and_an_ipv6_listener_may_share_a_port() {
        let both = "PLAINTEXT://127.0.0.1:1,B://[::1]:1";
        assert!(resolve(both, None, Some("PLAINTEXT:PLAINTEXT,B:PLAINTEXT"), &[]).is_ok());
    }
}
