//! The half of a login that knows the users.

use std::collections::BTreeMap;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA256, digest};
use klamm_cluster::image::{MetadataImage, ScramCredential};

use super::Mechanism;
use crate::scram::server::{Challenge, Decoys};

/// Who may log in.
#[derive(Clone, Copy)]
pub struct Users<'a> {
    /// Passwords by name, for PLAIN.
    pub plain: &'a BTreeMap<String, String>,
    /// Has the users of SCRAM.
    pub image: &'a MetadataImage,
    /// One more of those, which counts before the image's.
    pub extra: Option<(&'a str, &'a ScramCredential)>,
}

/// What a server makes of a token.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Send this, and bring the next one.
    More(String),
    /// This user is logged in; send that.
    Done(String, String),
    /// Nobody is.
    Failed,
}

/// The server's half.
pub struct Server {
    mechanism: Mechanism,
    challenge: Option<Challenge>,
}

impl Server {
    /// Waits for a first token.
    #[must_use]
    pub fn new(mechanism: Mechanism) -> Self {
        Self { mechanism, challenge: None }
    }

    /// Takes the client's next token. `random` must be unpredictable.
    pub fn step(&mut self, token: &[u8], users: Users<'_>, random: u128) -> Step {
        let step = match (self.mechanism, self.challenge.take()) {
            (Mechanism::Plain, _) => {
                plain_user(token, users.plain).map(|user| Step::Done(user, String::new()))
            }
            (_, Some(challenge)) => challenge.verify(token).map(|last| Step::Done(challenge.user, last)),
            (Mechanism::Scram(hash), None) => {
                let all = users.image.scram();
                let find = |user: &str| match users.extra {
                    Some((name, credential)) if name == user => Some(credential.clone()),
                    _ => all
                        .get(&(hash as i8, user.into()))
                        .map(|credential| ScramCredential::clone(credential)),
                };
                Challenge::new(hash, token, random, find, Decoys::of(hash, users.image)).map(
                    |(challenge, answer)| {
                        self.challenge = Some(challenge);
                        Step::More(answer)
                    },
                )
            }
        };
        step.unwrap_or(Step::Failed)
    }
}

fn plain_user(token: &[u8], users: &BTreeMap<String, String>) -> Option<String> {
    let fields: Vec<&str> = std::str::from_utf8(token).ok()?.splitn(4, '\0').collect();
    let [acting_as, user, password] = fields[..] else { return None };
    // As digests, so that not even the length shows in the time (CVE-2021-38153).
    let [given, known] =
        [password, users.get(user).map_or("", String::as_str)].map(|text| digest(&SHA256, text.as_bytes()));
    verify_slices_are_equal(given.as_ref(), known.as_ref()).ok()?;
    (!password.is_empty() && ["", user].contains(&acting_as)).then(|| user.to_owned())
}

#[cfg(test)]
mod tests {
    use klamm_cluster::controller::with_first_users;
    use klamm_protocol::ids::{Offset, Uuid};
    use klamm_protocol::messages::metadata_records::RegisterBrokerRecord;

    use super::*;
    use crate::scram::Hash;

    #[test]
    fn s4_a_strangers_salt_outlives_a_restart_and_says_nothing_of_any_password() {
        let answer = |password, process, directory| {
            let mut records = with_first_users(None, &[Hash::Sha256.user("admin", password, 1)]);
            records.push(
                RegisterBrokerRecord {
                    incarnation_id: Uuid(process),
                    log_dirs: vec![Uuid(directory)],
                    ..Default::default()
                }
                .into(),
            );
            let image = &klamm_cluster::snapshot::image_of(Offset(0), &records);
            Server::new(Mechanism::Scram(Hash::Sha256)).step(
                b"n,,n=nobody,r=1",
                Users { plain: &BTreeMap::new(), image, extra: None },
                1,
            )
        };
        assert_eq!(answer("one", 1, 1_000), answer("another", 2, 1_000));
        assert_ne!(answer("one", 1, 1_000), answer("one", 1, 2_000));
    }

    #[test]
    fn s3_cve_2017_12610_cve_2021_38153_plain_takes_three_fields_of_one_user() {
        let users = BTreeMap::from([("a".to_owned(), "secret".to_owned())]);
        for token in ["\0a\0secret", "a\0a\0secret"] {
            assert_eq!(plain_user(token.as_bytes(), &users).as_deref(), Some("a"));
        }
        for token in
            ["admin\0a\0secret", "\0a\0secre", "\0b\0", "\0b\0secret", "\0a\0secret\0", "a\0secret", ""]
        {
            assert_eq!(plain_user(token.as_bytes(), &users), None, "{token:?}");
        }
    }
}
