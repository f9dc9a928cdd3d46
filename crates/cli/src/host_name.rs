//! Looks up the host name under which other machines can reach this one.
#![allow(
    clippy::disallowed_methods,
    reason = "this code is never simulated, and a DNS lookup needs a real thread and timeout"
)]

use std::net::ToSocketAddrs as _;
use std::sync::mpsc;
use std::time::Duration;

/// The DNS lookup timeout. An unresponsive name server must not delay startup.
const LOOKUP_MS_MAX: u64 = 1_000;

/// Returns the fully qualified host name, resolved as Java does. Falls back to the unqualified name.
pub fn canonical() -> Option<String> {
    let short_name = rustix::system::uname().nodename().to_str().ok()?.to_owned();
    let (sender, receiver) = mpsc::channel();
    let name = short_name.clone();
    std::thread::spawn(move || {
        // The caller may have timed out already.
        let _ = sender.send(resolve_canonical_name(&name));
    });
    let canonical_name = receiver.recv_timeout(Duration::from_millis(LOOKUP_MS_MAX)).ok().flatten();
    Some(canonical_name.unwrap_or(short_name))
}

/// Resolves `name` to an address, and then resolves that address back to a name.
fn resolve_canonical_name(name: &str) -> Option<String> {
    let address = (name, 0).to_socket_addrs().ok()?.next()?.ip();
    // The reverse lookup returns the address itself if the address has no name.
    dns_lookup::lookup_addr(&address).ok().filter(|resolved| resolved.parse::<std::net::IpAddr>().is_err())
}
