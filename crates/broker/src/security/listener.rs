//! Builds a listener's server-side and client-side TLS and SASL state from its settings, or returns a
//! one-line error.
//!
//! **Invariant:** a setting that Klamm does not support is an error. It never results in a less secure
//! listener.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use klamm_cluster::image::{Incarnation, ScramCredential};
use klamm_config::{TokenRequest, decode_text, has_intended_placeholder};
use klamm_kerberos::Initiator;
use klamm_protocol::time::WallMs;
use klamm_security::acl::ClientIdentity;
use klamm_security::jaas::{
    self, KERBEROS_MODULE, LoginModule, OAUTHBEARER_MODULE, PLAIN_MODULE, SCRAM_MODULE,
};
use klamm_security::mapping::MappingRules;
use klamm_security::rustls::{ClientConfig, ServerConfig};
use klamm_security::sasl::{Mechanism, SaslCredentials};
use klamm_security::stores::Store;
use klamm_security::tls::{CertificateRoles, Identity, OwnCertificateError};
use klamm_util::ordered::CollectOrdered;

use super::kerberos::{self, KerberosService};
use super::keys::{SecurityConfigs, SecurityError};
use super::own_token::TokenLogin;
use super::support::{ListenerUsage, ciphers, enabled_mechanisms, outbound_mechanism, unsupported_settings};

const CLIENT_AUTH: &str = "ssl.client.auth";
const JAAS: &str = "sasl.jaas.config";
const KEY_STORE: &str = "ssl.keystore.location";
const TRUST_STORE: &str = "ssl.truststore.location";

/// The TLS and SASL state of one listener. A reload replaces it atomically.
#[derive(Default)]
pub(crate) struct ListenerSecurity {
    pub(super) identity: Option<Identity>,
    pub(super) server: Option<Arc<ServerConfig>>,
    pub(crate) client: Option<Arc<ClientConfig>>,
    /// Like `client`, but without this node's certificate, for connections made on behalf of a user.
    pub(crate) user_client: Option<Arc<ClientConfig>>,
    /// Whether clients must present a certificate.
    pub(crate) requires_certificate: bool,
    /// The rules that map a certificate to a principal, if certificates identify clients.
    pub(super) principal_rules: Option<MappingRules>,
    /// The enabled SASL mechanisms. Empty if the listener does not use SASL.
    pub(crate) mechanisms: Vec<Mechanism>,
    pub(super) plain_users: BTreeMap<String, String>,
    /// A user that exists both before and after a reload keeps the same incarnation.
    pub(super) plain_incarnations: BTreeMap<String, Incarnation>,
    /// `connections.max.reauth.ms`, by mechanism name, for the mechanisms that set it.
    pub(super) session_ms_max: BTreeMap<&'static str, u64>,
    /// The credentials with which this node authenticates to other nodes.
    pub(super) credentials: Option<SaslCredentials>,
    /// Takes the place of `credentials` with OAUTHBEARER.
    pub(super) token_login: Option<Arc<TokenLogin>>,
    /// Takes the place of `credentials` with GSSAPI.
    pub(super) initiator: Option<Arc<Initiator>>,
    /// Present if GSSAPI is enabled.
    pub(super) kerberos: Option<Arc<KerberosService>>,
    /// Names the JAAS options of Strimzi that have no effect.
    pub(super) strimzi_warning: Option<String>,
    /// The server-side SCRAM credential that corresponds to `credentials`.
    pub(super) own_credential: Option<ScramCredential>,
    pub(super) frame_bytes_max: usize,
    /// Set if this node's certificate is self-signed, and missing from its own trust store.
    pub(super) warning: Option<String>,
}

impl ListenerSecurity {
    /// Builds the state. This may block, because opening a key store takes milliseconds.
    pub(super) fn new(
        configs: &SecurityConfigs,
        usage: &ListenerUsage,
        now: WallMs,
        random: u128,
    ) -> Result<Self, SecurityError> {
        let mut this = Self::default();
        if let Some(error) = unsupported_settings(configs, usage).into_iter().next() {
            return Err(error);
        }
        if usage.protocol.has_tls() {
            this.add_tls(configs, usage, now)?;
        }
        if usage.protocol.has_sasl() {
            this.add_sasl(configs, usage, random)?;
        }
        if this.mechanisms.contains(&Mechanism::OAuthBearer) {
            this.strimzi_warning =
                super::strimzi::check_options(configs, &jaas_options(configs, Mechanism::OAuthBearer)?)?;
        }
        Ok(this)
    }

