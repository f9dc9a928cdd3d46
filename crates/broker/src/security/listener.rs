//! Builds a listener's server-side and client-side TLS and SASL state from its settings, or returns a
//! one-line error.
//!
//! **Invariant:** a setting that Klamm does not support is an error. It never results in a less secure
//! listener.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::config::broker_definition;
use klamm_cluster::image::{Incarnation, ScramCredential};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::WallMs;
use klamm_security::acl::Asker;
use klamm_security::jaas::{self, Module, OAUTHBEARER_MODULE, PLAIN_MODULE, SCRAM_MODULE};
use klamm_security::mapping::MappingRules;
use klamm_security::rustls::{ClientConfig, ServerConfig};
use klamm_security::sasl::{Login, Mechanism};
use klamm_security::stores::Store;
use klamm_security::tls::{Ciphers, Identity, OwnCertificateError, Roles};

use super::keys::{Keys, SecurityError};
use crate::config::{SecurityProtocol, decode_text, placeholders};

const CLIENT_AUTH: &str = "ssl.client.auth";
const JAAS: &str = "sasl.jaas.config";
const KEY_STORE: &str = "ssl.keystore.location";
const TRUST_STORE: &str = "ssl.truststore.location";
const SERVED: &str = "the supported mechanisms are PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER";
/// Kafka's own classes whose behaviour is built into Klamm.
const OAUTH_PACKAGE: &str = "org.apache.kafka.common.security.oauthbearer.";
const OAUTH_CLASSES: [&str; 3] =
    ["OAuthBearerValidatorCallbackHandler", "OAuthBearerLoginCallbackHandler", "BrokerJwtValidator"];
/// The settings that name a class that would change how authentication works.
const CLASSES_OF_SASL: [&str; 4] = [
    "sasl.client.callback.handler.class",
    "sasl.login.callback.handler.class",
    "sasl.login.class",
    "sasl.server.callback.handler.class",
];

/// How this node uses a listener.
pub(super) struct Uses {
    pub(super) protocol: SecurityProtocol,
    /// `Some` if this node opens the listener. The value is true if it is reachable only from this machine.
    pub(super) opens: Option<bool>,
    /// `Some` if this node connects to the same listener on other nodes. The value is the config key that
    /// selects the SASL mechanism.
    pub(super) connects: Option<&'static str>,
    /// The host name that other nodes expect in this node's certificate.
    pub(super) host_for_nodes: Option<String>,
}

/// The TLS and SASL state of one listener. A reload replaces it atomically.
#[derive(Default)]
pub(crate) struct ListenerSecurity {
    pub(super) identity: Option<Identity>,
    pub(super) server: Option<Arc<ServerConfig>>,
    pub(crate) client: Option<Arc<ClientConfig>>,
    /// Like `client`, but without this node's certificate, for connections made on behalf of a user.
    pub(crate) visitor: Option<Arc<ClientConfig>>,
    /// Whether clients must present a certificate.
    pub(crate) wants_certificate: bool,
    /// The rules that map a certificate to a principal, if certificates identify clients.
    pub(super) rules: Option<MappingRules>,
    /// The enabled SASL mechanisms. Empty if the listener does not use SASL.
    pub(crate) mechanisms: Vec<Mechanism>,
    pub(super) plain_users: BTreeMap<String, String>,
    /// A user that exists both before and after a reload keeps the same incarnation.
    pub(super) plain_incarnations: BTreeMap<String, Incarnation>,
    /// `connections.max.reauth.ms`, by mechanism name, for the mechanisms that set it.
    pub(super) session_ms_max: BTreeMap<&'static str, u64>,
    /// The credentials with which this node authenticates to other nodes.
    pub(crate) login: Option<Login>,
    /// The server-side SCRAM credential that corresponds to `credentials`.
    pub(super) own_credential: Option<ScramCredential>,
    pub(super) frame_bytes_max: usize,
    /// Logged when the node starts.
    pub(super) warning: Option<String>,
}

impl ListenerSecurity {
    /// Builds the state. This may block, because opening a key store takes milliseconds.
    pub(super) fn new(keys: &Keys, uses: &Uses, now: WallMs, random: u128) -> Result<Self, SecurityError> {
        let mut this = Self::default();
        if uses.protocol != SecurityProtocol::Plaintext || keys.get("authorizer.class.name").is_some() {
            refuse_unless_default(keys, "principal.builder.class")?;
        }
        if uses.protocol.has_tls() {
            this.add_tls(keys, uses, now)?;
        }
        if uses.protocol.has_sasl() {
            this.add_sasl(keys, uses, random)?;
        }
        Ok(this)
    }

