//! Users of SCRAM (KIP-554). A password is salted here and never sent.

use std::collections::BTreeMap;

use klamm_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use klamm_protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use klamm_protocol::ordered::CollectOrdered;
use klamm_security::scram::{self, Hash};

use super::scatter::{Route, item};
use super::{Admin, Call, Each, coded};
use crate::error::Error;
use crate::partition::text;

coded! {
    /// The hash of a credential; a user may have one of each.
    ScramMechanism { Sha256 = 1 "SCRAM-SHA-256", Sha512 = 2 "SCRAM-SHA-512", }
}

/// A change of one credential.
#[derive(Clone)]
pub enum ScramChange {
    /// Makes or replaces it, with that password and so many iterations: 4096 to 16384.
    Set(ScramMechanism, String, i32),
    /// Deletes it.
    Delete(ScramMechanism),
}

/// Leaves out the password.
impl std::fmt::Debug for ScramChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Set(mechanism, _, iterations) => {
                f.debug_tuple("Set").field(mechanism).field(&"[redacted]").field(iterations).finish()
            }
            Self::Delete(mechanism) => f.debug_tuple("Delete").field(mechanism).finish(),
        }
    }
}

impl Admin {
    /// All users, with the iterations of each of their credentials.
    pub async fn list_users(&self) -> Result<BTreeMap<String, BTreeMap<ScramMechanism, i32>>, Error> {
        self.list_users_boxed().await
    }

    fn list_users_boxed(&self) -> Call<'_, BTreeMap<String, BTreeMap<ScramMechanism, i32>>> {
        Box::pin(async move {
            // Null means all too, but Kafka 4.4 fails over it where it should refuse, and never answers.
            self.one(Route::Any, DescribeUserScramCredentialsRequest { users: Some(Vec::new()) }, |answer| {
                let users = answer.results.iter().map(|it| {
                    (
                        it.user.to_string(),
                        it.credential_infos
                            .iter()
                            .map(|it| (ScramMechanism::of(it.mechanism), it.iterations))
                            .collect_ordered(),
                    )
                });
                item("users", answer.error_code, answer.error_message.as_deref(), users.collect_ordered()).1
            })
            .await
        })
    }

    /// One change for each user: a broker takes no more at once.
    pub async fn alter_users(
        &self,
        changes: BTreeMap<String, ScramChange>,
    ) -> Result<Each<String, ()>, Error> {
        self.alter_users_boxed(changes).await
    }

    fn alter_users_boxed(&self, changes: BTreeMap<String, ScramChange>) -> Call<'_, Each<String, ()>> {
        Box::pin(async move {
            let build = |users: &[String]| {
                let mut request = AlterUserScramCredentialsRequest::default();
                for (name, change) in users.iter().map(|user| (text(user), &changes[user])) {
                    match *change {
                        ScramChange::Delete(mechanism) => request
                            .deletions
                            .push(ScramCredentialDeletion { name, mechanism: mechanism as i8 }),
                        ScramChange::Set(mechanism, ref password, iterations) => {
                            let hash =
                                if mechanism == ScramMechanism::Sha256 { Hash::Sha256 } else { Hash::Sha512 };
                            let salt = scram::salt(self.cluster.runtime.random());
                            // The broker refuses more, and says so.
                            let salted_password = hash
                                .salted(
                                    password,
                                    salt.as_bytes(),
                                    iterations.clamp(1, *scram::ITERATIONS.end()),
                                )
                                .into();
                            request.upsertions.push(ScramCredentialUpsertion {
                                name,
                                mechanism: mechanism as i8,
                                iterations,
                                salt: salt.into(),
                                salted_password,
                            });
                        }
                    }
                }
                request
            };
            self.each(
                changes.keys().cloned().collect(),
                |_| Route::Any,
                build,
                |_, answer| {
                    Ok(answer
                        .results
                        .iter()
                        .map(|it| item(it.user.to_string(), it.error_code, it.error_message.as_deref(), ()))
                        .collect())
                },
            )
            .await
        })
    }
}
