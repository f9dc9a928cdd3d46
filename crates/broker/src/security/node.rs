//! The security state of all of a node's listeners.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use klamm_cluster::config::ConfigLayers;
use klamm_config::{BrokerConfig, Listener, SecurityProtocol};
use klamm_host::{Host, Pool};
use klamm_log::disk::DiskMutex;
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_security::acl::ClientIdentity;
use klamm_security::delegation::TokenKey;
use klamm_security::kerberos::KerberosError;
use klamm_security::sasl::{Mechanism, SaslClient};
use klamm_util::sync::Poison;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use super::access::{allows_without_acl, configured_authorizer};
use super::issuer::{ALLOW_UNSIGNED, TokenIssuer};
use super::kerberos;
use super::keys::{SecurityConfigs, SecurityError};
use super::listener::ListenerSecurity;
use super::own_token::OwnToken;
use super::support::{ListenerUsage, unsupported_settings};
use crate::observability::exposition::Exposition;
use crate::request::limits::memory::MemoryBudget;

/// The total memory that unauthenticated connections may use.
const UNAUTHENTICATED_BYTES_MAX: usize = 32 << 20;
/// Each listener logs at most one warning about rejected connections in this interval.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// Opens the key stores of `config` and validates its listeners as startup does, and returns the warnings.
/// This may block.
///
/// # Errors
/// Returns the [`SecurityError`] that would stop the node from starting.
pub fn check_security(host: &Host, config: &BrokerConfig) -> Result<Vec<String>, SecurityError> {
    NodeSecurity::read(host, config).map(|(_, warnings)| warnings)
}

/// Returns the security settings of `config` that Klamm does not support, without reading any file.
pub(crate) fn unsupported_security(config: &BrokerConfig) -> Vec<SecurityError> {
    let mut errors = Vec::new();
    for (name, protocol) in &config.protocols {
        if let Some(usage) = listener_usage(config, name, *protocol) {
            errors
                .extend(unsupported_settings(&SecurityConfigs::without_files(name, &config.layers), &usage));
        }
    }
    errors
}

/// The security state of a node's listeners.
pub(crate) struct NodeSecurity {
    pub(super) listeners: BTreeMap<String, Arc<SecuredListener>>,
    jaas_file: Option<PathBuf>,
    java_properties: BTreeMap<String, String>,
    pub(super) unauthenticated_memory: Arc<MemoryBudget>,
    /// `connection.failed.authentication.delay.ms`.
    pub(super) failure_delay_ms: u64,
    pub(super) reload_requested: Notify,
    pub(crate) failed_logins: Counter,
    pub(crate) failed_reloads: Counter,
    /// `None` if delegation tokens are disabled.
    pub(crate) token_key: Option<Arc<TokenKey>>,
    /// How often expired delegation tokens are removed, if they are enabled.
    pub(crate) token_sweep_ms: Option<u64>,
}

/// The security state of one listener.
pub(super) struct SecuredListener {
    pub(super) name: String,
    pub(super) usage: ListenerUsage,
    /// Present if OAUTHBEARER is enabled.
    pub(super) issuer: Option<Arc<TokenIssuer>>,
    own_token: Arc<OwnToken>,
    /// The number of authentications, by mechanism and outcome.
    logins: Mutex<BTreeMap<[&'static str; 2], u64>>,
    pub(super) current: ArcSwap<ListenerSecurity>,
    /// The settings of the last reload attempt, and how often they have failed.
    pub(super) last_attempt: DiskMutex<(SecurityConfigs, u32)>,
    quiet_until_ms: AtomicU64,
}

impl SecuredListener {
    /// Counts an authentication, and writes its principal or the reason for its failure to the audit log.
    pub(super) fn record_authentication(
        &self,
        mechanism: &'static str,
        host: IpAddr,
        outcome: &'static str,
        result: Result<&str, &str>,
    ) {
        *self.logins.lock().unpoisoned().entry([mechanism, outcome]).or_default() += 1;
        let listener = &self.name;
        let host = host.to_canonical().to_string();
        tracing::info!(target: "klamm::audit", principal = result.ok(), host, listener, mechanism, outcome, why = result.err(), "login");
    }
}

/// The client ID and security settings with which this node connects to a listener on other nodes.
#[derive(Clone)]
pub(crate) struct OutboundIdentity {
    pub(crate) client_id: String,
    listener: Option<Arc<SecuredListener>>,
}

impl OutboundIdentity {
    /// Creates an identity that uses neither TLS nor SASL.
    pub(crate) fn plain(client_id: String) -> Self {
        Self { client_id, listener: None }
    }

    /// Returns the same identity with a different client ID.
    pub(crate) fn with_client_id(&self, client_id: String) -> Self {
        Self { client_id, listener: self.listener.clone() }
    }

