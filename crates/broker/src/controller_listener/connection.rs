//! Connections to the controller listener. Requests are handled one at a time: each response is sent before
//! the next request is read.
//!
//! Users other than nodes may be able to authenticate here. The listener therefore has memory budgets like a
//! broker's, and shares its connection slots fairly: among addresses before authentication, and among users
//! after it.

use std::io::ErrorKind;
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::acl::Operation;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::broker_heartbeat::BrokerHeartbeatRequest;

use super::{ACCEPT_RETRY_MS, CONNECTIONS_MAX, ControllerNode, PeerAddress, apis};
use crate::net::input::InputBuffer;
use crate::observability::audit;
use crate::request::framing::send_all;
use crate::request::limits::fair::Holding;
use crate::request::limits::unfinished::{RequestEviction, UnfinishedRequest};
use crate::request::limits::{EVICT_AFTER_MS, RETRY_MS, UNCHARGED_BYTES_MAX};
use crate::request::{CloseReason, Frame, HandlerOutcome};
use crate::security::{Authenticator, Channel, ClientSession, SaslSession};
use klamm_host::{Interest, Listener, OutQueue, Socket, Transport};

/// Accepts connections until the node stops.
pub(super) async fn accept(node: Arc<ControllerNode>, name: Arc<str>, mut listener: Listener) {
    loop {
        let accepted = tokio::select! { biased;
            () = node.member_commands.closed() => return,
            accepted = listener.accept() => accepted,
        };

        match accepted {
            Ok((transport, peer)) => match take_slot(&node, peer.ip().to_string().into()) {
                Ok(slot) => {
                    let task_node = node.clone();
                    let name = name.clone();
                    node.host.spawn_isolated("controller connection", async move {
                        serve(&task_node, name, transport, peer, slot).await;
                    });
                }
                Err(reason) => node.security.warn_closed(&name, peer.ip(), node.host.mono(), &reason),
            },
            Err(error) => {
                tracing::warn!(%error, "the controller listener failed to accept a connection; retrying");
                node.host.sleep_until(node.host.mono().plus_ms(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

fn take_slot(node: &ControllerNode, owner: Arc<str>) -> Result<Holding, CloseReason> {
    let mut slot = node.connection_slots.holding(owner);
    if slot.try_grow(1, node.host.mono(), true) {
        Ok(slot)
    } else {
        Err(CloseReason::Rejected(format!("the limit of {CONNECTIONS_MAX} connections has been reached")))
    }
}

/// Runs `work`, and cancels it if `reservation` is evicted first.
fn unless_evicted<T, F: Future<Output = Result<T, CloseReason>>>(
    reservation: &Holding,
    work: F,
) -> impl Future<Output = Result<T, CloseReason>> + use<T, F> {
    let eviction = reservation.eviction();
    async move {
        tokio::select! { biased;
            result = work => result,
            () = eviction.evicted() => Err(CloseReason::Evicted),
        }
    }
}

async fn serve(
    node: &Arc<ControllerNode>,
    listener: Arc<str>,
    socket: Socket,
    peer: PeerAddress,
    slot: Holding,
) {
    // There may be no image yet: the users are among the cluster's first records, and the controllers
    // replicate those through this listener.
    let image = || {
        let observed = node.observed.borrow();
        (observed.has_caught_up && !observed.image.is_empty()).then(|| Arc::new(observed.image.clone()))
    };
    let authenticator = Authenticator {
        is_in_process: false,
        host: &node.host,
        security: &node.security,
        listener: &listener,
        peer: peer.ip(),
        image: &image,
        api_versions: &|frame| apis::api_versions(node, frame),
    };

    let mut heartbeat_broker = None;
    let work = async {
        let (channel, session, sasl_session) =
            unless_evicted(&slot, authenticator.authenticate(socket)).await?;
        // From here on, the connection counts against its session's owner instead of its address.
        drop(slot);
        let slot = take_slot(node, session.owner())?;

        let bytes_max = usize::try_from(node.config.socket_request_max_bytes).unwrap_or(0);
        let mut connection = Connection {
            node,
            listener: listener.clone(),
            channel,
            input: InputBuffer::new(node.request_memory.clone(), bytes_max),
            memory: node.response_memory.holding(session.owner()),
            session,
            sasl_session,
            is_node: false,
        };

        let eviction = connection.memory.eviction();
        tokio::select! { biased;
            result = unless_evicted(&slot, connection.serve_requests(&authenticator, &mut heartbeat_broker)) => result,
            () = eviction.evicted() => Err(CloseReason::Evicted),
        }
    };

    let reason = tokio::select! { biased;
        () = node.member_commands.closed() => CloseReason::Stopping,
        result = work => result.err().unwrap_or(CloseReason::PeerClosed),
    };

    if let Some(broker) = heartbeat_broker {
        node.on_heartbeat_connection_closed(broker);
    }
    authenticator.log_close(&reason);
    tracing::debug!(%peer, %reason, "connection to the controller closed");
}

struct Connection<'a> {
    node: &'a Arc<ControllerNode>,
    /// The name of the listener that accepted the connection.
    listener: Arc<str>,
    channel: Channel,
    input: InputBuffer,
    /// This connection's share of the response memory budget.
    memory: Holding,
    session: ClientSession,
    sasl_session: Option<Box<SaslSession>>,
    /// Whether the last request had the `ClusterAction` permission, which marks the peer as a node. A node's
    /// idle connection stays open, so that it is ready for an election.
    is_node: bool,
}

impl Connection<'_> {
    /// Serves requests until the peer disconnects. Sets `heartbeat_broker` to the broker whose heartbeats
    /// arrive on this connection.
    async fn serve_requests(
        &mut self,
        authenticator: &Authenticator<'_>,
        heartbeat_broker: &mut Option<NodeId>,
    ) -> Result<(), CloseReason> {
        let node = self.node;
        let client = self.session.identity.clone();
        while let Some(bytes) = self.read_frame().await? {
            let frame = Frame::parse(bytes, apis::served_apis(), node.config.response_bytes_max)?;
            self.reserve(frame.cost_bytes).await?;
            if let Some(sasl_session) = &self.sasl_session {
                sasl_session.check(&node.host, frame.api, (authenticator.image)().as_deref())?;
            }

            let access = node.access(&client, &frame)?;
            self.is_node =
                access.as_ref().is_none_or(|access| access.allows_on_cluster(Operation::ClusterAction));
            if frame.api == ApiKey::BrokerHeartbeat && self.is_node {
                *heartbeat_broker = Some(NodeId(frame.clone().decode::<BrokerHeartbeatRequest>()?.broker_id));
            }

            let reauthenticating = self
                .sasl_session
                .as_mut()
                .filter(|sasl_session| sasl_session.is_reauthentication(&node.host, frame.api));
            let outcome = match reauthenticating {
                Some(sasl_session) => {
                    sasl_session.reauthenticate(&node.host, frame, (authenticator.image)())?
                }
                None => audit::with_audit(&client, frame, |frame| {
                    apis::handle(node, &self.listener, &client, access, frame)
                }),
            };
            self.respond(outcome).await?;
        }
        Ok(())
    }

    /// Reads the next request without its length prefix. Returns `None` if the peer has closed the
    /// connection.
    async fn read_frame(&mut self) -> Result<Option<Bytes>, CloseReason> {
        let host = &self.node.host;
        let eviction = Arc::<RequestEviction>::default();
        let mut unfinished: Option<UnfinishedRequest> = None;
        let mut last_read = host.mono();
        loop {
            if let Some(frame) = self.input.next_frame()? {
                return Ok(Some(frame));
            }

            let now = host.mono();
            let mut is_starved = match self.input.read_buffer().map(|buffer| self.channel.try_read(buffer)) {
                None => true,
                Some(Ok(0)) => return Ok(None),
                Some(Ok(_)) => {
                    last_read = now;
                    continue;
                }
                Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => false,
                Some(Err(error)) => return Err(error.into()),
            };

            self.input.release_unused();
            if self.input.is_large_and_unfinished() {
                let request = unfinished.get_or_insert_with(|| {
                    self.node.unfinished.begin(self.memory.owner(), now, eviction.clone())
                });
                is_starved = self.input.report_progress(request, now, is_starved);
            }
            if is_starved && now.since_ms(last_read) >= EVICT_AFTER_MS {
                last_read = now;
                self.node.unfinished.evict_one(now);
            }

            let may_idle = self.is_node && self.input.len() == 0;
            let idle_at = last_read.plus_ms(self.node.config.idle_ms_max());
            tokio::select! { biased;
                () = eviction.evicted() => return Err(CloseReason::Slowest),
                ready = self.channel.ready(Interest { read: true, write: false }), if !is_starved => ready?,
                () = async { host.sleep_until(now.plus_ms(RETRY_MS)).await }, if is_starved => {}
                () = async { host.sleep_until(idle_at).await }, if !may_idle => return Err(CloseReason::Idle),
            }
        }
    }

    /// Waits until the memory for a response is granted.
    async fn reserve(&mut self, cost_bytes: usize) -> Result<(), CloseReason> {
        let host = &self.node.host;
        let since = host.mono();
        let mut unfinished: Option<UnfinishedRequest> = None;
        while !self.memory.try_grow(cost_bytes, host.mono(), host.mono().since_ms(since) >= EVICT_AFTER_MS) {
            // The waiting request keeps its request memory, which other connections may need.
            let begin = || self.node.unfinished.begin(self.memory.owner(), since, Arc::default());
            let request = unfinished.get_or_insert_with(begin);
            self.input.report_progress(request, host.mono(), false);
            if request.is_evicted() {
                return Err(CloseReason::Slowest);
            }
            host.sleep_until(host.mono().plus_ms(RETRY_MS)).await;
        }
        Ok(())
    }

    async fn respond(&mut self, outcome: HandlerOutcome) -> Result<(), CloseReason> {
        let host = &self.node.host;
        let mut output = OutQueue::default();
        for part in outcome.finish().await?.parts {
            output.push(part);
        }
        self.input.release_unused();
        self.memory.set(
            if output.remaining_bytes() > UNCHARGED_BYTES_MAX { output.remaining_bytes() } else { 0 },
            host.mono(),
        );
        let idle_at = host.mono().plus_ms(self.node.config.idle_ms_max());
        tokio::select! { biased;
            sent = send_all(&mut self.channel, output) => sent?,
            () = async { host.sleep_until(idle_at).await } => return Err(CloseReason::Idle),
        }
        self.memory.set(0, host.mono());
        Ok(())
    }
}