    /// Returns the principal as which other nodes authenticate this node.
    pub(super) fn own_principal(&self) -> String {
        let by_certificate =
            || self.principal_rules.as_ref()?.user_name(&self.identity.as_ref()?.certificate.subject);
        let by_ticket = || self.initiator.as_ref().and(self.kerberos.as_ref())?.own_user().ok();
        let name = self
            .credentials
            .as_ref()
            .map(|credentials| credentials.user.clone())
            .or_else(by_ticket)
            .or_else(by_certificate);
        name.map_or_else(|| ClientIdentity::ANONYMOUS.to_owned(), |name| format!("User:{name}"))
    }

    /// Checks that `next` may replace `self`. Clients and ACLs identify a certificate by its names, so a
    /// renewal must keep them.
    pub(super) fn check_replacement(
        &self,
        next: &Self,
        configs: &SecurityConfigs,
    ) -> Result<(), SecurityError> {
        let Some((old, new)) = self.identity.as_ref().zip(next.identity.as_ref()) else { return Ok(()) };
        let old = &old.certificate;
        let new = &new.certificate;
        let problem = if old.subject != new.subject && !configs.is("ssl.allow.dn.changes", "true") {
            format!(
                "the subject changed from {} to {}; restart the node, and set ssl.allow.dn.changes to \
                 allow such changes in future",
                old.subject, new.subject
            )
        } else if !old.names.is_subset(&new.names) && !configs.is("ssl.allow.san.changes", "true") {
            format!(
                "the subject alternative names changed from {:?} to {:?}; restart the node, and set \
                 ssl.allow.san.changes to allow such changes in future",
                old.names, new.names
            )
        } else {
            return Ok(());
        };
        Err(configs.error(KEY_STORE, problem))
    }

    /// Rejects the step from a certificate that this node trusts to a self-signed one that it does not, which would cut it off
    /// from nodes with the same trust store.
    pub(super) fn check_still_trusted(
        &self,
        next: &Self,
        configs: &SecurityConfigs,
    ) -> Result<(), SecurityError> {
        let identities = self.identity.as_ref().zip(next.identity.as_ref());
        let is_unchanged = identities.is_none_or(|(old, new)| old.has_chain_of(new));
        if is_unchanged || self.warning.is_some() || next.warning.is_none() {
            return Ok(());
        }
        let problem = "this listener's trust store lacks the certificate, so nodes with the same trust store would \
                       reject it; add it to the trust store of every node first, including this one";
        Err(configs.error(KEY_STORE, problem))
    }