    /// Starts an authentication to the node on `peer` with the current credentials, if the listener uses SASL.
    pub(crate) async fn start_sasl(
        &self,
        host: &Host,
        peer: &str,
    ) -> Result<Option<SaslClient>, KerberosError> {
        let Some(listener) = &self.listener else { return Ok(None) };
        let security = listener.current.load_full();
        if let Some(initiator) = &security.initiator {
            return kerberos::with_deadline(host, initiator.start(peer)).await.map(Some);
        }

        Ok(match listener.own_token.current.load().as_ref().zip(security.token_login.as_ref()) {
            Some((token, login)) => Some(SaslClient::with_token(&token.held.text, &login.request.options)),
            None => security.credentials.as_ref().map(|user| SaslClient::with_password(user, host.random())),
        })
    }

    /// Has a rejected token or ticket renewed early, and returns advice for the operator.
    pub(crate) fn handle_rejection(&self) -> &'static str {
        if let Some(initiator) = &self.security().initiator {
            initiator.handle_rejection();
            return "the other node's log says why it has rejected this node's ticket";
        }

        match self.listener.as_ref().filter(|listener| listener.own_token.current.load().is_some()) {
            Some(listener) => {
                listener.own_token.was_rejected.store(true, Ordering::Relaxed);
                "the other node's log says why it has rejected this node's token"
            }
            None => "this node's sasl.jaas.config must specify a user that the other node knows",
        }
    }

    pub(crate) fn security(&self) -> Arc<ListenerSecurity> {
        self.listener.as_ref().map(|listener| listener.current.load_full()).unwrap_or_default()
    }
}

impl NodeSecurity {
    pub(crate) async fn open(host: &Host, config: &BrokerConfig) -> Result<Arc<Self>, SecurityError> {
        let (security, warnings) =
            if config.protocols.values().all(|protocol| *protocol == SecurityProtocol::Plaintext) {
                Self::read(host, config)?
            } else {
                let job_host = host.clone();
                let config = config.clone();
                host.offload(Pool::Flush, move || Self::read(&job_host, &config)).await?
            };
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        for listener in security.listeners.values() {
            if let Some(issuer) = &listener.issuer {
                issuer.start(host, security.failed_reloads.clone()).await?;
            }
            security.obtain_token(host, config, listener).await?;
            security.obtain_tickets(host, config, listener).await?;
        }
        Ok(Arc::new(security))
    }

    /// Fetches this node's token if it needs one for `listener`, and keeps renewing it.
    async fn obtain_token(
        &self,
        host: &Host,
        config: &BrokerConfig,
        listener: &Arc<SecuredListener>,
    ) -> Result<(), SecurityError> {
        let weak = Arc::downgrade(listener);
        let current_login = move || weak.upgrade()?.current.load().token_login.clone();
        let Some(login) = current_login() else { return Ok(()) };

        let own_token = listener.own_token.clone();
        let token = own_token.fetch_first(host, config.token_fetcher, &login).await?;
        check_super_user(config, &listener.name, &listener.usage, &format!("User:{}", token.subject))?;
        host.spawn(
            "own token",
            own_token.renew(host.clone(), config.token_fetcher, current_login, self.failed_reloads.clone()),
        );
        Ok(())
    }

    /// Logs in to the KDC if this node uses Kerberos on `listener`, and keeps renewing its tickets.
    async fn obtain_tickets(
        &self,
        host: &Host,
        config: &BrokerConfig,
        listener: &Arc<SecuredListener>,
    ) -> Result<(), SecurityError> {
        let weak = Arc::downgrade(listener);
        let current = move || weak.upgrade()?.current.load().initiator.clone();
        let Some(initiator) = current() else { return Ok(()) };

        // After a power cut, the KDC may start later than this node.
        if let Err(error) = kerberos::with_deadline(host, initiator.renew_if_due()).await
            && !error.is_transient()
        {
            return Err(SecurityConfigs::without_files(&listener.name, &config.layers)
                .jaas_error(Mechanism::Gssapi, error));
        }
        host.spawn(
            "own tickets",
            kerberos::renew(host.clone(), listener.name.clone(), current, self.failed_reloads.clone()),
        );
        Ok(())
    }

