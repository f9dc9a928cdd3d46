//! Delegation tokens (KIP-48): temporary credentials that a user can hand to a job.

use std::time::Duration;

use bytes::Bytes;
use klamm_protocol::messages::create_delegation_token::{CreatableRenewers, CreateDelegationTokenRequest};
use klamm_protocol::messages::describe_delegation_token::DescribeDelegationTokenRequest;
use klamm_protocol::messages::expire_delegation_token::ExpireDelegationTokenRequest;
use klamm_protocol::messages::renew_delegation_token::RenewDelegationTokenRequest;
use klamm_protocol::wire::WireStr;

use super::scatter::Route;
use super::{Admin, Call};
use crate::error::Error;
use crate::partition::to_wire_str;

const SUBJECT: &str = "delegation tokens";

/// A delegation token. A job authenticates with SCRAM, using the ID as its user name and the HMAC, in Base64, as its password.
#[derive(Clone)]
#[non_exhaustive]
pub struct DelegationToken {
    /// The token's ID.
    pub id: String,
    /// The token's secret.
    pub hmac: Vec<u8>,
    /// The principal whose ACLs and quotas apply, such as `User:ann`.
    pub owner: String,
    /// The other principals that may renew or revoke the token.
    pub renewers: Vec<String>,
    /// When the token expires unless it is renewed, in milliseconds since the Unix epoch.
    pub expiry_ms: i64,
    /// The latest expiry that a renewal can set.
    pub expiry_ms_max: i64,
}

/// Leaves out the secret.
impl std::fmt::Debug for DelegationToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DelegationToken")
            .field("id", &self.id)
            .field("owner", &self.owner)
            .finish_non_exhaustive()
    }
}

impl Admin {
    /// Creates a delegation token for `owner`, or else for the authenticated user.
    ///
    /// A principal is `User:NAME` or just the name. Without `lifetime`, the broker's `delegation.token.max.lifetime.ms` applies.
    pub async fn create_token(
        &self,
        owner: Option<&str>,
        renewers: &[String],
        lifetime: Option<Duration>,
    ) -> Result<DelegationToken, Error> {
        self.create_token_boxed(owner, renewers, lifetime).await
    }

    fn create_token_boxed(
        &self,
        owner: Option<&str>,
        renewers: &[String],
        lifetime: Option<Duration>,
    ) -> Call<'_, DelegationToken> {
        let renewers = renewers.iter().map(|renewer| split_principal(renewer));
        let renewer_names: Vec<_> = renewers.clone().map(|(kind, name)| format!("{kind}:{name}")).collect();
        let (owner_principal_type, owner_principal_name) = owner.map(split_principal).unzip();
        let request = CreateDelegationTokenRequest {
            owner_principal_type,
            owner_principal_name,
            renewers: renewers
                .map(|(principal_type, principal_name)| CreatableRenewers { principal_type, principal_name })
                .collect(),
            max_lifetime_ms: ms_or_default(lifetime),
        };

        Box::pin(self.call_one(Route::Any, request, move |response| {
            Error::check(response.error_code, SUBJECT, None)?;
            Ok(DelegationToken {
                id: response.token_id.to_string(),
                hmac: response.hmac.to_vec(),
                owner: format!("{}:{}", response.principal_type, response.principal_name),
                renewers: renewer_names.clone(),
                expiry_ms: response.expiry_timestamp_ms,
                expiry_ms_max: response.max_timestamp_ms,
            })
        }))
    }

    /// Returns the delegation tokens that the authenticated user may see.
    pub async fn list_tokens(&self) -> Result<Vec<DelegationToken>, Error> {
        self.list_tokens_boxed().await
    }

    fn list_tokens_boxed(&self) -> Call<'_, Vec<DelegationToken>> {
        Box::pin(self.call_one(Route::Any, DescribeDelegationTokenRequest { owners: None }, |response| {
            Error::check(response.error_code, SUBJECT, None)?;
            let tokens = response.tokens.iter().map(|token| DelegationToken {
                id: token.token_id.to_string(),
                hmac: token.hmac.to_vec(),
                owner: format!("{}:{}", token.principal_type, token.principal_name),
                renewers: token
                    .renewers
                    .iter()
                    .map(|user| format!("{}:{}", user.principal_type, user.principal_name))
                    .collect(),
                expiry_ms: token.expiry_timestamp,
                expiry_ms_max: token.max_timestamp,
            });
            Ok(tokens.collect())
        }))
    }

    /// Makes a token valid for `period` from now, or else for `delegation.token.expiry.time.ms`. Returns its new expiry.
    pub async fn renew_token(&self, hmac: &[u8], period: Option<Duration>) -> Result<i64, Error> {
        self.renew_token_boxed(hmac, period).await
    }

    fn renew_token_boxed(&self, hmac: &[u8], period: Option<Duration>) -> Call<'_, i64> {
        let request = RenewDelegationTokenRequest {
            hmac: Bytes::copy_from_slice(hmac),
            renew_period_ms: ms_or_default(period),
        };
        Box::pin(self.call_one(Route::Any, request, |response| {
            Error::check(response.error_code, SUBJECT, None).map(|()| response.expiry_timestamp_ms)
        }))
    }

    /// Makes a token expire now.
    pub async fn revoke_token(&self, hmac: &[u8]) -> Result<(), Error> {
        self.revoke_token_boxed(hmac).await
    }

    fn revoke_token_boxed(&self, hmac: &[u8]) -> Call<'_, ()> {
        let request =
            ExpireDelegationTokenRequest { hmac: Bytes::copy_from_slice(hmac), expiry_time_period_ms: -1 };
        Box::pin(
            self.call_one(Route::Any, request, |response| Error::check(response.error_code, SUBJECT, None)),
        )
    }
}

fn split_principal(principal: &str) -> (WireStr, WireStr) {
    let (kind, name) = principal.split_once(':').unwrap_or(("User", principal));
    (to_wire_str(kind), to_wire_str(name))
}

/// A broker would take 0 for its default too, which is far longer than what was asked for.
fn ms_or_default(duration: Option<Duration>) -> i64 {
    duration.map_or(-1, |duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX).max(1))
}
