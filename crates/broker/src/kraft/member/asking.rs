//! How a question reaches another controller, and what is told of those that do not answer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use klamm_quorum::member::{Lost, Request, Response};
use klamm_quorum::observer::{Address, Answer, Question};

use crate::peers::connection::{IdlePeers, Peer, PeerError, within};
use crate::security::Caller;
use klamm_host::Host;

/// The first version that names where the leader listens.
const FETCH_VERSION_MIN: i16 = 17;
const FETCH_SNAPSHOT_VERSION_MIN: i16 = 1;

/// Why there is no answer, for the core and for people.
pub(super) struct Missing(pub(super) Lost, pub(super) String);

/// Asks another node one question.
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

/// What was told of controllers that are not well: once of each, since the others may go on naming one that is away.
#[derive(Default)]
pub(super) struct Told {
    of: BTreeMap<Address, String>,
    is_full: bool,
}

impl Told {
    pub(super) fn is_news(&mut self, controller: &Address, trouble: &str) -> bool {
        self.of.insert(controller.clone(), trouble.to_owned()).is_none_or(|told| told != trouble)
    }

    pub(super) fn is_well(&mut self, controller: &Address) {
        self.of.remove(controller);
    }

    /// Notes whether the disk is full; true if that is news.
    pub(super) fn is_full(&mut self, is_full: bool) -> bool {
        std::mem::replace(&mut self.is_full, is_full) != is_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trouble_is_told_once_of_each_controller_until_it_is_well() {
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
