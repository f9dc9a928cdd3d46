//! `klamm user add`, which gives an application a login, its ACLs and its client files.
//!
//! **Invariant:** the files are written first and the user last. So no password is lost. A command that fails takes
//! back what it has added, and the application gets no right that the command has not printed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Args;
use klamm_admin::acls::{Role, mistake_in};
use klamm_client::admin::{
    Acl, AclFilter, Operation, PatternType, Permission, ResourceType, ScramChange, ScramMechanism,
};
use klamm_client::runtime::{Runtime as _, TokioRuntime};
use klamm_client::{Admin, Bootstrap, Properties};
use klamm_security::stores::Store;
use klamm_util::ordered::singleton;

use crate::support::client_files::{CA_FILE, ClientFiles, JAVA_CLIENT_FILE, KCAT_FILE};
use crate::support::exit::usage_error;
use crate::support::report::row;
use crate::support::session::Session;

const ITERATIONS: i32 = 4_096;
/// A broker learns of a new user a moment after the controller has stored it.
const LOGIN_ATTEMPTS: u32 = 25;
const LOGIN_PAUSE: Duration = Duration::from_millis(200);

#[derive(Args)]
pub struct ApplicationArgs {
    name: String,
    /// Let it write and create this topic, and register its schemas.
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    produce: Vec<String>,
    /// Let it read this topic and its schemas.
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    consume: Vec<String>,
    /// Let it consume in this group [default: NAME]
    #[arg(long = "group", value_name = "GROUP", requires = "consume")]
    groups: Vec<String>,
    /// Let it produce with this transactional ID.
    #[arg(long = "transactional-id", value_name = "ID", requires = "produce")]
    transactional_ids: Vec<String>,
    /// Treat the given topics, groups and IDs as prefixes.
    #[arg(long)]
    prefixed: bool,
    /// The directory for the client files [default: NAME]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl ApplicationArgs {
    fn acls(&self) -> Result<Vec<Acl>> {
        let has_own_group = self.groups.is_empty() && !self.consume.is_empty();
        let groups = if has_own_group { std::slice::from_ref(&self.name) } else { &self.groups };
        let mut acls = Vec::new();
        for (role, resource_type, names) in [
            (Role::Producer, ResourceType::Topic, &self.produce[..]),
            (Role::Producer, ResourceType::TransactionalId, &self.transactional_ids),
            (Role::Consumer, ResourceType::Topic, &self.consume),
            (Role::Consumer, ResourceType::Group, groups),
        ] {
            // The application `bill` must not get the group of `billing`.
            let is_prefix = self.prefixed && !(resource_type == ResourceType::Group && has_own_group);
            for name in names {
                if name.is_empty() {
                    return Err(usage_error("a topic, a group or an ID is empty"));
                }
                for &operation in role.operations(resource_type) {
                    let acl = Acl {
                        resource_type,
                        name: name.clone(),
                        pattern_type: if is_prefix { PatternType::Prefixed } else { PatternType::Literal },
                        principal: format!("User:{}", self.name),
                        host: "*".to_owned(),
                        operation,
                        permission: Permission::Allow,
                    };
                    if let Some(mistake) = mistake_in(&acl) {
                        return Err(usage_error(mistake));
                    }
                    if !acls.contains(&acl) {
                        acls.push(acl);
                    }
                }
            }
        }
        Ok(acls)
    }
}

