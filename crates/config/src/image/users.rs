//! Bitnami's variables for users and passwords. They become a JAAS setting for each SASL listener and mechanism, and the SCRAM
//! users of a new cluster.
//!
//! Unlike Bitnami's image before version 4.3, this module never falls back to a well-known password.

use std::path::PathBuf;

use klamm_security::jaas::{PLAIN_MODULE, SCRAM_MODULE};
use klamm_security::scram::Hash;

use super::context::{Context, NamedListener, VariableProblem};
use super::variables::{
    BROKER_PASSWORD, BROKER_USER, CLIENT_PASSWORDS, CLIENT_USERS, CONTROLLER_PASSWORD, CONTROLLER_USER,
    INTER_BROKER_PASSWORD, INTER_BROKER_USER,
};
use crate::sources::Image;
use crate::users::PasswordUser;

const MECHANISMS: &str = "sasl.enabled.mechanisms";
const PLAIN: &str = "PLAIN";

#[derive(Clone)]
struct Account {
    name: String,
    password: String,
}

/// The identity with which a node authenticates on one of the listeners between nodes.
struct NodeIdentity {
    user_variable: &'static str,
    password_variable: &'static str,
    user_default: &'static str,
    mechanism_key: &'static str,
}

const INTER_BROKER: NodeIdentity = NodeIdentity {
    user_variable: INTER_BROKER_USER,
    password_variable: INTER_BROKER_PASSWORD,
    user_default: "user",
    mechanism_key: "sasl.mechanism.inter.broker.protocol",
};
const CONTROLLER: NodeIdentity = NodeIdentity {
    user_variable: CONTROLLER_USER,
    password_variable: CONTROLLER_PASSWORD,
    user_default: "controller_user",
    mechanism_key: "sasl.mechanism.controller.protocol",
};

impl NodeIdentity {
    fn account(&self, context: &Context<'_>) -> Result<Option<Account>, VariableProblem> {
        let name = context.variable(self.user_variable)?.unwrap_or_else(|| self.user_default.to_owned());
        Ok(context.variable(self.password_variable)?.map(|password| Account { name, password }))
    }

    fn mechanism(&self, context: &Context<'_>) -> Option<String> {
        context.text(self.mechanism_key).map(str::to_uppercase)
    }
}

pub(super) fn bitnami_jaas_file(context: &Context<'_>) -> Option<PathBuf> {
    context.bitnami_file("kafka_jaas.conf").filter(|_| context.image == Image::DropIn)
}

/// Adds the JAAS settings that are missing, and returns the SCRAM users.
pub(super) fn apply(
    context: &mut Context<'_>,
    has_bitnami_jaas_file: bool,
) -> Result<Vec<PasswordUser>, VariableProblem> {
    let first_variable = context.first_set(&[
        CLIENT_USERS,
        CLIENT_PASSWORDS,
        BROKER_USER,
        BROKER_PASSWORD,
        INTER_BROKER_USER,
        INTER_BROKER_PASSWORD,
        CONTROLLER_USER,
        CONTROLLER_PASSWORD,
    ])?;

    let listeners: Vec<NamedListener> =
        context.listeners().into_iter().filter(NamedListener::has_sasl).collect();
    // A dedicated controller creates the users for its brokers' listeners.
    let is_dedicated_controller = context.list("process.roles") == ["controller"];
    match first_variable {
        Some(variable) if listeners.is_empty() && !is_dedicated_controller => {
            context.warn(
                variable,
                "has no effect without a SASL listener, so clients connect without a password",
            );
            return Ok(Vec::new());
        }
        None if listeners.is_empty() || !context.has_bitnami_defaults => return Ok(Vec::new()),
        _ => {}
    }

    let mut mechanisms = context.list(MECHANISMS);
    if mechanisms.is_empty() {
        mechanisms = [PLAIN, Hash::Sha256.name(), Hash::Sha512.name()].map(str::to_owned).to_vec();
        if !listeners.is_empty() {
            context.set_default(MECHANISMS, mechanisms.join(","));
        }
    }

    let clients = client_accounts(context)?;
    // As in Bitnami's image, the variables override a JAAS file that KAFKA_OPTS names.
    let has_jaas_file =
        has_bitnami_jaas_file || first_variable.is_none() && context.sources.jaas_file().is_some();
    if clients.is_empty() && context.has_bitnami_defaults && !has_jaas_file && !is_dedicated_controller {
        context.warn(CLIENT_PASSWORDS, "is not set, so the default user of Bitnami's image is not created");
    }
    if !has_jaas_file {
        for listener in &listeners {
            add_jaas_settings(context, listener, &clients)?;
        }
    }

    for listener in &listeners {
        mechanisms.extend(context.list(&listener.key(MECHANISMS)));
    }
    scram_users(context, &clients, &mechanisms)
}

/// Allows PLAIN without TLS in the drop-in image, because the other images' own examples use it. Elsewhere the node refuses to
/// start with it.
pub(super) fn allow_cleartext_passwords(context: &mut Context<'_>) {
    const KEY: &str = "klamm.sasl.plain.allow.cleartext";
    let is_cleartext = |listener: &NamedListener| {
        listener.has_sasl()
            && !listener.has_tls()
            && mechanisms_of(context, listener).iter().any(|name| name == PLAIN)
    };
    if context.image == Image::DropIn
        && context.text(KEY).is_none()
        && let Some(listener) = context.listeners().into_iter().find(is_cleartext)
    {
        context.set_default(KEY, "true");
        context.warn(
            &format!("the listener {}", listener.name),
            "receives PLAIN passwords in clear text; use SASL_SSL or SCRAM",
        );
    }
}

