//! CreateDelegationToken, RenewDelegationToken, ExpireDelegationToken and DescribeDelegationToken (KIP-48).
//! From version 3, a token can be created for another owner (KIP-373).
//!
//! This module computes and matches the HMACs. The controller does the rest.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_cluster::acl::{Operation, ResourceType};
use klamm_cluster::controller::{TokenChange, requests};
use klamm_cluster::image::DelegationToken;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::create_delegation_token::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse,
};
use klamm_protocol::messages::describe_delegation_token::{
    DescribeDelegationTokenRequest, DescribeDelegationTokenResponse, DescribedDelegationToken,
    DescribedDelegationTokenRenewer,
};
use klamm_protocol::messages::expire_delegation_token::{
    ExpireDelegationTokenRequest, ExpireDelegationTokenResponse,
};
use klamm_protocol::messages::renew_delegation_token::{
    RenewDelegationTokenRequest, RenewDelegationTokenResponse,
};
use klamm_protocol::time::WallMs;
use klamm_protocol::wire::WireStr;
use klamm_security::acl::ClientIdentity;
use klamm_security::delegation::TokenKey;
use klamm_util::ordered::CollectOrdered;
use tokio::sync::watch;

use super::context::AdminContext;
use crate::broker::Broker;
use crate::request::CloseReason;
use klamm_host::Pool;

const REQUESTER_VERSION_MIN: i16 = 3;
/// The value of a timestamp or duration that is not set.
const UNSET: i64 = -1;
/// The limit on the total size of the owner and renewer names. It is needed because any user can have a token
/// written to the metadata log.
const NAMES_BYTES_MAX: usize = 16 << 10;
const EXPIRY_MS: &str = "delegation.token.expiry.time.ms";

pub(super) async fn create(
    cx: AdminContext,
    request: CreateDelegationTokenRequest,
) -> Result<CreateDelegationTokenResponse, CloseReason> {
    let owner = match request.owner_principal_name.as_deref() {
        None | Some("") => cx.identity.principal.clone(),
        Some(name) => format!("{}:{name}", request.owner_principal_type.as_deref().unwrap_or_default()),
    };
    let now = cx.host.wall();
    let max_timestamp_ms = now.0.saturating_add(capped_duration_ms(
        &cx,
        "delegation.token.max.lifetime.ms",
        request.max_lifetime_ms,
    ));
    let token = DelegationToken {
        owner: owner.into(),
        requester: cx.identity.principal.as_str().into(),
        renewers: request
            .renewers
            .iter()
            .map(|renewer| format!("{}:{}", renewer.principal_type, renewer.principal_name).into())
            .collect(),
        issue_timestamp_ms: now.0,
        max_timestamp_ms,
        expiration_timestamp_ms: now
            .0
            .saturating_add(capped_duration_ms(&cx, EXPIRY_MS, UNSET))
            .min(max_timestamp_ms),
    };

    let mut response = CreateDelegationTokenResponse {
        issue_timestamp_ms: UNSET,
        expiry_timestamp_ms: UNSET,
        max_timestamp_ms: UNSET,
        ..Default::default()
    };
    (response.principal_type, response.principal_name) = split_principal(&token.owner);
    if cx.version >= REQUESTER_VERSION_MIN {
        (response.token_requester_principal_type, response.token_requester_principal_name) =
            split_principal(&token.requester);
    }

    // The shift ensures that the ID does not start with a dash, which tools would parse as an option.
    let id = Uuid::from_random(cx.host.random() >> 1).to_string();
    let created = match validate_new_token(&cx, &token).and_then(|()| token_key(&cx)) {
        Ok(key) => cx
            .call_controller(requests::change_token(id.clone(), TokenChange::Create(token), now))
            .await?
            .map(|expiry| (key.hmac(&id), expiry)),
        Err(error) => Err(error),
    };
    if let Ok((_, expiry)) = &created {
        audit(&cx, &id, *expiry);
    }

    Ok(match created {
        Ok((hmac, expiry)) => CreateDelegationTokenResponse {
            issue_timestamp_ms: now.0,
            expiry_timestamp_ms: expiry.0,
            max_timestamp_ms,
            token_id: id.into(),
            hmac: hmac.into(),
            ..response
        },
        Err(error) => CreateDelegationTokenResponse { error_code: error.code(), ..response },
    })
}