    fn add_tls(
        &mut self,
        configs: &SecurityConfigs,
        usage: &ListenerUsage,
        now: WallMs,
    ) -> Result<(), SecurityError> {
        let ciphers = ciphers(configs)?;
        let key_password =
            configs.get("ssl.key.password").or(configs.get("ssl.keystore.password")).or(Some(""));
        self.identity =
            load_store(configs, "keystore", &["key", "certificate.chain"], key_password, |store| {
                Identity::from_store(&store, now)
            })?;
        let trusted = load_store(configs, "truststore", &["certificates"], None, Ok::<_, !>)?;

        // A trust store is required. Without one, Java would trust every public CA.
        let trust = |peers: &str| {
            trusted.as_ref().ok_or_else(|| {
                configs.error(
                    TRUST_STORE,
                    format!("is missing; specify the CA that signs the certificates of {peers}"),
                )
            })
        };
        let unusable = |error| configs.error(TRUST_STORE, error);
        let verify_host_name = configs.get("ssl.endpoint.identification.algorithm").is_some();

        // As in Kafka, a SASL_SSL listener ignores ssl.client.auth unless it has the listener's prefix.
        let client_auth = if usage.protocol.has_sasl() {
            configs.listener_override(CLIENT_AUTH)
        } else {
            configs.get(CLIENT_AUTH)
        };
        let client_auth = client_auth.filter(|client_auth| !client_auth.eq_ignore_ascii_case("none"));

        if usage.opens.is_some() {
            let identity = self
                .identity
                .as_ref()
                .ok_or_else(|| configs.error(KEY_STORE, "is missing; TLS needs a key and its certificate"))?;
            let clients = match client_auth {
                Some(client_auth) => {
                    Some((trust("clients")?, !client_auth.eq_ignore_ascii_case("requested")))
                }
                None => None,
            };

            self.requires_certificate = clients.is_some_and(|(_, is_required)| is_required);
            self.user_client =
                trusted.as_ref().and_then(|trusted| ciphers.client(None, trusted, verify_host_name).ok());
            self.server = Some(ciphers.server(identity, clients).map_err(unusable)?);
            if clients.is_some() && !usage.protocol.has_sasl() {
                let key = "ssl.principal.mapping.rules";
                self.principal_rules = Some(
                    MappingRules::parse(configs.get(key).unwrap_or("DEFAULT"))
                        .map_err(|reason| configs.error(key, reason))?,
                );
            }
        }

        if usage.connects.is_some() {
            self.client = Some(
                ciphers
                    .client(self.identity.as_ref(), trust("the other nodes")?, verify_host_name)
                    .map_err(unusable)?,
            );

            let roles = CertificateRoles {
                is_server: usage.opens.is_some(),
                server_name: usage.advertised_host.as_deref().filter(|_| verify_host_name),
                is_client: client_auth.is_some(),
            };
            let trusted = trust("the other nodes")?;
            match self
                .identity
                .as_ref()
                .map_or(Ok(()), |identity| ciphers.verify_own(identity, trusted, roles, now))
            {
                Ok(()) => {}
                Err(warning @ OwnCertificateError::SelfSigned) => {
                    self.warning = Some(configs.error(KEY_STORE, warning).to_string());
                }
                Err(reason) => {
                    return Err(configs
                        .error(KEY_STORE, format!("other nodes will reject this certificate: {reason}")));
                }
            }
        }
        Ok(())
    }

    fn add_sasl(
        &mut self,
        configs: &SecurityConfigs,
        usage: &ListenerUsage,
        random: u128,
    ) -> Result<(), SecurityError> {
        if usage.opens.is_some() {
            for mechanism in enabled_mechanisms(configs, usage) {
                let mechanism = mechanism?;
                let options = jaas_options(configs, mechanism)?;
                if mechanism == Mechanism::Gssapi {
                    self.kerberos = Some(Arc::new(KerberosService::new(configs, &options)?));
                } else if mechanism == Mechanism::Plain {
                    self.plain_users = plain_users(configs, options)?;
                    let incarnations =
                        self.plain_users.keys().map(|user| (user.clone(), Incarnation::default()));
                    self.plain_incarnations = incarnations.collect_ordered();
                }

                self.mechanisms.push(mechanism);
                let session_ms = configs
                    .get(&configs.mechanism_key(mechanism, "connections.max.reauth.ms"))
                    .and_then(|text| text.parse().ok());
                self.session_ms_max
                    .extend(session_ms.filter(|ms| *ms > 0).map(|ms: u64| (mechanism.name(), ms)));
            }
            self.frame_bytes_max =
                configs.get("sasl.server.max.receive.size").and_then(|text| text.parse().ok()).unwrap_or(0);
        }

        if let Some(key) = usage.connects {
            let mechanism = outbound_mechanism(configs, key)?;
            let mut options = jaas_options(configs, mechanism)?;
            if mechanism == Mechanism::Gssapi {
                let initiator = self.initiator.insert(kerberos::initiator(configs, &options, random)?);
                return self
                    .kerberos
                    .as_ref()
                    .map_or(Ok(()), |service| service.check_peer(configs, initiator));
            }
            if mechanism == Mechanism::OAuthBearer {
                let request = TokenRequest { options, ..TokenRequest::default() };
                self.token_login = Some(Arc::new(TokenLogin::new(configs, request)?));
                return Ok(());
            }

            let (user, password) =
                options.remove("username").zip(options.remove("password")).ok_or_else(|| {
                    configs.jaas_error(
                        mechanism,
                        "must contain the username and password with which this node authenticates to \
                         other nodes",
                    )
                })?;

            if let Mechanism::Scram(hash) = mechanism {
                self.own_credential = Some(hash.credential_from_password(&password, random));
            }
            self.credentials = Some(SaslCredentials { mechanism, user, password });
        }
        Ok(())
    }
}

