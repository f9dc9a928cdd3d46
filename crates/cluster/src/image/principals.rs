//! What metadata holds about users and clients: ACLs, SCRAM credentials, delegation tokens,
//! quotas. Kept and carried into snapshots; acted upon elsewhere.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::metadata_records::{
    AccessControlEntryRecord, DelegationTokenRecord, UserScramCredentialRecord,
};
use klamm_protocol::time::WallMs;

/// Whom a quota applies to: entity type and name, sorted by type; no name is "the default".
pub type QuotaEntity = Vec<(Arc<str>, Option<Arc<str>>)>;

/// Bytes that no log and no dump may show.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Bytes);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

/// An access control entry, with Kafka's numbers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AclEntry {
    /// `ResourceType`.
    pub resource_type: i8,
    /// The resource's name, prefix or `*`.
    pub resource_name: Arc<str>,
    /// `PatternType`.
    pub pattern_type: i8,
    /// The principal, `User:alice`.
    pub principal: Arc<str>,
    /// The host or `*`.
    pub host: Arc<str>,
    /// `AclOperation`.
    pub operation: i8,
    /// `AclPermissionType`.
    pub permission_type: i8,
}

impl AclEntry {
    pub(crate) fn to_record(&self, id: Uuid) -> AccessControlEntryRecord {
        AccessControlEntryRecord {
            id,
            resource_type: self.resource_type,
            resource_name: self.resource_name.to_string().into(),
            pattern_type: self.pattern_type,
            principal: self.principal.to_string().into(),
            host: self.host.to_string().into(),
            operation: self.operation,
            permission_type: self.permission_type,
        }
    }

    pub(super) fn from_record(record: &AccessControlEntryRecord) -> Self {
        Self {
            resource_type: record.resource_type,
            resource_name: Arc::from(&*record.resource_name),
            pattern_type: record.pattern_type,
            principal: Arc::from(&*record.principal),
            host: Arc::from(&*record.host),
            operation: record.operation,
            permission_type: record.permission_type,
        }
    }
}

/// Tells a user apart from an earlier one of the same name that was deleted. A new password keeps the incarnation.
///
/// It exists in this process's memory only, so it has no part in the equality of images.
#[derive(Clone, Debug, Default)]
pub struct Incarnation(Arc<()>);

impl Incarnation {
    /// True if both are clones of one incarnation.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl PartialEq for Incarnation {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// A SCRAM credential (KIP-554).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScramCredential {
    /// The salt.
    pub salt: Secret,
    /// Proves the client.
    pub stored_key: Secret,
    /// Proves the server.
    pub server_key: Secret,
    /// Iterations of the hash.
    pub iterations: i32,
}

impl ScramCredential {
    pub(crate) fn to_record(&self, mechanism: i8, user: &str) -> UserScramCredentialRecord {
        UserScramCredentialRecord {
            name: user.to_owned().into(),
            mechanism,
            salt: self.salt.0.clone(),
            stored_key: self.stored_key.0.clone(),
            server_key: self.server_key.0.clone(),
            iterations: self.iterations,
        }
    }

    pub(super) fn from_record(record: &UserScramCredentialRecord) -> Self {
        // Copies, so that the credential does not pin the batch it came in.
        let secret = |bytes: &Bytes| Secret(Bytes::copy_from_slice(bytes));
        Self {
            salt: secret(&record.salt),
            stored_key: secret(&record.stored_key),
            server_key: secret(&record.server_key),
            iterations: record.iterations,
        }
    }
}

/// A delegation token (KIP-48).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelegationToken {
    /// The principal it speaks for.
    pub owner: Arc<str>,
    /// The principal that asked for it.
    pub requester: Arc<str>,
    /// Principals that may renew it.
    pub renewers: Vec<Arc<str>>,
    /// When it was issued.
    pub issue_timestamp_ms: i64,
    /// When it ends for good.
    pub max_timestamp_ms: i64,
    /// When it ends unless renewed.
    pub expiration_timestamp_ms: i64,
}

impl DelegationToken {
    /// Whether nobody logs in by it any more.
    #[must_use]
    pub fn has_expired(&self, now: WallMs) -> bool {
        self.expiration_timestamp_ms.min(self.max_timestamp_ms) < now.0
    }

    /// Whether `principal` is its owner or one of its renewers.
    #[must_use]
    pub fn is_renewed_by(&self, principal: &str) -> bool {
        self.renewers.iter().chain([&self.owner]).any(|it| **it == *principal)
    }

    pub(crate) fn to_record(&self, id: &str) -> DelegationTokenRecord {
        DelegationTokenRecord {
            owner: self.owner.to_string().into(),
            requester: self.requester.to_string().into(),
            renewers: self.renewers.iter().map(|renewer| renewer.to_string().into()).collect(),
            issue_timestamp: self.issue_timestamp_ms,
            max_timestamp: self.max_timestamp_ms,
            expiration_timestamp: self.expiration_timestamp_ms,
            token_id: id.to_owned().into(),
        }
    }

    pub(super) fn from_record(record: &DelegationTokenRecord) -> Self {
        Self {
            owner: Arc::from(&*record.owner),
            requester: Arc::from(&*record.requester),
            renewers: record.renewers.iter().map(|renewer| Arc::from(&**renewer)).collect(),
            issue_timestamp_ms: record.issue_timestamp,
            max_timestamp_ms: record.max_timestamp,
            expiration_timestamp_ms: record.expiration_timestamp,
        }
    }
}
