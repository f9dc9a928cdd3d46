//! The lifecycle of delegation tokens (KIP-48). Token HMACs are not stored in any record, and the controller
//! never sees them.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::metadata_records::RemoveDelegationTokenRecord;
use klamm_protocol::time::WallMs;

use super::command::TokenChange;
use super::decision::Decision;
use super::{Controller, ControllerReply, RECORDS_PER_BATCH_MAX};
use crate::image::DelegationToken;
use crate::record::MetadataRecord;

/// The limit on tokens per requester. Any authenticated user can create tokens, and every node keeps them in
/// memory. Kafka has no such limit.
const TOKENS_PER_REQUESTER_MAX: usize = 10_000;

impl Controller {
    pub(super) fn change_token(&self, id: &str, change: TokenChange, now: WallMs) -> Decision {
        let (record, expiry) = match self.changed_token(id, change, now) {
            Ok(Some(token)) => (token.to_record(id).into(), WallMs(token.expiration_timestamp_ms)),
            Ok(None) => (removal_record(id), now),
            Err(error) => return Decision::read(ControllerReply::ChangeToken(Err(error))),
        };
        self.write(vec![record], ControllerReply::ChangeToken(Ok(expiry)))
    }

    pub(super) fn remove_expired_tokens(&self, now: WallMs) -> Decision {
        let expired = self.image().tokens().iter().filter(|(_, token)| token.has_expired(now));
        self.write(
            expired.map(|(id, _)| removal_record(id)).take(RECORDS_PER_BATCH_MAX).collect(),
            ControllerReply::Done(Ok(())),
        )
    }

    fn changed_token(
        &self,
        id: &str,
        change: TokenChange,
        now: WallMs,
    ) -> Result<Option<DelegationToken>, ErrorCode> {
        let (principal, period_ms, is_renewal) = match change {
            _ if !self.image().metadata_version().has_delegation_tokens() => {
                return Err(ErrorCode::UnsupportedVersion);
            }
            TokenChange::Create(token) => {
                let existing =
                    self.image().tokens().values().filter(|other| other.requester == token.requester);
                return if existing.count() < TOKENS_PER_REQUESTER_MAX {
                    Ok(Some(token))
                } else {
                    Err(ErrorCode::PolicyViolation)
                };
            }
            TokenChange::Renew(principal, period_ms) => (principal, period_ms, true),
            TokenChange::Expire(principal, period_ms) => (principal, period_ms, false),
        };

        let token = self.image().tokens().get(id).ok_or(ErrorCode::DelegationTokenNotFound)?;
        match (token.is_renewable_by(&principal), token.has_expired(now)) {
            (_, true) if is_renewal => Err(ErrorCode::DelegationTokenExpired),
            (false, _) => Err(ErrorCode::DelegationTokenOwnerMismatch),
            _ if period_ms < 0 => Ok(None),
            (_, true) => Err(ErrorCode::DelegationTokenExpired),
            _ => {
                let expiration_timestamp_ms = now.0.saturating_add(period_ms).min(token.max_timestamp_ms);
                Ok(Some(DelegationToken { expiration_timestamp_ms, ..DelegationToken::clone(token) }))
            }
        }
    }
}

pub(super) fn removal_record(id: &str) -> MetadataRecord {
    RemoveDelegationTokenRecord { token_id: id.to_owned().into() }.into()
}
