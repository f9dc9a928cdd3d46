//! Finds a client's Kerberos identity in Java's or librdkafka's properties, and keeps its tickets fresh.

use std::path::Path;
use std::sync::Arc;

use klamm_kerberos::{Initiator, InitiatorSettings};
use klamm_security::jaas::{self, KERBEROS_MODULE, LoginModule};
use klamm_security::kerberos::{KerberosLogin, LoginError, RenewalPolicy, service_name};
use klamm_util::text::decode_text;

use super::files;
use super::runtime::Runtime;
use crate::config::{ConfigValues, Key};
use crate::error::Error;

/// How often the task checks whether the tickets are due.
const POLL_INTERVAL_MS: u64 = 1_000;

/// Returns the identity, whose tickets are renewed until it is dropped. `module` is from `sasl.jaas.config`.
pub(super) fn start(
    values: &ConfigValues,
    module: Option<LoginModule>,
    runtime: &Arc<dyn Runtime>,
) -> Result<Arc<Initiator>, Error> {
    let key = [Key::SaslKerberosKeytab, Key::SaslJaasConfig].into_iter().find(|key| values.is_set(*key));
    let initiator = Initiator::new(settings(values, module)?, runtime.random() as u16)
        .map_err(|error| values.error(key.unwrap_or(Key::SaslMechanism), error))?;

    let weak = Arc::downgrade(&initiator);
    let clock = runtime.clone();
    runtime.spawn(Box::pin(async move {
        let mut was_failing = false;
        loop {
            clock.sleep_until(clock.mono().plus_ms(POLL_INTERVAL_MS)).await;
            let Some(initiator) = weak.upgrade() else { return };
            // The first login is left to a connection, which can report its failure.
            if initiator.expires_at().is_none() {
                continue;
            }

            let failure = initiator.renew_if_due().await.err();
            if let Some(error) = failure.as_ref().filter(|_| !was_failing) {
                tracing::warn!(%error, "cannot renew the Kerberos tickets");
            }
            was_failing = failure.is_some();
        }
    }));
    Ok(initiator)
}

fn settings(values: &ConfigValues, module: Option<LoginModule>) -> Result<InitiatorSettings, Error> {
    let text = |key| values.optional(key).map(str::to_owned);
    let keytab = text(Key::SaslKerberosKeytab);
    let module = if module.is_none() && keytab.is_none() { module_from_file()? } else { module };

    let has_password = module.is_none() && keytab.is_none() && text(Key::SaslUsername).is_some();
    if has_password || module.as_ref().is_some_and(|module| module.class != KERBEROS_MODULE) {
        let problem = "is GSSAPI, which is the default, but the credentials are not for Kerberos; set it to PLAIN, \
                       SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER or AWS_MSK_IAM";
        return Err(values.error(Key::SaslMechanism, problem));
    }

    let jaas_error = |error| values.error(Key::SaslJaasConfig, error);
    let login = match (&module, keytab, text(Key::SaslKerberosPrincipal)) {
        (_, path @ Some(_), Some(principal)) => KerberosLogin::Keytab { path, principal },
        (_, Some(_), None) => {
            return Err(values.error(Key::SaslKerberosPrincipal, "is not set, but the keytab requires it"));
        }
        (Some(module), ..) => login_of(module).map_err(jaas_error)?,
        (None, None, principal) => KerberosLogin::TicketCache { path: None, principal },
    };

    if matches!(login, KerberosLogin::TicketCache { .. }) && text(Key::SaslKerberosKinitCmd).is_some() {
        tracing::warn!(
            "sasl.kerberos.kinit.cmd is never run; configure a keytab, or renew the ticket cache separately"
        );
    }

    let options = module.map(|module| module.options).unwrap_or_default();
    Ok(InitiatorSettings {
        login,
        service: service_name(&options, values.optional(Key::SaslKerberosServiceName)).map_err(jaas_error)?,
        renewal: RenewalPolicy {
            factor: values.fraction(Key::SaslKerberosTicketRenewWindowFactor)?,
            jitter: values.fraction(Key::SaslKerberosTicketRenewJitter)?,
            interval_ms_min: values.number(Key::SaslKerberosMinTimeBeforeRelogin),
        },
    })
}

/// As in Java, a missing keytab does not matter if the ticket cache may be used too.
fn login_of(module: &LoginModule) -> Result<KerberosLogin, LoginError> {
    let mut options = module.options.clone();
    if options.get("keyTab").is_some_and(|path| !path.contains(':') && !Path::new(path).exists()) {
        options.remove("useKeyTab");
    }
    KerberosLogin::from_options(&options).or_else(|_| KerberosLogin::from_options(&module.options))
}

/// Reads the section `KafkaClient` of the JAAS file that Kafka's tools would use, if there is one.
fn module_from_file() -> Result<Option<LoginModule>, Error> {
    let properties = jaas::system_properties(&|name| std::env::var(name).ok());
    let Some(path) = jaas::file_path(&properties) else { return Ok(None) };
    let invalid = |problem: String| Error::Config { origin: None, key: "KAFKA_OPTS".to_owned(), problem };

    let text = decode_text(&files::read(path).map_err(|error| invalid(error.to_string()))?);
    let text = text.map_err(|error| invalid(format!("{path} {error}")))?;
    let mut sections = jaas::parse_file(&text).map_err(|error| invalid(format!("{path} {error}")))?;
    let module = sections.remove("KafkaClient").and_then(|modules| modules.into_iter().next());
    let mut module = module.ok_or_else(|| {
        invalid(format!("{path} has no section KafkaClient; add one, or set sasl.jaas.config"))
    })?;

    for (option, value) in &mut module.options {
        *value =
            jaas::expand(value, &properties).map_err(|error| invalid(format!("{path}: {option} {error}")))?;
    }
    Ok(Some(module))
}