    /// Returns the principal as which other nodes authenticate this node.
    pub(super) fn own_principal(&self) -> String {
        let by_certificate = || self.rules.as_ref()?.name_of(&self.identity.as_ref()?.certificate.subject);
        let name = self.login.as_ref().map(|login| login.user.clone()).or_else(by_certificate);
        name.map_or_else(|| Asker::ANONYMOUS.to_owned(), |name| format!("User:{name}"))
    }

    /// Checks that `next` may replace `self`. Clients and ACLs identify a certificate by its names, so a
    /// renewal must keep them.
    pub(super) fn check_successor(&self, next: &Self, keys: &Keys) -> Result<(), SecurityError> {
        let Some((old, new)) = self.identity.as_ref().zip(next.identity.as_ref()) else { return Ok(()) };
        let old = &old.certificate;
        let new = &new.certificate;
        let problem = if old.subject != new.subject && !keys.is("ssl.allow.dn.changes", "true") {
            format!(
                "the subject changed from {} to {}; restart the node, and set ssl.allow.dn.changes to \
                 allow such changes in future",
                old.subject, new.subject
            )
        } else if !old.names.is_subset(&new.names) && !keys.is("ssl.allow.san.changes", "true") {
            format!(
                "the subject alternative names changed from {:?} to {:?}; restart the node, and set \
                 ssl.allow.san.changes to allow such changes in future",
                old.names, new.names
            )
        } else {
            return Ok(());
        };
        Err(keys.error(KEY_STORE, problem))
    }

    fn add_tls(&mut self, keys: &Keys, uses: &Uses, now: WallMs) -> Result<(), SecurityError> {
        refuse_unless_default(keys, "ssl.engine.factory.class")?;
        let ciphers = Ciphers::new(&keys.list("ssl.enabled.protocols"), &keys.list("ssl.cipher.suites"));
        let ciphers = ciphers.map_err(|(key, problem)| keys.error(key, problem))?;
        let key_password = keys.get("ssl.key.password").or(keys.get("ssl.keystore.password")).or(Some(""));
        self.identity = store(keys, "keystore", &["key", "certificate.chain"], key_password, |store| {
            Identity::of(&store, now)
        })?;
        let trusted = store(keys, "truststore", &["certificates"], None, Ok)?;
        // A trust store is required. Without one, Java would trust every public CA.
        let trust = |what: &str| {
            trusted.as_ref().ok_or_else(|| {
                keys.error(
                    TRUST_STORE,
                    format!("is missing; specify the CA that signs the certificates of {what}"),
                )
            })
        };
        let unusable = |error| keys.error(TRUST_STORE, error);
        let checks_name = keys.get("ssl.endpoint.identification.algorithm").is_some();
        // As in Kafka, a SASL_SSL listener ignores ssl.client.auth unless it has the listener's prefix.
        let wish = if uses.protocol.has_sasl() { keys.own(CLIENT_AUTH) } else { keys.get(CLIENT_AUTH) };
        let wish = wish.filter(|wish| !wish.eq_ignore_ascii_case("none"));
        if uses.opens.is_some() {
            let identity = self
                .identity
                .as_ref()
                .ok_or_else(|| keys.error(KEY_STORE, "is missing; TLS needs a key and its certificate"))?;
            let clients = match wish {
                Some(wish) => Some((trust("clients")?, !wish.eq_ignore_ascii_case("requested"))),
                None => None,
            };
            self.wants_certificate = clients.is_some_and(|(_, is_required)| is_required);
            self.visitor =
                trusted.as_ref().and_then(|trusted| ciphers.client(None, trusted, checks_name).ok());
            self.server = Some(ciphers.server(identity, clients).map_err(unusable)?);
            if clients.is_some() && !uses.protocol.has_sasl() {
                let key = "ssl.principal.mapping.rules";
                self.rules = Some(
                    MappingRules::parse(keys.get(key).unwrap_or("DEFAULT"))
                        .map_err(|why| keys.error(key, why))?,
                );
            }
        }
        if uses.connects.is_some() {
            self.client = Some(
                ciphers
                    .client(self.identity.as_ref(), trust("the other nodes")?, checks_name)
                    .map_err(unusable)?,
            );
            let roles = Roles {
                is_server: uses.opens.is_some(),
                server_name: uses.host_for_nodes.as_deref().filter(|_| checks_name),
                is_client: wish.is_some(),
            };
            let trusted = trust("the other nodes")?;
            match self.identity.as_ref().map_or(Ok(()), |own| ciphers.verify_own(own, trusted, roles, now)) {
                Ok(()) => {}
                Err(doubt @ OwnCertificateError::SelfSigned) => {
                    self.warning = Some(keys.error(KEY_STORE, doubt).to_string());
                }
                Err(why) => {
                    return Err(
                        keys.error(KEY_STORE, format!("other nodes will reject this certificate: {why}"))
                    );
                }
            }
        }
        Ok(())
    }