pub(crate) async fn add(args: ApplicationArgs, admin: &Admin, session: &mut Session) -> Result<()> {
    let name = &args.name;
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "._-@".contains(character);
    if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) || !name.chars().all(is_plain) {
        return Err(usage_error(
            "the name must begin with a letter or a digit, and may also have . _ - and @",
        ));
    }
    let mut acls = args.acls()?;

    // The application connects in the same way as this command.
    let own = Bootstrap::from(&session.properties).common()?;
    let protocol = own.get("security.protocol").unwrap_or_default().to_uppercase();
    ensure!(
        protocol.starts_with("SASL_"),
        "this connection has no login, so the application's would have none either; add --command-config with an \
         administrator's file"
    );
    ensure!(name != "ANONYMOUS", "that name stands for everybody without a login; choose another");
    ensure!(
        !admin.list_users().await?.contains_key(name),
        "the user {name} exists; choose another name, or change its rights with klamm acl add"
    );
    let principal = Some(format!("User:{name}"));
    let grants = AclFilter { principal, permission: Some(Permission::Allow), ..AclFilter::default() };
    let earlier = admin.describe_acls(&grants).await?;
    if let Some(other) = earlier.iter().find(|acl| !acls.contains(acl)) {
        bail!(
            "{name} would inherit {other}; first run klamm acl remove --allow {name}, or choose another name"
        );
    }

    let dir = args.dir.unwrap_or_else(|| name.into());
    let [java_file, kcat_file] = [JAVA_CLIENT_FILE, KCAT_FILE].map(|file| dir.join(file));
    if let Some(file) = [&java_file, &kcat_file].into_iter().find(|file| file.exists()) {
        bail!("{} exists; choose another directory with --dir", file.display());
    }

    let mechanism =
        own.get("sasl.mechanism").and_then(|name| name.parse().ok()).unwrap_or(ScramMechanism::Sha512);
    let password = format!("{:032x}", TokioRuntime::current().random());
    let authorities = authorities(&own)?;
    let earlier_authorities = std::fs::read(dir.join(CA_FILE)).ok();
    ensure!(
        earlier_authorities.as_ref().is_none_or(|pem| pem == authorities.as_bytes()),
        "{} has another {CA_FILE}; choose another directory with --dir",
        dir.display()
    );
    let files = ClientFiles {
        address: own.get("bootstrap.servers").unwrap_or_default(),
        protocol: &protocol,
        mechanism: &mechanism.to_string(),
        user: name,
        password: &password,
        authorities: Some(authorities.as_str()).filter(|pem| !pem.is_empty()),
        registry: session.properties.get("schema.registry.url").filter(|urls| !urls.contains('@')),
    };
    files.write(&dir)?;

    let set_user =
        async |change| admin.alter_users(singleton::<BTreeMap<_, _>, _>((name.clone(), change))).await?.all();
    let mut has_user = false;
    let adding = async {
        let added = admin.create_acls(acls.clone()).await?;
        added.clone().all()?;
        set_user(ScramChange::Set(mechanism, password.clone(), ITERATIONS)).await?;
        has_user = true;

        let application = log_in(&Properties::from_file(&java_file)?).await;
        let application = application
            .with_context(|| format!("{name} cannot log in; check that the brokers accept {mechanism}"))?;
        ensure!(
            !application.cluster_operations().await?.contains(&Operation::Alter),
            "{name} could change every ACL, as a super user can; choose another name, or create it with klamm user set"
        );
        anyhow::Ok(added)
    };
    match adding.await {
        Ok(added) => session.report.done("added", added),
        Err(error) => {
            acls.retain(|acl| !earlier.contains(acl));
            let _ = admin.delete_acls(acls.into_iter().map(AclFilter::from)).await;
            if !has_user || set_user(ScramChange::Delete(mechanism)).await.is_ok() {
                let _ = [&java_file, &kcat_file].map(std::fs::remove_file);
                if earlier_authorities.is_none() {
                    let _ = std::fs::remove_file(dir.join(CA_FILE));
                }
            }
            return Err(error);
        }
    }

    let rows = [("klamm and Java", java_file), ("kcat and librdkafka", kcat_file)];
    session.report.table(
        "files",
        "clients file",
        rows.map(|(clients, file)| row![clients, file.display().to_string()]),
    );
    Ok(())
}

/// Returns only the certificates of the trust store, because it may hold a private key too.
fn authorities(properties: &Properties) -> Result<String> {
    let given = |key| properties.get(key).filter(|value| !value.is_empty());
    let mut pem = String::new();
    let bytes = match (given("ssl.truststore.location"), given("ssl.truststore.certificates")) {
        (Some(path), _) => {
            std::fs::read(path).with_context(|| format!("cannot copy the authorities in {path}"))?
        }
        (None, Some(text)) => text.into(),
        (None, None) => return Ok(pem),
    };

    for certificate in Store::read(&bytes, given("ssl.truststore.password"), None)?.certificates {
        pem += "-----BEGIN CERTIFICATE-----\n";
        for line in certificate.chunks(48) {
            BASE64_STANDARD.encode_string(line, &mut pem);
            pem.push('\n');
        }
        pem += "-----END CERTIFICATE-----\n";
    }
    Ok(pem)
}

async fn log_in(properties: &Properties) -> Result<Admin, klamm_client::Error> {
    for _ in 1..LOGIN_ATTEMPTS {
        match Admin::connect(properties).await {
            Err(klamm_client::Error::NotLetIn { .. }) => tokio::time::sleep(LOGIN_PAUSE).await,
            outcome => return outcome,
        }
    }
    Admin::connect(properties).await
}