    pub(crate) fn render(&self, out: &mut Exposition, now: WallMs) {
        out.family(
            "logins",
            "counter",
            "Authentications by SASL or certificate, by outcome: ok, again (re-authentication) or \
             failed",
        );
        for (name, listener) in &self.listeners {
            for ([mechanism, outcome], count) in &*listener.logins.lock().unpoisoned() {
                out.sample(
                    "_total",
                    &[("listener", name), ("mechanism", mechanism), ("outcome", outcome)],
                    count,
                );
            }
        }

        out.family(
            "own_token_remaining_seconds",
            "gauge",
            "Time until the OAuth token or Kerberos ticket that this node shows to other nodes expires",
        );
        for (name, listener) in &self.listeners {
            let token_expiry = listener.own_token.current.load().as_ref().map(|token| token.held.expires_at);
            if let Some(expires_at) =
                token_expiry.or_else(|| listener.current.load().initiator.as_ref()?.expires_at())
            {
                out.sample("", &[("listener", name)], (expires_at.0 - now.0) / 1_000);
            }
        }

        out.family("certificate_remaining_seconds", "gauge", "Time until a listener's certificate expires");
        for (name, listener) in &self.listeners {
            if let Some(identity) = &listener.current.load().identity {
                out.sample("", &[("listener", name)], (identity.certificate.expires_at().0 - now.0) / 1_000);
            }
        }
    }

    /// Returns the identity for connecting to the listener with this name on other nodes.
    pub(crate) fn outbound_identity(&self, listener: Option<&str>) -> OutboundIdentity {
        OutboundIdentity {
            client_id: "klamm".to_owned(),
            listener: listener.and_then(|name| self.listeners.get(name)).cloned(),
        }
    }

    pub(crate) fn subject_claim(&self, listener: &str) -> Option<String> {
        Some(self.listeners.get(listener)?.issuer.as_ref()?.expected.subject_claim.clone())
    }

    /// Logs why a connection on a listener was closed, unless another such warning was logged recently.
    pub(crate) fn warn_closed(
        &self,
        listener: &str,
        peer: IpAddr,
        now: MonoMs,
        reason: &dyn std::fmt::Display,
    ) {
        let next = |until| (now.0 >= until).then_some(now.0 + WARNING_INTERVAL_MS);
        if self.listeners[listener]
            .quiet_until_ms
            .try_update(Ordering::Relaxed, Ordering::Relaxed, next)
            .is_ok()
        {
            tracing::warn!(listener, %peer, "connection closed: {reason}");
        }
    }

    pub(super) fn configs(&self, host: &Host, name: &str, layers: &ConfigLayers) -> SecurityConfigs {
        SecurityConfigs::read(
            name,
            layers,
            self.jaas_file.as_deref(),
            self.java_properties.clone(),
            &*host.disk(),
        )
    }

    fn read(host: &Host, config: &BrokerConfig) -> Result<(Self, Vec<String>), SecurityError> {
        let secret =
            config.layers.text("delegation.token.secret.key").map(str::trim).filter(|text| !text.is_empty());
        let mut this = Self {
            token_key: secret.map(|secret| Arc::new(TokenKey::new(secret))),
            token_sweep_ms: secret
                .and(config.layers.integer("delegation.token.expiry.check.interval.ms"))
                .map(i64::unsigned_abs),
            listeners: BTreeMap::new(),
            jaas_file: config.jaas_file.clone(),
            java_properties: config.java_properties.clone(),
            unauthenticated_memory: MemoryBudget::new(UNAUTHENTICATED_BYTES_MAX),
            failure_delay_ms: config
                .layers
                .integer("connection.failed.authentication.delay.ms")
                .map_or(0, i64::unsigned_abs),
            reload_requested: Notify::new(),
            failed_logins: Counter::default(),
            failed_reloads: Counter::default(),
        };

        let mut warnings = Vec::new();
        if secret.is_some() && config.has_authorizer && allows_without_acl(config) {
            warnings.push(
                "with allow.everyone.if.no.acl.found and delegation.token.secret.key set, any user \
                 can create a delegation token for a super user and read all tokens; add ACLs for the \
                 user * and the delegation token * to prevent this"
                    .to_owned(),
            );
        }

        for (name, protocol) in &config.protocols {
            let Some(usage) = listener_usage(config, name, *protocol) else { continue };
            let listener = this.secure_listener(host, config, name, usage, &mut warnings)?;
            this.listeners.insert(name.clone(), Arc::new(listener));
        }
        Ok((this, warnings))
    }

