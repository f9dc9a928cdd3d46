//! Connections to a controller: one request after the other, each answered before the next is read.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::BytesMut;
use klamm_cluster::acl::Operation;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::broker_heartbeat::BrokerHeartbeatRequest;

use super::{ACCEPT_RETRY_MS, CONNECTIONS_MAX, ControllerNode, PeerAddress, apis};
use crate::audit;
use crate::framing::{read_frame, send_all};
use crate::request::{CloseReason, Frame};
use crate::security::Entrance;
use klamm_host::{Host, Listener, OutQueue};

/// Accepts connections until the node stops.
pub(super) async fn accept<H: Host>(node: Arc<ControllerNode<H>>, mut listener: H::Listener) {
    let count = Arc::new(AtomicUsize::new(0));
    loop {
        let accepted = tokio::select! { biased;
            () = node.asked.closed() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((transport, peer)) if count.load(Ordering::Relaxed) < CONNECTIONS_MAX => {
                count.fetch_add(1, Ordering::Relaxed);
                let (node, count) = (node.clone(), count.clone());
                let host = node.host.clone();
                host.spawn("controller connection", async move {
                    serve(&node, transport, peer).await;
                    count.fetch_sub(1, Ordering::Relaxed);
                });
            }
            Ok((_, peer)) => tracing::warn!(%peer, "connection refused: {CONNECTIONS_MAX} are open"),
            Err(error) => {
                tracing::warn!(%error, "the controller cannot accept a connection; trying again");
                node.host.sleep_until(node.host.mono().plus_ms(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

async fn serve<H: Host>(node: &Arc<ControllerNode<H>>, socket: H::Transport, peer: PeerAddress) {
    // Users are among a cluster's first records, which its controllers agree on by this listener.
    let image = || {
        let observed = node.observed.borrow();
        (observed.has_caught_up && !observed.image.is_empty()).then(|| Arc::new(observed.image.clone()))
    };
    let entrance = Entrance {
        is_within: false,
        host: &node.host,
        security: &node.security,
        listener: &node.config.controller_listeners[0].name,
        peer: peer.ip(),
        image: &image,
        api_versions: &|frame| apis::api_versions(node, frame),
    };
    let mut heard = None;
    let reason = tokio::select! { biased;
        () = node.asked.closed() => CloseReason::Stopping,
        ended = answer_all(node, &entrance, socket, &mut heard) => ended.err().unwrap_or(CloseReason::PeerClosed),
    };
    if let Some(broker) = heard {
        node.close(broker);
    }
    entrance.tell(&reason);
    tracing::debug!(%peer, %reason, "connection to the controller closed");
}

/// `heard` is the broker whose heartbeats come by this connection.
async fn answer_all<H: Host>(
    node: &Arc<ControllerNode<H>>,
    entrance: &Entrance<'_, H>,
    socket: H::Transport,
    heard: &mut Option<NodeId>,
) -> Result<(), CloseReason> {
    let (mut channel, session, mut lease) = entrance.enter(socket).await?;
    let bytes_max = usize::try_from(node.config.socket_request_max_bytes).unwrap_or(0);
    let mut input = BytesMut::new();
    while let Some(frame) = read_frame(&mut channel, &mut input, bytes_max).await? {
        let frame = Frame::parse(frame.freeze(), apis::served())?;
        if let Some(lease) = &lease {
            lease.check(&node.host, frame.api, (entrance.image)().as_deref())?;
        }
        let access = node.access(&session.asker, &frame)?;
        let is_nodes =
            access.as_ref().is_none_or(|access| access.allows_on_cluster(Operation::ClusterAction));
        if frame.api == ApiKey::BrokerHeartbeat && is_nodes {
            *heard = Some(NodeId(frame.clone().decode::<BrokerHeartbeatRequest>()?.broker_id));
        }
        let handled = match lease.as_mut().filter(|lease| lease.is_renewed_by(&node.host, frame.api)) {
            Some(lease) => lease.renew(&node.host, frame, (entrance.image)())?,
            None => audit::around(&session.asker, frame, |frame| {
                apis::handle(node, &session.asker, access, frame)
            }),
        };
        let mut output = OutQueue::default();
        handled.finish().await?.parts.into_iter().for_each(|part| output.push(part));
        send_all(&mut channel, output).await?;
    }
    Ok(())
}