pub(super) async fn renew(
    cx: AdminContext,
    request: RenewDelegationTokenRequest,
) -> Result<RenewDelegationTokenResponse, CloseReason> {
    let renewal = TokenChange::Renew(
        cx.identity.principal.clone(),
        capped_duration_ms(&cx, EXPIRY_MS, request.renew_period_ms),
    );
    let (error_code, expiry_timestamp_ms) = change_by_hmac(&cx, &request.hmac, renewal).await?;
    Ok(RenewDelegationTokenResponse { error_code, expiry_timestamp_ms, ..Default::default() })
}

pub(super) async fn expire(
    cx: AdminContext,
    request: ExpireDelegationTokenRequest,
) -> Result<ExpireDelegationTokenResponse, CloseReason> {
    let expiry = TokenChange::Expire(cx.identity.principal.clone(), request.expiry_time_period_ms);
    let (error_code, expiry_timestamp_ms) = change_by_hmac(&cx, &request.hmac, expiry).await?;
    Ok(ExpireDelegationTokenResponse { error_code, expiry_timestamp_ms, ..Default::default() })
}

pub(super) async fn describe(
    cx: AdminContext,
    request: DescribeDelegationTokenRequest,
) -> DescribeDelegationTokenResponse {
    let key = match token_key(&cx) {
        Ok(key) => key,
        Err(error) => {
            return DescribeDelegationTokenResponse { error_code: error.code(), ..Default::default() };
        }
    };

    let owners: Option<BTreeSet<_>> = request.owners.map(|owners| {
        owners
            .iter()
            .map(|owner| format!("{}:{}", owner.principal_type, owner.principal_name))
            .collect_ordered()
    });
    let visible = cx.image.tokens().iter().filter(|(id, token)| {
        let principals = || token.renewers.iter().chain([&token.owner, &token.requester]);
        let is_authorized = cx.access.as_ref().is_none_or(|access| {
            access.allows(Operation::Describe, ResourceType::DelegationToken, id)
                || access.allows(Operation::DescribeTokens, ResourceType::User, &token.owner)
        });
        owners.as_ref().is_none_or(|owners| principals().any(|principal| owners.contains(&**principal)))
            && (is_authorized || principals().any(|principal| **principal == cx.identity.principal))
    });

    DescribeDelegationTokenResponse {
        tokens: visible.map(|(id, token)| describe_token(id, token, key, cx.version)).collect(),
        ..Default::default()
    }
}

/// Periodically removes expired tokens on a standalone node, until the node stops.
pub(crate) async fn remove_expired_tokens(
    broker: Arc<Broker>,
    interval_ms: u64,
    mut stop: watch::Receiver<bool>,
) {
    loop {
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.host.sleep_until(broker.host.mono().plus_ms(interval_ms)) => {}
        }
        // Errors can be ignored. An expired token that remains until the next run cannot be used to
        // authenticate.
        let _ = broker.controller.call(requests::remove_expired_tokens(broker.host.wall())).await;
    }
}

/// Returns true if the request must be rejected here instead of being forwarded. Kafka's controllers rely on
/// the forwarding broker to check how the client authenticated.
pub(super) fn is_rejected_before_forwarding(api: ApiKey, identity: &ClientIdentity) -> bool {
    (ApiKey::CreateDelegationToken..=ApiKey::ExpireDelegationToken).contains(&api)
        && check_requester(identity).is_err()
}

/// Rejects anonymous clients and clients that authenticated with a token. A token that could create or renew
/// tokens would never expire.
fn check_requester(identity: &ClientIdentity) -> Result<(), ErrorCode> {
    if identity.is_token_authenticated || identity.principal == ClientIdentity::ANONYMOUS {
        Err(ErrorCode::DelegationTokenRequestNotAllowed)
    } else {
        Ok(())
    }
}