    /// Loads and checks the key stores, credentials and token issuer of one listener.
    fn secure_listener(
        &self,
        host: &Host,
        config: &BrokerConfig,
        name: &str,
        usage: ListenerUsage,
        warnings: &mut Vec<String>,
    ) -> Result<SecuredListener, SecurityError> {
        let configs = self.configs(host, name, &config.layers);
        let salt = if usage.protocol.has_sasl() { host.random() } else { 0 };
        let security = ListenerSecurity::new(&configs, &usage, host.wall(), salt)?;
        warnings.extend(security.warning.clone());

        let key = "ssl.client.auth";
        if usage.protocol == SecurityProtocol::SaslSsl
            && configs.listener_override(key).is_none()
            && !configs.is(key, "none")
        {
            warnings.push(format!(
                "{key} is ignored on {name} because it uses SASL; set {} instead",
                configs.prefixed(key)
            ));
        }

        if security.token_login.is_none() {
            check_super_user(config, name, &usage, &security.own_principal())?;
        }

        warnings.extend(security.strimzi_warning.clone());
        warnings.extend(anonymous_super_user(config, name, &usage, &security));

        let issuer = || TokenIssuer::new(&configs, config.key_fetcher, &*host.disk()).map(Arc::new);
        let issuer = security.mechanisms.contains(&Mechanism::OAuthBearer).then(issuer).transpose()?;
        if issuer.as_ref().is_some_and(|issuer| issuer.expected.is_unsigned) {
            warnings.push(format!(
                    "{ALLOW_UNSIGNED}: anyone who can reach {name} can claim to be any user; use this only for tests"
                ));
        }

        Ok(SecuredListener {
            name: name.to_owned(),
            usage,
            issuer,
            own_token: Arc::default(),
            logins: Mutex::default(),
            current: ArcSwap::from_pointee(security),
            last_attempt: DiskMutex::new((configs, 0)),
            quiet_until_ms: AtomicU64::new(0),
        })
    }
}

/// Returns a warning if everyone who reaches a listener that is open to the network is a super user.
fn anonymous_super_user(
    config: &BrokerConfig,
    name: &str,
    usage: &ListenerUsage,
    security: &ListenerSecurity,
) -> Option<String> {
    let is_on_network = usage.opens == Some(false);
    let is_anonymous = !usage.protocol.has_sasl() && !security.requires_certificate;
    let principal = ClientIdentity::ANONYMOUS;
    (is_on_network && is_anonymous && configured_authorizer(config)?.is_super_user(principal)).then(|| {
        format!(
            "super.users has {principal}, so no ACL applies to anyone who can reach {name}; give every listener SASL or client \
             certificates, and remove that user"
        )
    })
}

/// Fails if this node would use `principal` as a controller, but could not be authorized.
fn check_super_user(
    config: &BrokerConfig,
    listener: &str,
    usage: &ListenerUsage,
    principal: &str,
) -> Result<(), SecurityError> {
    let is_controller_listener =
        usage.opens.is_some() && config.controller_listener_name.as_deref() == Some(listener);
    if is_controller_listener
        && configured_authorizer(config).is_some_and(|authorizer| !authorizer.is_super_user(principal))
    {
        let advice = match principal {
            ClientIdentity::ANONYMOUS => format!(
                "give {listener} SASL or client certificates, and add the principal that results. Adding {principal} instead \
                 would make a super user of anyone who can reach a listener without authentication"
            ),
            _ => "add it".to_owned(),
        };
        let problem = format!(
            "does not include {principal}, the principal that controllers use with each other before any ACL is \
             loaded; {advice}"
        );
        return Err(SecurityConfigs::without_files(listener, &config.layers).error("super.users", problem));
    }
    Ok(())
}

/// Returns `None` for a listener that this node neither opens nor connects to.
fn listener_usage(config: &BrokerConfig, name: &str, protocol: SecurityProtocol) -> Option<ListenerUsage> {
    let is_clustered = config.controller_quorum.is_some();
    let is_loopback = |Listener { bind, .. }: &Listener| {
        bind.host == "localhost" || bind.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    let mut opened =
        config.listeners.iter().chain(config.controller_listeners.iter().filter(|_| is_clustered));
    let opens = opened.find(|listener| listener.name == name).map(is_loopback);
    let connects = match name {
        _ if !is_clustered => None,
        _ if config.controller_listener_name.as_deref() == Some(name) => {
            Some("sasl.mechanism.controller.protocol")
        }
        _ => (config.inter_broker_listener_name == name).then_some("sasl.mechanism.inter.broker.protocol"),
    };
    (opens.is_some() || connects.is_some()).then(|| ListenerUsage {
        protocol,
        opens,
        connects,
        advertised_host: advertised_host(config, name),
    })
}

/// Returns the host name at which other nodes connect to this node's listener, according to this node's
/// configuration.
fn advertised_host(config: &BrokerConfig, name: &str) -> Option<String> {
    let voters = config
        .controller_quorum
        .iter()
        .flat_map(|quorum| &quorum.voter)
        .filter(|_| config.controller_listener_name.as_deref() == Some(name));
    let own_entry = voters.flat_map(|voter| &voter.voters).find(|(node, _)| *node == config.node_id);
    let advertised = || config.listeners.iter().find(|listener| listener.name == name)?.advertised.as_ref();
    own_entry.map(|(_, address)| address).or_else(advertised).map(|address| address.host.clone())
}
