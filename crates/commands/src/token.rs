//! `klamm token`. Tokens are named by their IDs, because other users can see a process's arguments.

use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Subcommand;
use klamm_admin::format::iso_time;
use klamm_client::Admin;
use klamm_client::admin::DelegationToken;

use crate::support::report::row;
use crate::support::session::Session;
use crate::support::spec;

#[derive(Subcommand)]
pub enum TokenCommand {
    /// Create a token, and print its ID and its HMAC. A job uses them as its SCRAM user name and password.
    Create {
        /// The user whose ACLs apply [default: you]
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        /// Another user who may renew or revoke the token. May be repeated.
        #[arg(long = "renewer", value_name = "USER")]
        renewers: Vec<String>,
        /// The time after which the token cannot be renewed [default: the broker's maximum]
        #[arg(long, value_name = "DURATION", value_parser = spec::duration)]
        lifetime: Option<Duration>,
    },
    /// List the tokens that you may see, without their HMACs.
    List,
    /// Postpone a token's expiry.
    Renew {
        #[arg(allow_hyphen_values = true)]
        id: String,
        /// How long the token stays valid from now [default: the broker's period]
        #[arg(long = "for", value_name = "DURATION", value_parser = spec::duration)]
        period: Option<Duration>,
    },
    /// Make a token expire now.
    Revoke {
        #[arg(allow_hyphen_values = true)]
        id: String,
    },
}

pub(crate) async fn run(command: TokenCommand, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    match command {
        TokenCommand::Create { owner, renewers, lifetime } => {
            let token = admin.create_token(owner.as_deref(), &renewers, lifetime).await?;
            let row =
                row![token.id, BASE64_STANDARD.encode(&token.hmac), token.owner, iso_time(token.expiry_ms)];
            session.report.table("tokens", "id hmac owner expires", [row]);
        }
        TokenCommand::List => {
            let rows = admin.list_tokens().await?.into_iter().map(|token| {
                row![
                    token.id,
                    token.owner,
                    token.renewers,
                    iso_time(token.expiry_ms),
                    iso_time(token.expiry_ms_max)
                ]
            });
            session.report.table("tokens", "id owner renewers expires renewable_until", rows);
        }
        TokenCommand::Renew { id, period } => {
            let expiry_ms = admin.renew_token(&find(&admin, &id).await?.hmac, period).await?;
            session.report.table("tokens", "id expires", [row![id, iso_time(expiry_ms)]]);
        }
        TokenCommand::Revoke { id } => {
            admin.revoke_token(&find(&admin, &id).await?.hmac).await?;
            session.report.done_one("revoked", id);
        }
    }
    Ok(())
}

async fn find(admin: &Admin, id: &str) -> Result<DelegationToken> {
    let token = admin.list_tokens().await?.into_iter().find(|token| token.id == id);
    token.context("no token that you may see has this ID; see `klamm token list`")
}
