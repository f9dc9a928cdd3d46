//! Sends quorum requests to other controllers, and deduplicates the warnings about those that fail.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use klamm_quorum::member::{Lost, Request, Response};
use klamm_quorum::observer::{Address, Answer, Question};

use crate::peers::connection::{IdlePeers, Peer, PeerError, within};
use crate::security::Caller;
use klamm_host::Host;

/// The first Fetch version whose response includes the leader's endpoint.
const FETCH_VERSION_MIN: i16 = 17;
const FETCH_SNAPSHOT_VERSION_MIN: i16 = 1;

/// A failed request: the kind of failure for the state machine, and a description for the operator.
pub(super) struct Missing(pub(super) Lost, pub(super) String);

/// Sends a single quorum request to another node.
pub(super) struct Asking<H: Host> {
    pub(super) host: H,
    pub(super) peers: Arc<IdlePeers<H::Transport>>,
    pub(super) caller: Caller,
    pub(super) cluster_id: Arc<str>,
}

impl<H: Host> Asking<H> {
    pub(super) async fn ask(&self, to: &Address, request: Request, ms_max: u64) -> Result<Response, Missing> {
        within(&self.host, ms_max, self.answer(to, &request)).await.map_err(|error| {
            let is_refused =
                matches!(&error, PeerError::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused);
            Missing(if is_refused { Lost::Refused } else { Lost::Silent }, error.to_string())
        })
    }

    async fn answer(&self, to: &Address, request: &Request) -> Result<Response, PeerError> {
        let place = (to.host.clone(), to.port);
        let peer = match self.peers.take(&place) {
            Some(peer) => peer,
            None => Peer::connect(&self.host, &to.host, to.port, &self.caller).await?,
        };
        let id = &*self.cluster_id;
        let (peer, response) = match request {
            Request::Vote(vote) => {
                let (peer, answer) = peer.ask(&vote.request(id), 0).await?;
                (peer, Response::Reply((&answer).into()))
            }
            Request::BeginEpoch(begin) => {
                let (peer, answer) = peer.ask(&begin.request(id), 0).await?;
                (peer, Response::Reply((&answer).into()))
            }
            Request::EndEpoch(end) => {
                let (peer, answer) = peer.ask(&end.request(id), 0).await?;
                (peer, Response::Reply((&answer).into()))
            }
            Request::Follow(Question::Fetch(fetch)) => {
                let (peer, answer) = peer.ask(fetch, FETCH_VERSION_MIN).await?;
                (peer, Response::Follow(Answer::Fetch(answer)))
            }
            Request::Follow(Question::FetchSnapshot(fetch)) => {
                let (peer, answer) = peer.ask(fetch, FETCH_SNAPSHOT_VERSION_MIN).await?;
                (peer, Response::Follow(Answer::FetchSnapshot(answer)))
            }
        };
        self.peers.keep(place, peer);
        Ok(response)
    }
}

/// The problems that have already been logged.
///
/// Each controller's problem is logged only once, because other nodes may keep redirecting this node to a
/// controller that is down.
#[derive(Default)]
pub(super) struct Told {
    of: BTreeMap<Address, String>,
    is_full: bool,
}

impl Told {
    /// Records a problem, and returns whether it differs from the last one for this controller.
    pub(super) fn is_news(&mut self, controller: &Address, trouble: &str) -> bool {
        self.of.insert(controller.clone(), trouble.to_owned()).is_none_or(|told| told != trouble)
    }

    pub(super) fn is_well(&mut self, controller: &Address) {
        self.of.remove(controller);
    }

    /// Records whether the disk is full, and returns whether that has changed.
    pub(super) fn is_full(&mut self, is_disk_full: bool) -> bool {
        std::mem::replace(&mut self.is_full, is_disk_full) != is_disk_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_logged_once_per_controller_until_it_recovers() {
        let [away, other] = ["a", "b"].map(|host| Address { host: host.to_owned(), port: 1 });
        let mut told = Told::default();
        assert!(told.is_news(&away, "refused"));
        told.is_well(&other);
        assert!(!told.is_news(&away, "refused"));
        assert!(told.is_news(&other, "refused"));
        assert!(told.is_news(&away, "another cluster"));
        told.is_well(&away);
        assert!(told.is_news(&away, "another cluster"));
    }
}
