//! The half of SCRAM that knows the users.
//!
//! **Invariants:** secrets are compared in constant time; a user who does not exist gets a salt and fails where a wrong
//! password does (S4).

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use klamm_cluster::controller::{SCRAM_ITERATIONS, ScramChange};
use klamm_cluster::image::{MetadataImage, ScramCredential, Secret};

use super::{Hash, base_36, xor};

/// A first message names a user and a nonce; nothing of a longer one is kept.
const FIRST_BYTES_MAX: usize = 2_048;

impl Hash {
    /// What a server keeps of a salted password.
    #[must_use]
    pub fn credential(self, salt: &[u8], salted_password: &[u8], iterations: i32) -> ScramCredential {
        let secret = |bytes: Vec<u8>| Secret(bytes.into());
        ScramCredential {
            salt: secret(salt.to_vec()),
            stored_key: secret(self.digest(&self.mac(salted_password, b"Client Key"))),
            server_key: secret(self.mac(salted_password, b"Server Key")),
            iterations,
        }
    }

    /// The same of a password, with a salt made of `random` and the least iterations.
    #[must_use]
    pub fn credential_of(self, password: &str, random: u128) -> ScramCredential {
        let (salt, iterations) = (base_36(0, random), *SCRAM_ITERATIONS.start());
        self.credential(salt.as_bytes(), &self.salted(password, salt.as_bytes(), iterations), iterations)
    }

    /// What gives `name` such a credential.
    #[must_use]
    pub fn user(self, name: &str, password: &str, random: u128) -> ScramChange {
        ScramChange {
            user: name.to_owned(),
            mechanism: self as i8,
            credential: Some(self.credential_of(password, random)),
        }
    }

    /// What no password opens.
    fn decoy(self, name: &str, Decoys { key, iterations }: Decoys) -> ScramCredential {
        let drawn = self.mac(&key.to_be_bytes(), name.as_bytes());
        let salt = base_36(drawn[16] & 3, drawn.first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes)));
        let zeros = Secret(vec![0; drawn.len()].into());

        ScramCredential {
            salt: Secret(salt.into()),
            stored_key: zeros.clone(),
            server_key: zeros,
            iterations,
        }
    }
}

/// What the credentials of users who do not exist are made of.
#[derive(Clone, Copy)]
pub(crate) struct Decoys {
    /// Nothing of a password may go into it: strangers see what comes out, and could try guesses against that at home.
    key: u128,
    iterations: i32,
}

impl Decoys {
    /// The id of a log directory is random, the same on all nodes and after a restart, and told to nobody before a login.
    pub(crate) fn of(hash: Hash, image: &MetadataImage) -> Self {
        let first = image.brokers().values().next();
        let id =
            first.map(|it| it.directories.iter().min().map_or(it.incarnation_id, |directory| directory.0));
        let model = image.scram().range((hash as i8, "".into())..).next();
        Self {
            key: id.map_or(0, |id| id.0),
            iterations: model.map_or(*SCRAM_ITERATIONS.start(), |(_, model)| model.iterations),
        }
    }
}

/// A server that has answered a client's first message.
pub(crate) struct Challenge {
    hash: Hash,
    pub(crate) user: String,
    /// The user is the id of a delegation token.
    pub(crate) is_token: bool,
    credential: ScramCredential,
    /// How the final message must begin.
    binding: String,
    client_nonce: String,
    nonce: String,
    /// Both first messages.
    said: String,
}

impl Challenge {
    /// Takes the first message, and gives the answer. `find` is given the name, and for a token a salt to use.
    pub(crate) fn new(
        hash: Hash,
        first: &[u8],
        random: u128,
        find: impl FnOnce(&str, Option<&[u8]>) -> Option<ScramCredential>,
        decoys: Decoys,
    ) -> Option<(Self, String)> {
        let first = std::str::from_utf8(first).ok().filter(|first| first.len() <= FIRST_BYTES_MAX)?;
        let (acting_as, bare) = first.strip_prefix("n,")?.split_once(',')?;
        let mut fields = bare.split(',');
        let (name, client_nonce) = (fields.next()?.strip_prefix("n=")?, fields.next()?.strip_prefix("r=")?);
        // Nobody acts as another (CVE-2017-12610).
        if !acting_as.is_empty() && acting_as.strip_prefix("a=") != Some(name) {
            return None;
        }
        let user = name.replace("=2C", ",").replace("=3D", "=");
        // Made for everybody, so that the time says nothing either.
        let decoy = hash.decoy(&user, decoys);
        let is_token = fields.any(|field| field.eq_ignore_ascii_case("tokenauth=true"));
        let credential = find(&user, is_token.then_some(&decoy.salt.0)).unwrap_or(decoy);
        let nonce = format!("{client_nonce}{}", base_36(0, random));
        let answer = format!("r={nonce},s={},i={}", BASE64.encode(&credential.salt.0), credential.iterations);
        let binding = format!("c={},r=", BASE64.encode(format!("n,{acting_as},")));
        let (client_nonce, said) = (client_nonce.to_owned(), format!("{bare},{answer}"));
        Some((Self { hash, user, is_token, credential, binding, client_nonce, nonce, said }, answer))
    }

