//! A listener's Kerberos settings, the verification of clients' tickets, and the renewal of this node's own.
//!
//! The system's library does its own I/O, so this module is not part of the simulation.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_host::Host;
use klamm_kerberos::{Acceptor, Initiator, InitiatorSettings, TIMEOUT_MS};
use klamm_security::jaas::KERBEROS_MODULE;
use klamm_security::kerberos::{
    GssapiServer, KerberosError, KerberosLogin, NameRules, RenewalPolicy, service_name,
};
use klamm_security::sasl::Mechanism;
use prometheus_client::metrics::counter::Counter;

use super::keys::{SecurityConfigs, SecurityError};

const RULES_KEY: &str = "sasl.kerberos.principal.to.local.rules";
const SERVICE_KEY: &str = "sasl.kerberos.service.name";
/// The largest ticket that Active Directory issues.
pub(super) const TICKET_BYTES_MAX: usize = 64 << 10;
/// How often the task checks whether this node's tickets are due.
const POLL_INTERVAL_MS: u64 = 500;
/// The shortest time between two log lines about failed renewals.
const REPORT_INTERVAL_MS: u64 = 60_000;

/// Authenticates the clients of one listener.
pub(super) struct KerberosService {
    acceptor: Arc<Acceptor>,
    rules: NameRules,
}

/// An exchange whose ticket has been accepted.
pub(super) struct TicketExchange {
    pub(super) server: GssapiServer,
    pub(super) user: String,
}

impl KerberosService {
    /// Checks the keytab that the JAAS `options` name. This may block.
    pub(super) fn new(
        configs: &SecurityConfigs,
        options: &BTreeMap<String, String>,
    ) -> Result<Self, SecurityError> {
        let KerberosLogin::Keytab { path, principal } = login(configs, options)? else {
            return Err(jaas_error(
                configs,
                "needs useKeyTab=true and a principal, because a ticket cache cannot verify clients",
            ));
        };
        let acceptor =
            Acceptor::new(path.as_deref(), &principal).map_err(|error| jaas_error(configs, error))?;

        let default_realm = klamm_kerberos::default_realm();
        if default_realm.is_none() && configs.is(RULES_KEY, "DEFAULT") {
            return Err(
                configs.error(RULES_KEY, "DEFAULT would match nobody; set default_realm in krb5.conf")
            );
        }
        Ok(Self { acceptor: Arc::new(acceptor), rules: name_rules(configs, default_realm)? })
    }

    /// Returns the user name that nodes with the same rules give this node.
    pub(super) fn own_user(&self) -> Result<String, KerberosError> {
        self.rules.user_name(self.acceptor.principal())
    }

    pub(super) fn has_identity_of(&self, other: &Self) -> bool {
        self.acceptor == other.acceptor && self.own_user() == other.own_user()
    }

    /// Fails if a node with the same settings could not authenticate to this one.
    pub(super) fn check_peer(
        &self,
        configs: &SecurityConfigs,
        peer: &Initiator,
    ) -> Result<(), SecurityError> {
        self.own_user()
            .map_err(|error| jaas_error(configs, format!("other nodes would reject this node: {error}")))?;
        match self.acceptor.principal().split_once('/') {
            Some((service, _)) if !service.eq_ignore_ascii_case(&peer.settings().service) => {
                Err(configs.error(SERVICE_KEY, format!("must be {service}, as in this node's principal")))
            }
            _ => Ok(()),
        }
    }

    /// Verifies a client's first message, and returns the exchange with its first challenge.
    pub(super) async fn accept(
        &self,
        host: &Host,
        message: Vec<u8>,
    ) -> Result<(TicketExchange, Vec<u8>), KerberosError> {
        let ticket = with_deadline(host, self.acceptor.clone().accept(message)).await?;
        let user = self.rules.user_name(&ticket.principal)?;
        let (server, challenge) = GssapiServer::start(ticket)?;
        Ok((TicketExchange { server, user }, challenge))
    }
}

pub(super) fn name_rules(
    configs: &SecurityConfigs,
    default_realm: Option<String>,
) -> Result<NameRules, SecurityError> {
    NameRules::parse(&configs.list(RULES_KEY), default_realm).map_err(|error| configs.error(RULES_KEY, error))
}

/// Returns the identity with which this node authenticates to other nodes. This may block.
pub(super) fn initiator(
    configs: &SecurityConfigs,
    options: &BTreeMap<String, String>,
    random: u128,
) -> Result<Arc<Initiator>, SecurityError> {
    let text = |name| configs.get(&configs.mechanism_key(Mechanism::Gssapi, name));
    let number = |name| {
        let parsed = text(name).and_then(|text| text.parse::<f64>().ok()).filter(|number| *number >= 0.0);
        parsed.ok_or_else(|| {
            configs.error(&configs.mechanism_key(Mechanism::Gssapi, name), "must be a number, 0 or greater")
        })
    };

    let settings = InitiatorSettings {
        login: login(configs, options)?,
        service: service_name(options, text(SERVICE_KEY)).map_err(|error| jaas_error(configs, error))?,
        renewal: RenewalPolicy {
            factor: number("sasl.kerberos.ticket.renew.window.factor")?,
            jitter: number("sasl.kerberos.ticket.renew.jitter")?,
            interval_ms_min: number("sasl.kerberos.min.time.before.relogin")? as u64,
        },
    };
    Initiator::new(settings, random as u16).map_err(|error| jaas_error(configs, error))
}

/// Renews the tickets of the listener's identity until `current` returns `None`.
pub(super) async fn renew(
    host: Host,
    listener: String,
    current: impl Fn() -> Option<Arc<Initiator>>,
    failures: Counter,
) {
    let mut quiet_until = host.mono();
    while let Some(initiator) = current() {
        if let Err(error) = with_deadline(&host, initiator.renew_if_due()).await {
            failures.inc();
            if host.mono() >= quiet_until {
                quiet_until = host.mono().plus_ms(REPORT_INTERVAL_MS);
                tracing::error!(
                    listener,
                    "cannot renew this node's Kerberos tickets, which it needs to connect to other nodes: {error}"
                );
            }
        }
        host.sleep_until(host.mono().plus_ms(POLL_INTERVAL_MS)).await;
    }
}

pub(super) async fn with_deadline<T>(
    host: &Host,
    work: impl Future<Output = Result<T, KerberosError>>,
) -> Result<T, KerberosError> {
    tokio::select! { biased;
        result = work => result,
        () = host.sleep_until(host.mono().plus_ms(TIMEOUT_MS)) => Err(KerberosError::TimedOut),
    }
}

fn login(
    configs: &SecurityConfigs,
    options: &BTreeMap<String, String>,
) -> Result<KerberosLogin, SecurityError> {
    if options.is_empty() {
        let problem = format!(
            "is missing; for Kerberos, use {KERBEROS_MODULE} required useKeyTab=true keyTab=\"FILE\" principal=\"NAME\"; \
             otherwise replace GSSAPI, the default, in sasl.enabled.mechanisms, sasl.mechanism.inter.broker.protocol and \
             sasl.mechanism.controller.protocol"
        );
        return Err(jaas_error(configs, problem));
    }
    if configs.java_properties.contains_key("java.security.krb5.realm") {
        return Err(configs.error(
            "KAFKA_OPTS",
            "java.security.krb5.realm is not supported; move the realm and its KDC to krb5.conf",
        ));
    }
    KerberosLogin::from_options(options).map_err(|error| jaas_error(configs, error))
}

fn jaas_error(configs: &SecurityConfigs, problem: impl ToString) -> SecurityError {
    configs.jaas_error(Mechanism::Gssapi, problem)
}