    fn add_sasl(&mut self, keys: &Keys, uses: &Uses, random: u128) -> Result<(), SecurityError> {
        let named = |key, name: &str| {
            Mechanism::named(name).ok_or_else(|| keys.error(key, format!("contains {name:?}; {SERVED}")))
        };
        if let Some(is_loopback) = uses.opens {
            let key = "sasl.enabled.mechanisms";
            for name in keys.get(key).unwrap_or_default().split(',') {
                let mechanism = named(key, name.trim())?;
                let options = options(keys, mechanism)?;
                if mechanism == Mechanism::Plain {
                    self.plain_users = plain_users(keys, options, is_loopback || uses.protocol.has_tls())?;
                    let incarnations =
                        self.plain_users.keys().map(|user| (user.clone(), Incarnation::default()));
                    self.plain_incarnations = incarnations.collect_ordered();
                }
                self.mechanisms.push(mechanism);
                let session_ms = keys
                    .get(&keys.of_mechanism(mechanism, "connections.max.reauth.ms"))
                    .and_then(|text| text.parse().ok());
                self.session_ms_max
                    .extend(session_ms.filter(|ms| *ms > 0).map(|ms: u64| (mechanism.name(), ms)));
            }
            self.frame_bytes_max =
                keys.get("sasl.server.max.receive.size").and_then(|text| text.parse().ok()).unwrap_or(0);
        }
        if let Some(key) = uses.connects {
            let mechanism = named(key, keys.get(key).unwrap_or_default())?;
            if mechanism == Mechanism::OAuthBearer {
                return Err(keys.error(
                    key,
                    "nodes cannot fetch OAuth tokens; use SCRAM or PLAIN between nodes, which can be \
                     enabled alongside OAUTHBEARER for clients",
                ));
            }
            let mut options = options(keys, mechanism)?;
            let (user, password) =
                options.remove("username").zip(options.remove("password")).ok_or_else(|| {
                    jaas_error(
                        keys,
                        mechanism,
                        "must contain the username and password with which this node authenticates to \
                         other nodes",
                    )
                })?;
            if let Mechanism::Scram(hash) = mechanism {
                self.own_credential = Some(hash.credential_of(&password, random));
            }
            self.login = Some(Login { mechanism, user, password });
        }
        Ok(())
    }
}

/// Loads the store `ssl.KIND.*`, from a file or from the `inline` keys, and passes it to `convert`.
fn store<T>(
    keys: &Keys,
    kind: &str,
    inline: &[&str],
    key_password: Option<&str>,
    take: impl FnOnce(Store) -> Result<T, String>,
) -> Result<Option<T>, SecurityError> {
    let key = |last: &str| format!("ssl.{kind}.{last}");
    let texts: Vec<&str> = inline.iter().filter_map(|last| keys.get(&key(last))).collect();
    let joined = texts.join("\n");
    let (blamed, place, bytes) = match (keys.get(&key("location")), texts.len()) {
        (None, 0) => return Ok(None),
        (Some(path), 0) => (key("location"), format!("{path}: "), keys.file(&key("location"), path)?),
        (None, count) if count == inline.len() => (key(inline[0]), String::new(), joined.as_bytes()),
        (None, _) => {
            return Err(keys.error(
                &key(inline[0]),
                "must be set together with ssl.keystore.certificate.chain; set both",
            ));
        }
        (Some(_), _) => {
            return Err(keys.error(
                &key("location"),
                format!("cannot be set together with {}; remove one of them", key(inline[0])),
            ));
        }
    };
    let store =
        Store::read(bytes, keys.get(&key("password")), key_password).map_err(|error| error.to_string());
    store.and_then(take).map(Some).map_err(|why| keys.error(&blamed, format!("{place}{why}")))
}

