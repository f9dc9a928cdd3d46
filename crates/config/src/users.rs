//! The SCRAM users that a node creates at startup, because until they exist no client can authenticate to create them.

use bytes::Bytes;
use klamm_cluster::controller::ScramChange;
use klamm_cluster::image::{MetadataImage, Secret};
use klamm_security::scram::Hash;

/// The users to create at startup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BootstrapUsers {
    /// Written together with the records that bootstrap a new cluster.
    pub for_new_cluster: Vec<ScramChange>,
    /// The users that a container's variables name. They too are only written for a new cluster.
    pub from_variables: Vec<PasswordUser>,
    /// Written by a standalone node that does not have this user yet. If the flag is true, it also overwrites
    /// an existing user.
    pub admin: Option<(ScramChange, bool)>,
}

/// A SCRAM user whose password has not been salted yet.
#[derive(Clone, Debug, PartialEq)]
pub struct PasswordUser {
    pub(super) hash: Hash,
    pub(super) name: String,
    password: Secret,
}

impl PasswordUser {
    pub(super) fn new(hash: Hash, name: &str, password: &str) -> Self {
        Self { hash, name: name.to_owned(), password: Secret(Bytes::copy_from_slice(password.as_bytes())) }
    }
}

impl BootstrapUsers {
    /// Returns the credentials to write when a new cluster is bootstrapped. `random` supplies the salts.
    pub fn initial(&self, random: &dyn Fn() -> u128) -> Vec<ScramChange> {
        let salted = |user: &PasswordUser| {
            user.hash.user_change(&user.name, &String::from_utf8_lossy(&user.password.0), random())
        };
        self.from_variables.iter().map(salted).chain(self.for_new_cluster.iter().cloned()).collect()
    }

    /// Returns the name of a user that a variable names and that the cluster does not have.
    pub fn first_missing(&self, image: &MetadataImage) -> Option<&str> {
        let exists =
            |user: &PasswordUser| image.scram().contains_key(&(user.hash as i8, user.name.as_str().into()));
        self.from_variables.iter().find(|user| !exists(user)).map(|user| user.name.as_str())
    }
}
