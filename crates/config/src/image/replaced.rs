//! Decides which image a container's environment was written for. No other module guesses that.

use std::fmt;
use std::path::Path;

use super::mounts::Mounts;
use crate::sources::{BITNAMI_PREFIX, Sources};

/// The variable with which a user overrules the decision.
pub(super) const CHOICE: &str = "KLAMM_REPLACES";

/// The maker of the replaced image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vendor {
    /// Also Confluent, and any other whose image only turns `KAFKA_` variables into settings.
    Apache,
    Bitnami,
    Debezium,
    Wurstmeister,
}

/// The image that `klamm-kafka` replaces in this container.
pub(crate) struct ReplacedImage {
    pub(super) vendor: Vendor,
    pub(super) mounts: Mounts,
    reason: String,
}

impl ReplacedImage {
    /// An error consists of the name of a variable and the problem with it.
    pub fn detect(sources: &Sources) -> Result<Self, (String, String)> {
        let mounts = Mounts::read(sources);
        let evidence = Evidence { sources, mounts: &mounts };

        let (vendor, reason) = match sources.variable(CHOICE).map(str::trim).filter(|name| !name.is_empty()) {
            Some(name) => (parse_vendor(name)?, format!("{CHOICE} is set")),
            None => evidence.weigh(),
        };
        Ok(Self { vendor, mounts, reason })
    }

    /// Returns whether the container's name is the default address, as in Bitnami's and Debezium's images. A variable alone is too
    /// weak a sign of those to cut off the clients of a published port.
    pub(super) fn advertises_host_name(&self) -> bool {
        let data = match self.vendor {
            Vendor::Bitnami => "/bitnami/kafka/data",
            Vendor::Debezium => "/kafka/data",
            Vendor::Apache | Vendor::Wurstmeister => return false,
        };
        self.mounts.volume_of(Path::new(data)).is_some()
    }
}

impl fmt::Display for ReplacedImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, because {}", self.vendor, self.reason)
    }
}

impl fmt::Display for Vendor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Apache => "Apache's or Confluent's image",
            Self::Bitnami => "Bitnami's image",
            Self::Debezium => "Debezium's image",
            Self::Wurstmeister => "wurstmeister/kafka",
        })
    }
}

fn parse_vendor(name: &str) -> Result<Vendor, (String, String)> {
    match name.to_lowercase().as_str() {
        "apache" | "confluent" => Ok(Vendor::Apache),
        "bitnami" => Ok(Vendor::Bitnami),
        "debezium" => Ok(Vendor::Debezium),
        "wurstmeister" => Ok(Vendor::Wurstmeister),
        _ => {
            let allowed = "apache, bitnami, confluent, debezium, wurstmeister";
            Err((CHOICE.to_owned(), format!("{name:?} is not allowed; allowed: {allowed}")))
        }
    }
}

/// Each method returns a reason to choose an image, if there is one.
struct Evidence<'a> {
    sources: &'a Sources,
    mounts: &'a Mounts,
}

impl Evidence<'_> {
    /// People copy variables from the examples of other images, so those without which an image would not start come first.
    fn weigh(&self) -> (Vendor, String) {
        let reasons = [
            (Vendor::Bitnami, self.bitnami_quorum()),
            (Vendor::Debezium, self.debezium()),
            (Vendor::Apache, self.variable(&["KAFKA_CONTROLLER_LISTENER_NAMES"])),
            (Vendor::Bitnami, self.bitnami_settings()),
            (Vendor::Bitnami, self.bitnami_hint().filter(|_| !self.has_plain_security_settings())),
            (Vendor::Wurstmeister, self.wurstmeister()),
        ];
        let first = reasons.into_iter().find_map(|(vendor, reason)| Some((vendor, reason?)));
        first.unwrap_or_else(|| (Vendor::Apache, "nothing points to another image".to_owned()))
    }

    /// A file that has a whole quorum in both forms has usually been converted from Bitnami's image, and its volume with it.
    fn bitnami_quorum(&self) -> Option<String> {
        let plain = ["KAFKA_CONTROLLER_LISTENER_NAMES", "KAFKA_PROCESS_ROLES", "KAFKA_LISTENERS"];
        let is_converted = plain.iter().all(|name| self.is_set(name)) && self.bitnami_volume().is_none();
        self.variable(&["KAFKA_CFG_CONTROLLER_LISTENER_NAMES"]).filter(|_| !is_converted)
    }

    /// Bitnami's older images also read `KAFKA_ZOOKEEPER_CONNECT`, but needed one of their own variables for any listener.
    fn bitnami_settings(&self) -> Option<String> {
        let required = self.variable(&[
            "KAFKA_CFG_ZOOKEEPER_CONNECT",
            "KAFKA_CFG_LISTENERS",
            "KAFKA_CFG_ADVERTISED_LISTENERS",
        ]);
        let is_other_image = self.is_set("KAFKA_ZOOKEEPER_CONNECT") && self.bitnami_hint().is_none();
        let any = self.sources.environment.iter().find(|(name, _)| name.starts_with(BITNAMI_PREFIX));
        required.or(any.filter(|_| !is_other_image).map(|(name, _)| format!("{name} is set")))
    }

    fn bitnami_hint(&self) -> Option<String> {
        let file = self.sources.file.as_ref().filter(|(name, _)| name.contains("/bitnami/"));
        self.bitnami_volume()
            .or(file.map(|(name, _)| format!("{name} is the configuration")))
            .or(self.variable(&["ALLOW_PLAINTEXT_LISTENER", "KAFKA_ENABLE_KRAFT"]))
    }

    fn bitnami_volume(&self) -> Option<String> {
        let point = self.mounts.volume_of(Path::new("/bitnami/kafka/data"))?;
        Some(format!("a volume is mounted at {}", point.display()))
    }

    /// Bitnami's image reads none of these, and its defaults for TLS and SASL would conflict with them.
    fn has_plain_security_settings(&self) -> bool {
        let prefixes = ["KAFKA_SSL_KEY", "KAFKA_SASL_", "KAFKA_LISTENER_NAME_"];
        self.sources
            .environment
            .iter()
            .any(|(name, _)| prefixes.iter().any(|prefix| name.starts_with(prefix)))
    }

    fn debezium(&self) -> Option<String> {
        let has_own_mode =
            ["KAFKA_PROCESS_ROLES", "KAFKA_ZOOKEEPER_CONNECT"].iter().any(|name| self.is_set(name));
        self.variable(&["NODE_ROLE", "ZOOKEEPER_CONNECT", "NODE_ID", "BROKER_ID"])
            .or(self.volume("/kafka/data"))
            .filter(|_| !has_own_mode && !self.sources.has_bitnami_variables())
    }

    fn wurstmeister(&self) -> Option<String> {
        self.variable(&["KAFKA_ADVERTISED_HOST_NAME", "KAFKA_CREATE_TOPICS"]).or(self.volume("/kafka"))
    }

    fn variable(&self, names: &[&str]) -> Option<String> {
        names.iter().find(|name| self.is_set(name)).map(|name| format!("{name} is set"))
    }

    fn volume(&self, point: &str) -> Option<String> {
        self.mounts.has_volume_at(point).then(|| format!("a volume is mounted at {point}"))
    }

    fn is_set(&self, name: &str) -> bool {
        self.sources.variable(name).is_some_and(|value| !value.is_empty())
    }
}