fn token_key(cx: &AdminContext) -> Result<&Arc<TokenKey>, ErrorCode> {
    check_requester(&cx.identity)?;
    cx.security.token_key.as_ref().ok_or(ErrorCode::DelegationTokenAuthDisabled)
}

fn validate_new_token(cx: &AdminContext, token: &DelegationToken) -> Result<(), ErrorCode> {
    check_requester(&cx.identity)?;
    if token.owner != token.requester
        && let Some(access) = &cx.access
    {
        access.check(Operation::CreateTokens, ResourceType::User, &token.owner)?;
    }
    let principals = || token.renewers.iter().chain([&token.owner]);
    if !principals().all(|principal| principal.starts_with("User:")) {
        return Err(ErrorCode::InvalidPrincipalType);
    }
    if principals().map(|principal| principal.len()).sum::<usize>() > NAMES_BYTES_MAX {
        Err(ErrorCode::InvalidRequest)
    } else {
        Ok(())
    }
}

/// Returns the requested duration, capped by the setting `key`. If none was requested, returns the value of
/// the setting.
fn capped_duration_ms(cx: &AdminContext, key: &str, requested_ms: i64) -> i64 {
    let allowed_ms = cx.layers.integer(key).unwrap_or(0);
    if requested_ms > 0 { requested_ms.min(allowed_ms) } else { allowed_ms }
}

/// Renews or expires the token with `hmac`. Returns the error code and the token's expiry timestamp.
async fn change_by_hmac(
    cx: &AdminContext,
    hmac: &[u8],
    change: TokenChange,
) -> Result<(i16, i64), CloseReason> {
    let token_id = match token_key(cx) {
        // The search computes an HMAC for every existing token, so it runs on the CPU pool.
        Ok(key) => {
            let key = key.clone();
            let image = cx.image.clone();
            let hmac = hmac.to_vec();
            let find = move || image.tokens().keys().find(|id| key.is_hmac_of(id, &hmac)).cloned();
            cx.host.offload(Pool::Cpu, find).await.ok_or(ErrorCode::DelegationTokenNotFound)
        }
        Err(error) => Err(error),
    };

    let expiry = match token_id {
        Ok(id) => {
            let expiry =
                cx.call_controller(requests::change_token(id.to_string(), change, cx.host.wall())).await?;
            if let Ok(expiry) = expiry {
                audit(cx, &id, expiry);
            }
            expiry
        }
        Err(error) => Err(error),
    };

    Ok(match expiry {
        Ok(expiry) => (0, expiry.0),
        Err(error @ ErrorCode::DelegationTokenRequestNotAllowed) => (error.code(), UNSET),
        Err(error) => (error.code(), 0),
    })
}

/// Writes an audit line with the token ID. The request's own audit line cannot identify the token, because
/// the request contains only the HMAC, or nothing at all.
fn audit(cx: &AdminContext, id: &str, expiry: WallMs) {
    tracing::info!(target: "klamm::audit", principal = cx.identity.principal, id, expiry_ms = expiry.0, "token");
}

fn describe_token(
    id: &str,
    token: &DelegationToken,
    key: &TokenKey,
    version: i16,
) -> DescribedDelegationToken {
    let (principal_type, principal_name) = split_principal(&token.owner);
    let (token_requester_principal_type, token_requester_principal_name) =
        split_principal(if version < REQUESTER_VERSION_MIN { "" } else { &token.requester });
    let renewer =
        |(principal_type, principal_name)| DescribedDelegationTokenRenewer { principal_type, principal_name };
    DescribedDelegationToken {
        principal_type,
        principal_name,
        token_requester_principal_type,
        token_requester_principal_name,
        issue_timestamp: token.issue_timestamp_ms,
        expiry_timestamp: token.expiration_timestamp_ms,
        max_timestamp: token.max_timestamp_ms,
        token_id: id.to_owned().into(),
        hmac: key.hmac(id).into(),
        renewers: token.renewers.iter().map(|principal| renewer(split_principal(principal))).collect(),
    }
}

fn split_principal(principal: &str) -> (WireStr, WireStr) {
    let (kind, name) = principal.split_once(':').unwrap_or_default();
    (kind.to_owned().into(), name.to_owned().into())
}