/// Returns the mechanisms that a listener accepts, in upper case.
fn mechanisms_of(context: &Context<'_>, listener: &NamedListener) -> Vec<String> {
    let own_key = listener.key(MECHANISMS);
    let key = if context.text(&own_key).is_some() { &own_key } else { MECHANISMS };
    context.list(key).iter().map(|name| name.to_uppercase()).collect()
}

fn client_accounts(context: &Context<'_>) -> Result<Vec<Account>, VariableProblem> {
    let users = context.variable(CLIENT_USERS)?.or(context.variable(BROKER_USER)?);
    let passwords = context.variable(CLIENT_PASSWORDS)?.or(context.variable(BROKER_PASSWORD)?);
    let split = |text: &str| -> Vec<String> {
        let is_separator = |c: char| c == ',' || c == ';' || c.is_whitespace();
        text.split(is_separator).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    };
    let names = split(users.as_deref().unwrap_or(if passwords.is_some() { "user" } else { "" }));
    let passwords = match passwords {
        // The password of a single user may contain separators.
        Some(password) if names.len() == 1 => vec![password],
        passwords => split(passwords.as_deref().unwrap_or_default()),
    };
    if names.len() != passwords.len() {
        let problem = format!(
            "has {} passwords for the {} users in {CLIENT_USERS}; give each user one, separated by commas",
            passwords.len(),
            names.len()
        );
        return Err((CLIENT_PASSWORDS.to_owned(), problem));
    }
    Ok(names.into_iter().zip(passwords).map(|(name, password)| Account { name, password }).collect())
}

fn add_jaas_settings(
    context: &mut Context<'_>,
    listener: &NamedListener,
    clients: &[Account],
) -> Result<(), VariableProblem> {
    let inter_broker_name =
        context.text("inter.broker.listener.name").or(context.text("security.inter.broker.protocol"));
    let is_inter_broker = inter_broker_name.is_some_and(|name| name.eq_ignore_ascii_case(&listener.name));
    let is_controller = context.listener_names("controller.listener.names").contains(&listener.name);
    let identity = if is_controller { Some(&CONTROLLER) } else { is_inter_broker.then_some(&INTER_BROKER) };

    if is_controller && let Some(mechanism) = CONTROLLER.mechanism(context) {
        context.set_default(&listener.key(MECHANISMS), mechanism);
    }

    let clients = if is_controller { &[] } else { clients };
    let own_account = identity.map(|identity| identity.account(context)).transpose()?.flatten();
    for mechanism in mechanisms_of(context, listener) {
        let key = listener.key(&format!("{mechanism}.sasl.jaas.config"));
        let is_plain = mechanism == PLAIN;
        if context.text(&key).is_some() || !is_plain && hash_of(&mechanism).is_none() {
            continue;
        }

        let mut options = Vec::new();
        if let Some(account) = &own_account {
            options.push(option("username", &account.name));
            options.push(option("password", &account.password));
        } else if let Some(identity) =
            identity.filter(|identity| identity.mechanism(context).as_ref() == Some(&mechanism))
        {
            return Err(missing_password(identity.password_variable, listener));
        }

        if is_plain {
            // If a client has the name of the node's own account, the node's password applies.
            let is_shadowed =
                |client: &&Account| own_account.as_ref().is_some_and(|own| own.name == client.name);
            let accepted: Vec<&Account> =
                clients.iter().filter(|client| !is_shadowed(client)).chain(&own_account).collect();
            if accepted.is_empty() {
                return Err(missing_password(
                    if is_controller { CONTROLLER_PASSWORD } else { CLIENT_PASSWORDS },
                    listener,
                ));
            }
            options.extend(
                accepted.iter().map(|account| option(&format!("user_{}", account.name), &account.password)),
            );
        }

        let module = if is_plain { PLAIN_MODULE } else { SCRAM_MODULE };
        context.set_default(&key, format!("{module} required {};", options.join(" ")));
    }
    Ok(())
}

fn missing_password(variable: &str, listener: &NamedListener) -> VariableProblem {
    let problem =
        format!("is not set, and there is no default password; set it for the listener {}", listener.name);
    (variable.to_owned(), problem)
}

fn option(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

fn hash_of(mechanism: &str) -> Option<Hash> {
    Hash::ALL.into_iter().find(|hash| hash.name().eq_ignore_ascii_case(mechanism))
}

/// Returns each client for every enabled SCRAM mechanism, and the nodes' own accounts for the mechanisms that they use.
fn scram_users(
    context: &Context<'_>,
    clients: &[Account],
    mechanisms: &[String],
) -> Result<Vec<PasswordUser>, VariableProblem> {
    let mut users: Vec<PasswordUser> = Vec::new();
    let mut add = |hash: Hash, account: &Account| {
        users.retain(|user| user.hash != hash || user.name != account.name);
        users.push(PasswordUser::new(hash, &account.name, &account.password));
    };
    for hash in mechanisms.iter().filter_map(|mechanism| hash_of(mechanism)) {
        clients.iter().for_each(|client| add(hash, client));
    }
    for identity in [INTER_BROKER, CONTROLLER] {
        if let Some(hash) = identity.mechanism(context).as_deref().and_then(hash_of)
            && let Some(account) = identity.account(context)?
        {
            add(hash, &account);
        }
    }
    Ok(users)
}
