//! `max.connections.per.ip.overrides`: connection limits for individual addresses.
//!
//! When the setting changes, host names are resolved in a background task, so that a slow name server does
//! not delay connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;

use klamm_host::Host;

/// The current value of the setting, by address.
#[derive(Debug, Default)]
pub(crate) struct IpOverrides {
    current: Arc<ArcSwap<ParsedOverrides>>,
}

#[derive(Debug, Default)]
struct ParsedOverrides {
    text: String,
    by_ip: BTreeMap<IpAddr, usize>,
}

impl IpOverrides {
    /// Returns the limit for `ip` according to `text`, the value of the setting, or `None` if `ip` has no
    /// override.
    pub(crate) fn count_max(&self, host: &Host, text: &str, ip: IpAddr) -> Option<usize> {
        if self.current.load().text != text {
            self.update(host, text);
        }
        self.current.load().by_ip.get(&ip).copied()
    }

    fn update(&self, host: &Host, text: &str) {
        let mut by_ip = BTreeMap::new();
        let mut names = Vec::new();
        for (name, count) in text.split(',').filter_map(|entry| entry.rsplit_once(':')) {
            let Ok(count) = count.trim().parse() else { continue };
            let name = name.trim().trim_matches(['[', ']']);
            match name.parse::<IpAddr>() {
                Ok(ip) => {
                    by_ip.insert(ip.to_canonical(), count);
                }
                Err(_) => names.push((name.to_owned(), count)),
            }
        }

        self.current.store(Arc::new(ParsedOverrides { text: text.to_owned(), by_ip: by_ip.clone() }));
        if names.is_empty() {
            return;
        }

        let current = self.current.clone();
        let resolver = host.clone();
        let text = text.to_owned();
        host.spawn("names", async move {
            for (name, count) in names {
                match resolver.resolve(&name).await {
                    Ok(addresses) => by_ip.extend(addresses.into_iter().map(|ip| (ip.to_canonical(), count))),
                    Err(error) => tracing::warn!(
                        name, %error, "max.connections.per.ip.overrides: cannot resolve the host name, so its limit \
                             does not apply"
                    ),
                }
            }

            if current.load().text == text {
                current.store(Arc::new(ParsedOverrides { text, by_ip }));
            }
        });
    }
}