/// Loads the store `ssl.KIND.*`, from a file or from the `inline` keys, and passes it to `convert`.
fn load_store<T, E: Display>(
    configs: &SecurityConfigs,
    kind: &str,
    inline: &[&str],
    key_password: Option<&str>,
    convert: impl FnOnce(Store) -> Result<T, E>,
) -> Result<Option<T>, SecurityError> {
    let key = |suffix: &str| format!("ssl.{kind}.{suffix}");
    let texts: Vec<&str> = inline.iter().filter_map(|suffix| configs.get(&key(suffix))).collect();
    let joined = texts.join("\n");
    let (error_key, error_prefix, bytes) = match (configs.get(&key("location")), texts.len()) {
        (None, 0) => return Ok(None),
        (Some(path), 0) => (key("location"), format!("{path}: "), configs.file(&key("location"), path)?),
        (None, count) if count == inline.len() => (key(inline[0]), String::new(), joined.as_bytes()),
        (None, _) => {
            return Err(configs.error(
                &key(inline[0]),
                "must be set together with ssl.keystore.certificate.chain; set both",
            ));
        }
        (Some(_), _) => {
            return Err(configs.error(
                &key("location"),
                format!("cannot be set together with {}; remove one of them", key(inline[0])),
            ));
        }
    };

    let unusable = |reason: &dyn Display| configs.error(&error_key, format!("{error_prefix}{reason}"));
    let store =
        Store::read(bytes, configs.get(&key("password")), key_password).map_err(|error| unusable(&error))?;
    convert(store).map(Some).map_err(|error| unusable(&error))
}

fn plain_users(
    configs: &SecurityConfigs,
    options: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, SecurityError> {
    let users = options
        .into_iter()
        .filter_map(|(key, password)| Some((key.strip_prefix("user_")?.to_owned(), password)));
    let users: BTreeMap<_, _> = users.collect_ordered();
    if users.is_empty() {
        return Err(configs.jaas_error(
            Mechanism::Plain,
            format!("defines no user; use {PLAIN_MODULE} required user_NAME=\"PASSWORD\";"),
        ));
    }
    Ok(users)
}

/// Returns the JAAS options for a mechanism, from the listener's `sasl.jaas.config` or else from the JAAS
/// file.
pub(super) fn jaas_options(
    configs: &SecurityConfigs,
    mechanism: Mechanism,
) -> Result<BTreeMap<String, String>, SecurityError> {
    let prefix = format!("{}.", mechanism.name().to_lowercase());
    let modules: Vec<LoginModule> =
        match (configs.listener_override(&format!("{prefix}{JAAS}")), &configs.jaas_file) {
            (Some(text), _) if has_intended_placeholder(text) => {
                return Err(configs.jaas_error(
                    mechanism,
                    "contains a placeholder, but placeholders are resolved only at startup; specify the \
                 value itself, or set it in server.properties and restart the node",
                ));
            }
            (Some(text), _) => jaas::parse(text).map_err(|error| configs.jaas_error(mechanism, error))?,
            (None, Some(path)) => {
                let text = decode_text(configs.file("KAFKA_OPTS", path)?)
                    .map_err(|error| configs.error("KAFKA_OPTS", format!("{path} {error}")))?;
                let sections = jaas::parse_file(&text);
                let mut sections =
                    sections.map_err(|error| configs.error("KAFKA_OPTS", format!("{path} {error}")))?;
                let listener_section =
                    sections.remove(&format!("{}.KafkaServer", configs.name.to_lowercase()));
                let mut modules =
                    listener_section.or_else(|| sections.remove("KafkaServer")).unwrap_or_default();
                for (option, value) in modules.iter_mut().flat_map(|module| &mut module.options) {
                    *value = jaas::expand(value, &configs.java_properties)
                        .map_err(|error| configs.error("KAFKA_OPTS", format!("{path}: {option} {error}")))?;
                }
                modules
            }
            (None, None) => Vec::new(),
        };

    let class = match mechanism {
        Mechanism::Plain => PLAIN_MODULE,
        Mechanism::Scram(_) => SCRAM_MODULE,
        Mechanism::OAuthBearer => OAUTHBEARER_MODULE,
        Mechanism::Gssapi => KERBEROS_MODULE,
    };
    if let Some(other) = modules.iter().find(|module| {
        ![PLAIN_MODULE, SCRAM_MODULE, OAUTHBEARER_MODULE, KERBEROS_MODULE].contains(&module.class.as_str())
    }) {
        return Err(configs.jaas_error(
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