    /// The server's last message, if the client's proves the password.
    pub(crate) fn verify(&self, last: &[u8]) -> Option<String> {
        let Self { hash, credential, .. } = self;
        let (unproven, proof) = std::str::from_utf8(last).ok()?.rsplit_once(",p=")?;
        let nonce = unproven.strip_prefix(&self.binding)?.split(',').next()?;
        // The server's whole nonce (CVE-2024-56128); librdkafka before 2.6.1 puts its own in front once more.
        if nonce != self.nonce && nonce.strip_prefix(&self.client_nonce) != Some(&self.nonce) {
            return None;
        }
        let said = format!("{},{unproven}", self.said);
        let client_key =
            xor(&BASE64.decode(proof).ok()?, &hash.mac(&credential.stored_key.0, said.as_bytes()));
        verify_slices_are_equal(&hash.digest(&client_key), &credential.stored_key.0).ok()?;
        Some(format!("v={}", BASE64.encode(hash.mac(&credential.server_key.0, said.as_bytes()))))
    }
}

/// A user as `kafka-storage.sh format --add-scram` takes one (S6); a missing salt is made of `random`.
///
/// # Errors
/// What is wrong, without anything of the text, which holds a password.
pub fn parse_user(text: &str, random: u128) -> Result<ScramChange, &'static str> {
    const FORM: &str = "write SCRAM-SHA-512=[name=NAME,password=PASSWORD], or SCRAM-SHA-256";
    let (mechanism, fields) =
        text.trim().strip_suffix(']').and_then(|text| text.split_once("=[")).ok_or(FORM)?;
    let hash = Hash::ALL.into_iter().find(|hash| hash.name() == mechanism).ok_or(FORM)?;
    let fields: Vec<_> =
        fields.split(',').map(|field| field.split_once('=')).collect::<Option<_>>().ok_or(FORM)?;
    if fields
        .iter()
        .any(|(key, _)| !["name", "password", "salt", "saltedpassword", "iterations"].contains(&key.trim()))
    {
        return Err("known are name, password, salt, saltedpassword and iterations");
    }
    let field = |name| {
        let (_, value) = fields.iter().find(|(key, _)| key.trim() == name)?;
        Some(value.strip_prefix('"').and_then(|value| value.strip_suffix('"')).unwrap_or(value))
            .filter(|value| !value.is_empty())
    };
    let decoded = |name| {
        field(name).map(|text| BASE64.decode(text).map_err(|_| "salts are written in base64")).transpose()
    };
    let iterations = field("iterations").map_or(Some(*SCRAM_ITERATIONS.start()), |text| text.parse().ok());
    let iterations =
        iterations.filter(|count| SCRAM_ITERATIONS.contains(count)).ok_or("iterations are 4096 to 16384")?;
    let salt = decoded("salt")?.unwrap_or_else(|| base_36(0, random).into_bytes());
    let salted = match (field("password"), decoded("saltedpassword")?) {
        (Some(password), None) => hash.salted(password, &salt, iterations),
        (None, Some(salted)) if field("salt").is_some() => salted,
        _ => return Err("give a password, or a saltedpassword with its salt"),
    };
    let credential = Some(hash.credential(&salt, &salted, iterations));
    Ok(ScramChange { user: field("name").ok_or(FORM)?.to_owned(), mechanism: hash as i8, credential })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scram::{final_message, first_message};

    const HASH: Hash = Hash::Sha256;

    fn challenge(first: &str, random: u128) -> Option<(Challenge, String)> {
        let known = parse_user("SCRAM-SHA-256=[name=a, password=\"pencil\",iterations=5000]", u128::MAX)
            .unwrap()
            .credential;
        Challenge::new(
            HASH,
            first.as_bytes(),
            random,
            |user, _| known.clone().filter(|_| user == "a,="),
            Decoys { key: 7, iterations: 5_000 },
        )
    }

    #[test]
    fn the_exchange_of_rfc_7677() {
        let answer =
            b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
        let (last, expected) =
            final_message(HASH, "pencil", "n,,n=user,r=rOprNGfwEbeRWgbNEkqO", answer).unwrap();
        assert!(last.ends_with(",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert_eq!(expected, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    }

    #[test]
    fn s4_s6_only_the_password_of_a_user_opens_and_a_stranger_is_asked_alike() {
        for (user, password, opens) in
            [("a,=", "pencil", true), ("a,=", "pen", false), ("b", "pencil", false)]
        {
            let first = first_message(user, 1);
            let (server, answer) = challenge(&first, 2).unwrap();
            assert!(
                answer.ends_with(",i=5000") && (24..=26).contains(&server.credential.salt.0.len()),
                "{answer}"
            );
            assert_eq!(challenge(&first, 3).unwrap().0.credential.salt, server.credential.salt);
            let (last, expected) = final_message(HASH, password, &first, answer.as_bytes()).unwrap();
            assert_eq!(server.verify(last.as_bytes()), opens.then_some(expected));
        }
    }

    #[test]
    fn cve_2024_56128_a_proof_counts_for_its_own_nonce_alone() {
        let first = first_message("a,=", 1);
        let (mut server, answer) = challenge(&first, 2).unwrap();
        let (last, _) = final_message(HASH, "pencil", &first, answer.as_bytes()).unwrap();
        server.nonce.push('x');
        assert_eq!(server.verify(last.as_bytes()), None);
    }

    #[test]
    fn s2_cve_2017_12610_nobody_acts_as_another_or_binds_a_channel() {
        assert!(challenge("n,a=b,n=b,r=1", 1).is_some());
        for first in ["n,a=admin,n=b,r=1", "y,,n=b,r=1", "p=tls-unique,,n=b,r=1", ""] {
            assert!(challenge(first, 1).is_none(), "{first}");
        }
    }
}
