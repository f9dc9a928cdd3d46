//! Handles AlterUserScramCredentials (KIP-554). Each user succeeds or fails independently, and the checks run
//! in the same order as in Kafka.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::metadata_records::RemoveUserScramCredentialRecord;

use super::command::ScramChange;
use super::command::duplicates;
use super::decision::Decision;
use super::tokens::removal_record;
use super::{ApiError, Controller, ControllerReply};
use crate::record::MetadataRecord;

/// The allowed range of SCRAM iteration counts, as in Kafka.
pub const SCRAM_ITERATIONS: RangeInclusive<i32> = 4_096..=16_384;

impl ScramChange {
    /// Returns the metadata record for this change.
    #[must_use]
    pub fn record(&self) -> MetadataRecord {
        match &self.credential {
            Some(credential) => credential.to_record(self.mechanism, &self.user).into(),
            None => {
                RemoveUserScramCredentialRecord { name: self.user.clone().into(), mechanism: self.mechanism }
                    .into()
            }
        }
    }
}

impl Controller {
    pub(super) fn alter_scram(&self, changes: &[ScramChange]) -> Decision {
        let duplicate_users = duplicates(changes.iter().map(|change| change.user.as_str()));
        let mut records = Vec::new();
        let mut results = BTreeMap::new();
        for change in changes {
            results.entry(change.user.clone()).or_insert_with(|| {
                let checked = self.check_scram(change, duplicate_users.contains(change.user.as_str()));
                checked.map(|()| {
                    records.push(change.record());
                    records.extend(self.tokens_of_deleted_user(change));
                })
            });
        }
        self.write(records, ControllerReply::AlterScram(results.into_iter().collect()))
    }

    /// Removes the tokens that a user owns or has requested, if `change` deletes the user's last credential. In Kafka,
    /// they stay valid.
    fn tokens_of_deleted_user(&self, change: &ScramChange) -> Vec<MetadataRecord> {
        let other_mechanism = if change.mechanism == 1 { 2 } else { 1 };
        if change.credential.is_some()
            || self.image().scram().contains_key(&(other_mechanism, change.user.as_str().into()))
        {
            return Vec::new();
        }
        let principal = format!("User:{}", change.user);
        let own = self
            .image()
            .tokens()
            .iter()
            .filter(|(_, token)| *token.owner == principal || *token.requester == principal);
        own.map(|(id, _)| removal_record(id)).collect()
    }

    fn check_scram(&self, change: &ScramChange, is_duplicate: bool) -> Result<(), ApiError> {
        use ErrorCode::{
            DuplicateResource, ResourceNotFound, UnacceptableCredential, UnsupportedSaslMechanism,
            UnsupportedVersion,
        };

        let ScramChange { user, mechanism, credential } = change;
        let (code, message) = match credential {
            _ if !self.image().metadata_version().has_scram() => {
                (UnsupportedVersion, "The current metadata.version does not support SCRAM")
            }
            _ if user.is_empty() => (UnacceptableCredential, "Username must not be empty"),
            _ if !(1..=2).contains(mechanism) => (UnsupportedSaslMechanism, "Unknown SCRAM mechanism"),
            Some(new) if new.iterations < *SCRAM_ITERATIONS.start() => {
                (UnacceptableCredential, "Too few iterations")
            }
            Some(new) if new.iterations > *SCRAM_ITERATIONS.end() => {
                (UnacceptableCredential, "Too many iterations")
            }
            // The salt is sent to unauthenticated clients, so its size is limited.
            Some(new) if new.salt.0.len() > 1_024 => {
                (UnacceptableCredential, "The salt must not be longer than 1024 bytes")
            }
            None if !self.image().scram().contains_key(&(*mechanism, user.as_str().into())) => {
                (ResourceNotFound, "Attempt to delete a user credential that does not exist")
            }
            _ if is_duplicate => {
                (DuplicateResource, "A user credential cannot be altered twice in the same request")
            }
            _ => return Ok(()),
        };
        Err(ApiError::new(code, message))
    }
}
