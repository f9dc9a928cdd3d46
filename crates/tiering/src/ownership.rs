//! Decides whether a broker belongs to the copy of its cluster that owns the store.
//!
//! A restored backup has the same cluster ID, node IDs and metadata as its original. Only the random IDs of their processes differ.
//! The [`Claim`] therefore lists the owner's processes, and they add every broker that joins their cluster. After all of them have
//! stopped, a broker whose disk has the claim's current token starts the next generation. The token changes regularly, so a backup
//! has an old one.
//!
//! A copy can still have the current token if it starts seconds after a snapshot. The original then finds that its generation was
//! succeeded by a stranger, and takes the store back. The copy deletes nothing in the meantime.

use klamm_util::sort::SharedSort;
use serde::{Deserialize, Serialize};

use crate::documents::{Claim, Member, Succession};

/// A delayed write can bring back an earlier token, so a few are kept.
const TOKENS_MAX: usize = 4;

/// What a node's disk knows about the claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The latest tokens that the node has read as an owner, or was about to write.
    pub tokens: Vec<String>,
    /// Whether the claim is known to have existed. A store without it is then the wrong one.
    pub has_seen_marker: bool,
    /// The last take-over that the node has seen as an owner.
    pub taken_over_ms: i64,
    /// When the file was created, or 0 if the file system cannot tell. This reveals a copy of the file.
    pub created_ms: i64,
}

/// One broker process.
#[derive(Clone, Debug)]
pub struct Claimant {
    /// Its incarnation ID.
    pub incarnation: String,
    /// The generation in which it was last an owner.
    pub generation: Option<String>,
    /// What its disk knows.
    pub proof: Proof,
}

impl Proof {
    /// Makes `token` the latest one, so that tokens whose writes fail cannot displace the one in the store.
    pub fn remember(&mut self, token: &str) {
        self.tokens.retain(|known| known != token);
        self.tokens.insert(0, token.to_owned());
        self.tokens.truncate(TOKENS_MAX);
    }
}

impl Claimant {
    /// Returns the claim as it should be, apart from its token, or `None` if this broker is no owner. `brokers` are the unfenced
    /// brokers of its cluster.
    #[must_use]
    pub fn review(&self, found: &Claim, brokers: &[Member]) -> Option<Claim> {
        let lists = |members: &[Member], incarnation: &str| {
            members.iter().any(|member| member.incarnation == incarnation)
        };
        let is_own = |generation: &String| self.generation.as_ref() == Some(generation);
        let with_generation = |generation: &String, previous: Option<Succession>| Claim {
            generation: generation.clone(),
            previous,
            brokers: brokers.to_vec(),
            ..found.clone()
        };

        if let Some(previous) = &found.previous
            && is_own(&previous.generation)
            && !lists(brokers, &previous.by)
        {
            return Some(with_generation(&previous.generation, None));
        }

        if is_own(&found.generation) || lists(&found.brokers, &self.incarnation) {
            // This broker's view of the cluster may be older than the last writer's.
            let mut claim = found.clone();
            claim.brokers.extend_from_slice(brokers);
            claim.brokers.shared_sort_by_key(|member| (member.node, std::cmp::Reverse(member.epoch)));
            claim.brokers.dedup_by_key(|member| member.node);
            return Some(claim);
        }

        let previous = Succession { generation: found.generation.clone(), by: self.incarnation.clone() };
        self.proof.tokens.contains(&found.token).then(|| with_generation(&self.incarnation, Some(previous)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: i32, epoch: i64, incarnation: &str) -> Member {
        Member { node, epoch, incarnation: incarnation.to_owned() }
    }

    fn claimant(incarnation: &str, generation: Option<&str>, token: &str) -> Claimant {
        let proof = Proof { tokens: vec![token.to_owned()], ..Proof::default() };
        Claimant { incarnation: incarnation.to_owned(), generation: generation.map(str::to_owned), proof }
    }

    fn claim() -> Claim {
        Claim {
            generation: "g".to_owned(),
            token: "new".to_owned(),
            brokers: vec![member(1, 1, "a"), member(2, 2, "b")],
            ..Claim::default()
        }
    }

    #[test]
    fn a_broker_with_an_old_token_is_an_owner_only_once_an_owner_lists_it() {
        let brokers = [member(1, 1, "a"), member(2, 9, "restarted")];
        let restarted = claimant("restarted", None, "old");
        assert_eq!(restarted.review(&claim(), &brokers), None);

        let owner = claimant("a", Some("g"), "new");
        let listed = owner.review(&claim(), &brokers).unwrap();
        assert_eq!(restarted.review(&listed, &brokers), Some(listed.clone()));
        assert_eq!(owner.review(&listed, &claim().brokers), Some(listed));
    }

    #[test]
    fn an_owner_yields_to_its_own_cluster_and_to_an_operator_but_not_to_a_snapshot() {
        let owner = claimant("a", Some("g"), "new");
        let brokers = [member(1, 1, "a"), member(2, 9, "next")];
        let succeeded = claimant("next", None, "new").review(&claim(), &brokers).unwrap();
        assert_eq!(owner.review(&succeeded, &brokers).unwrap().generation, "next");
        assert_eq!(owner.review(&succeeded, &claim().brokers), Some(claim()));

        let taken_over = Claim { generation: "other".to_owned(), ..Claim::default() };
        assert_eq!(owner.review(&taken_over, &claim().brokers), None);
    }

    #[test]
    fn failed_writes_do_not_displace_the_stored_token() {
        let mut proof = Proof::default();
        for unwritten in 0..9 {
            proof.remember("stored");
            proof.remember(&unwritten.to_string());
            assert!(proof.tokens.iter().any(|token| token == "stored"));
        }
    }
}
