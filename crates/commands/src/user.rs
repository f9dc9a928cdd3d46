//! `klamm user`. Passwords are never taken as arguments, because other users can see a process's arguments.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Read as _};

use anyhow::{Result, ensure};
use clap::Subcommand;
use klamm_client::Bootstrap;
use klamm_client::admin::{AdminResults, ScramChange, ScramMechanism};
use klamm_http::{ClientLogin, Credential};
use klamm_util::ordered::{CollectOrdered, singleton};
use klamm_util::text::{TextDecoder, UTF_8};

use crate::application::{self, ApplicationArgs};
use crate::support::exit::usage_error;
use crate::support::report::row;
use crate::support::session::{Consent, Session};

#[derive(Subcommand)]
pub enum UserCommand {
    /// List the users and their SCRAM mechanisms.
    List,
    /// Add an application: create a user with a random password, its ACLs, and its client files.
    Add(ApplicationArgs),
    /// Create a user or change a password. Existing connections stay open. Prompts for the password, or reads
    /// it from stdin.
    Set {
        name: String,
        /// The mechanism: SCRAM-SHA-256 or SCRAM-SHA-512 [default: both]
        #[arg(long)]
        mechanism: Option<ScramMechanism>,
        /// The SCRAM iteration count, from 4096 to 16384.
        #[arg(long, value_name = "N", default_value_t = 4096)]
        iterations: i32,
    },
    /// Delete users but keep their ACLs. Klamm closes their connections at the next request, whereas Kafka
    /// keeps them open.
    Delete {
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        /// Delete only the credential for this mechanism.
        #[arg(long)]
        mechanism: Option<ScramMechanism>,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(crate) async fn run(command: UserCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    let mechanisms = |only: Option<ScramMechanism>| {
        ScramMechanism::ALL
            .iter()
            .copied()
            .filter(move |mechanism| only.is_none_or(|only| only == *mechanism))
    };
    let change = async |verb, mechanism, changes: BTreeMap<_, _>, session: &mut Session| {
        let results = admin
            .alter_users(changes)
            .await?
            .into_iter()
            .map(|(name, result)| (format!("{name} ({mechanism})"), result));
        session.report.done(verb, AdminResults(results.collect_ordered()));
        anyhow::Ok(())
    };

    match command {
        UserCommand::Add(args) => application::add(args, &admin, session).await?,
        UserCommand::List => {
            let users = admin.list_users().await?;
            session.report.table(
                "users",
                "user mechanism iterations",
                users.iter().flat_map(|(name, credentials)| {
                    credentials.iter().map(move |(mechanism, count)| row![name, mechanism.to_string(), count])
                }),
            );
        }
        UserCommand::Set { name, mechanism, iterations } => {
            let password = read_password(&name)?;
            for mechanism in mechanisms(mechanism) {
                let credential = ScramChange::Set(mechanism, password.clone(), iterations);
                change("set", mechanism, singleton((name.clone(), credential)), session).await?;
            }
        }
        UserCommand::Delete { names, mechanism, consent } => {
            let users = admin.list_users().await?;
            let own = Bootstrap::from(&session.properties).common()?;
            let own_mechanism = own.get("sasl.mechanism").and_then(|name| name.parse().ok());
            if let Some(ClientLogin::Fixed(Credential::Password(own_name, _))) = ClientLogin::of_client(&own)
            {
                ensure!(
                    !names.contains(&own_name)
                        || !mechanisms(mechanism).any(|deleted| Some(deleted) == own_mechanism),
                    "this command is logged in as {own_name}, and would lock itself out; run it as another administrator"
                );
            }
            session.report.table(
                "plan",
                "user",
                names.iter().filter(|_| !consent.yes).map(|name| row![name]),
            );
            if !session.confirm(consent, "delete these users")? {
                return Ok(());
            }

            for candidate in mechanisms(mechanism) {
                // An unknown user is included once, so that the broker reports that it does not exist.
                let affected = names.iter().filter(|name| {
                    mechanism.is_some()
                        || users.get(*name).map_or(candidate == ScramMechanism::Sha512, |credentials| {
                            credentials.contains_key(&candidate)
                        })
                });
                change(
                    "deleted",
                    candidate,
                    affected.map(|name| (name.clone(), ScramChange::Delete(candidate))).collect_ordered(),
                    session,
                )
                .await?;
            }
        }
    }
    Ok(())
}

fn read_password(user: &str) -> Result<String> {
    let password = if std::io::stdin().is_terminal() {
        let first = rpassword::prompt_password(format!("password for {user}: "))?;
        ensure!(first == rpassword::prompt_password("repeat the password: ")?, "the passwords do not match");
        first
    } else {
        let mut decoder = TextDecoder::new(UTF_8);
        let mut text = String::new();
        let mut bytes = std::io::stdin().lock().bytes();
        let mut is_eof = false;
        while !is_eof && !text.ends_with(['\r', '\n']) {
            let byte = bytes.next().transpose()?;
            is_eof = byte.is_none();
            decoder
                .decode(byte.as_slice(), is_eof, &mut text)
                .map_err(|error| usage_error(format!("the password: {error}")))?;
        }
        text.trim_end_matches(['\r', '\n']).to_owned()
    };
    ensure!(
        !password.is_empty(),
        crate::support::exit::UsageError(
            "the password is empty; type it at the prompt or pass it on stdin".to_owned()
        )
    );
    Ok(password)
}