fn plain_users(
    keys: &Keys,
    options: BTreeMap<String, String>,
    is_private: bool,
) -> Result<BTreeMap<String, String>, SecurityError> {
    let allow = "klamm.sasl.plain.allow.cleartext";
    if !is_private && !keys.is(allow, "true") {
        let problem = format!(
            "PLAIN would send passwords over the network in clear text; use SASL_SSL or SCRAM, or set \
             {allow}=true"
        );
        return Err(keys.error("sasl.enabled.mechanisms", problem));
    }
    let users = options
        .into_iter()
        .filter_map(|(key, password)| Some((key.strip_prefix("user_")?.to_owned(), password)));
    let users: BTreeMap<_, _> = users.collect_ordered();
    if users.is_empty() {
        return Err(jaas_error(
            keys,
            Mechanism::Plain,
            format!("defines no user; use {PLAIN_MODULE} required user_NAME=\"PASSWORD\";"),
        ));
    }
    Ok(users)
}

/// Returns the JAAS options for a mechanism, from the listener's `sasl.jaas.config` or else from the JAAS
/// file.
pub(super) fn options(keys: &Keys, mechanism: Mechanism) -> Result<BTreeMap<String, String>, SecurityError> {
    let prefix = format!("{}.", mechanism.name().to_lowercase());
    let validator = (mechanism == Mechanism::OAuthBearer).then_some("sasl.oauthbearer.jwt.validator.class");
    CLASSES_OF_SASL
        .into_iter()
        .chain(validator)
        .try_for_each(|key| refuse_unless_default(keys, &keys.of_mechanism(mechanism, key)))?;
    let modules: Vec<Module> = match (keys.own(&format!("{prefix}{JAAS}")), &keys.jaas_file) {
        (Some(text), _) if placeholders(text).next().is_some() => {
            return Err(jaas_error(
                keys,
                mechanism,
                "contains a placeholder, but placeholders are resolved only at startup; specify the \
                 value itself, or set it in server.properties and restart the node",
            ));
        }
        (Some(text), _) => jaas::parse(text).map_err(|error| jaas_error(keys, mechanism, error))?,
        (None, Some(path)) => {
            let sections = jaas::parse_file(&decode_text(keys.file("KAFKA_OPTS", path)?));
            let mut sections =
                sections.map_err(|error| keys.error("KAFKA_OPTS", format!("{path} {error}")))?;
            let own = sections.remove(&format!("{}.KafkaServer", keys.name.to_lowercase()));
            let mut modules = own.or_else(|| sections.remove("KafkaServer")).unwrap_or_default();
            for (option, value) in modules.iter_mut().flat_map(|module| &mut module.options) {
                *value = jaas::expand(value, &keys.java_properties)
                    .map_err(|error| keys.error("KAFKA_OPTS", format!("{path}: {option} {error}")))?;
            }
            modules
        }
        (None, None) => Vec::new(),
    };
    let class = match mechanism {
        Mechanism::Plain => PLAIN_MODULE,
        Mechanism::Scram(_) => SCRAM_MODULE,
        Mechanism::OAuthBearer => OAUTHBEARER_MODULE,
    };
    if let Some(other) = modules
        .iter()
        .find(|module| ![PLAIN_MODULE, SCRAM_MODULE, OAUTHBEARER_MODULE].contains(&module.class.as_str()))
    {
        return Err(jaas_error(
            keys,
            mechanism,
            format!("Klamm does not support the class {}; use {class}", other.class),
        ));
    }

    Ok(modules
        .into_iter()
        .find(|module| module.class == class)
        .map(|module| module.options)
        .unwrap_or_default())
}

fn jaas_error(keys: &Keys, mechanism: Mechanism, problem: impl ToString) -> SecurityError {
    SecurityError {
        key: keys.prefixed(&format!("{}.{JAAS}", mechanism.name().to_lowercase())),
        problem: problem.to_string(),
    }
}

/// Rejects a class setting unless it names the default or a built-in class. `key` may have a mechanism
/// prefix.
fn refuse_unless_default(keys: &Keys, key: &str) -> Result<(), SecurityError> {
    let default = broker_definition(&keys.prefixed(key)).and_then(|it| it.default);
    let is_built_in = |class: &str| {
        class
            .strip_prefix(OAUTH_PACKAGE)
            .is_some_and(|name| OAUTH_CLASSES.contains(&name.trim_start_matches("secured.")))
    };
    match keys.get(key).filter(|class| Some(*class) != default && !is_built_in(class)) {
        None => Ok(()),
        Some(class) => Err(keys.error(
            key,
            format!(
                "Klamm does not support the class {class}; remove the setting if the default is sufficient"
            ),
        )),
    }
}
