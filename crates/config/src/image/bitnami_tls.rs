//! Bitnami's variables for TLS, and the key stores that its image finds by their names.

use std::path::PathBuf;

use super::context::{Context, NamedListener, VariableProblem};
use super::variables::{
    CERTIFICATE_PASSWORD, TLS_CLIENT_AUTH, TLS_TRUSTSTORE, TLS_TYPE, client_auth_listener,
};

const CLIENT_AUTH: &str = "ssl.client.auth";

pub(super) fn apply(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    let listeners: Vec<NamedListener> =
        context.listeners().into_iter().filter(NamedListener::has_tls).collect();
    apply_listener_client_auth(context, &listeners)?;
    let first_variable =
        context.first_set(&[TLS_CLIENT_AUTH, TLS_TYPE, TLS_TRUSTSTORE, CERTIFICATE_PASSWORD])?;
    if listeners.is_empty() {
        if let Some(variable) = first_variable {
            context.warn(variable, "has no effect without an SSL or SASL_SSL listener");
        }
        return Ok(());
    }
    match context.variable(TLS_CLIENT_AUTH)? {
        Some(value) => set_client_auth(context, TLS_CLIENT_AUTH, CLIENT_AUTH, &value)?,
        None if context.has_bitnami_defaults => context.set_default(CLIENT_AUTH, "required"),
        None => {}
    }
    if context.has_bitnami_defaults || first_variable.is_some() {
        apply_stores(context)?;
    }
    Ok(())
}

fn apply_listener_client_auth(
    context: &mut Context<'_>,
    listeners: &[NamedListener],
) -> Result<(), VariableProblem> {
    for (variable, value) in &context.sources.environment {
        let Some(name) = client_auth_listener(variable).filter(|_| !value.is_empty()) else { continue };
        match listeners.iter().find(|listener| listener.name.replace('-', "_").eq_ignore_ascii_case(name)) {
            Some(listener) => set_client_auth(context, variable, &listener.key(CLIENT_AUTH), value)?,
            None if listeners.is_empty() || is_none(value) => {
                context.warn(
                    variable,
                    &format!("has no effect, because {name} is not a TLS listener of this node"),
                );
            }
            None => {
                let names: Vec<&str> = listeners.iter().map(|listener| listener.name.as_str()).collect();
                let problem = format!(
                    "has no effect, and starting without it would leave the broker unprotected; the TLS listeners are {}",
                    names.join(", ")
                );
                return Err((variable.clone(), problem));
            }
        }
    }
    Ok(())
}

/// Sets `key`, unless it is set already. Fails if that leaves the listener weaker than the variable requires.
fn set_client_auth(
    context: &mut Context<'_>,
    variable: &str,
    key: &str,
    value: &str,
) -> Result<(), VariableProblem> {
    let is_required = |value: &str| value.trim().eq_ignore_ascii_case("required");
    context.derive(variable, key, value);
    let effective = context.text(key).unwrap_or("empty");
    if is_required(value) && !is_required(effective) {
        return Err((
            variable.to_owned(),
            format!("is required, but {key} is {effective}; remove one of them"),
        ));
    }
    Ok(())
}

fn is_none(value: &str) -> bool {
    value.trim().eq_ignore_ascii_case("none")
}

fn apply_stores(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    let store_type = context.variable(TLS_TYPE)?.map_or("JKS".to_owned(), |text| text.trim().to_uppercase());
    if !["JKS", "PEM"].contains(&store_type.as_str()) {
        return Err((TLS_TYPE.to_owned(), format!("{store_type:?} is not allowed; allowed: JKS, PEM")));
    }

    let is_jks = store_type == "JKS";
    let is_set = |context: &Context<'_>, keys: [&str; 2]| keys.iter().any(|key| context.text(key).is_some());
    if !is_set(context, ["ssl.keystore.location", "ssl.keystore.key"]) {
        match key_store_settings(context, is_jks) {
            Ok(settings) => {
                context.derive(TLS_TYPE, "ssl.keystore.type", &store_type);
                settings.into_iter().for_each(|(key, value)| context.derive(TLS_TYPE, key, value));
            }
            // A listener may have a key store of its own.
            Err(_)
                if context
                    .settings
                    .keys()
                    .any(|key| key.starts_with("listener.name.") && key.contains(".ssl.keystore.")) => {}
            Err(problem) => return Err(problem),
        }
    }

    let trust_store = context
        .variable(TLS_TRUSTSTORE)?
        .map(PathBuf::from)
        .or_else(|| context.bitnami_file(&format!("certs/kafka.truststore.{}", store_type.to_lowercase())));
    if let Some(path) = trust_store
        && !is_set(context, ["ssl.truststore.location", "ssl.truststore.certificates"])
    {
        context.derive(TLS_TRUSTSTORE, "ssl.truststore.type", &store_type);
        context.derive(TLS_TRUSTSTORE, "ssl.truststore.location", path.display().to_string());
    }

    if let Some(password) = context.variable(CERTIFICATE_PASSWORD)? {
        context.derive(CERTIFICATE_PASSWORD, "ssl.key.password", &password);
        if is_jks {
            context.derive(CERTIFICATE_PASSWORD, "ssl.keystore.password", &password);
            context.derive(CERTIFICATE_PASSWORD, "ssl.truststore.password", &password);
        }
    }
    Ok(())
}

fn key_store_settings(
    context: &Context<'_>,
    is_jks: bool,
) -> Result<Vec<(&'static str, String)>, VariableProblem> {
    let find = |name: &str| {
        context.bitnami_file(&format!("certs/{name}")).ok_or_else(|| {
            let problem = format!("a TLS listener needs {name}; mount it in /opt/bitnami/kafka/config/certs");
            (TLS_TYPE.to_owned(), problem)
        })
    };
    if is_jks {
        return Ok(vec![("ssl.keystore.location", find("kafka.keystore.jks")?.display().to_string())]);
    }
    Ok(vec![
        ("ssl.keystore.key", context.read(TLS_TYPE, &find("kafka.keystore.key")?)?),
        ("ssl.keystore.certificate.chain", context.read(TLS_TYPE, &find("kafka.keystore.pem")?)?),
    ])
}
