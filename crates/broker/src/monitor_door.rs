//! The way of the lag monitor to its own cluster, without a password.
//!
//! This node is reached within the process, as a principal that no login gives; the others as this node reaches them. That
//! login may do anything, so whichever way is taken, only requests that read get through.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use klamm_host::{Host, Interest, OutPart, OutQueue, RealHost, Transport};
use klamm_protocol::api_key::ApiKey;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;

use crate::broker::Broker;
use crate::net::connection;
use crate::peer::{Peer, within};

const READING: [ApiKey; 10] = [
    ApiKey::ApiVersions,
    ApiKey::Metadata,
    ApiKey::ListOffsets,
    ApiKey::Fetch,
    ApiKey::OffsetForLeaderEpoch,
    ApiKey::FindCoordinator,
    ApiKey::ListGroups,
    ApiKey::DescribeGroups,
    ApiKey::ConsumerGroupDescribe,
    ApiKey::OffsetFetch,
];
const PIECE_BYTES: usize = 32 << 10;
const CONNECT_MS_MAX: u64 = 10_000;

/// Opens connections for the monitor; they speak plaintext and need no login.
#[derive(Clone)]
pub struct MonitorDoor {
    pub(crate) broker: Arc<Broker<RealHost>>,
    pub(crate) stop: watch::Receiver<bool>,
}

impl MonitorDoor {
    /// The host that stands for this node.
    pub const HERE: &str = "this-node";

    /// To [`MonitorDoor::HERE`], or to a broker that its metadata names. On the broker's runtime.
    ///
    /// # Errors
    /// Another node cannot be reached, or does not let this one in.
    pub async fn open(self, name: String, port: u16) -> io::Result<DuplexStream> {
        let (Self { broker, stop }, (near, far)) = (self, tokio::io::duplex(PIECE_BYTES));
        let (config, host) = (&broker.config, &broker.host);
        let listener = &config
            .listeners
            .iter()
            .find(|it| it.name == config.inter_broker_listener_name)
            .unwrap_or(&config.listeners[0])
            .name;
        let is_own = broker
            .image
            .load()
            .broker(config.node_id)
            .is_some_and(|own| own.endpoints.iter().any(|it| *it.host == *name && it.port == port));
        if is_own || name == Self::HERE {
            let (outer, inner) = RealHost::pair()?;
            host.spawn(
                "connection",
                connection::serve_monitor(broker.clone(), inner, listener.as_str().into(), stop),
            );
            host.spawn("monitor", async { drop(relay(far, outer).await) });
        } else {
            let peer = within(
                host,
                CONNECT_MS_MAX,
                Peer::connect(host, &name, port, &broker.security.caller(Some(listener))),
            )
            .await
            .map_err(io::Error::other)?;
            host.spawn("monitor", async { drop(relay(far, peer.into_transport()).await) });
        }
        Ok(near)
    }
}

async fn relay(mut monitor: DuplexStream, mut broker: impl Transport) -> io::Result<()> {
    let (mut requests, mut answers, mut out) =
        (BytesMut::new(), BytesMut::with_capacity(PIECE_BYTES), OutQueue::default());
    loop {
        tokio::select! { biased;
            count = monitor.read_buf(&mut requests) => if count? == 0 { return Ok(()) },
            ready = broker.ready(Interest { read: true, write: !out.is_empty() }) => ready?,
        }
        while let Some(length) = requests
            .first_chunk()
            .map(|head| 4 + u32::from_be_bytes(*head) as usize)
            .filter(|length| *length <= requests.len())
        {
            let frame = requests.split_to(length).freeze();
            if !READING.iter().any(|api| frame[4..].starts_with(&api.code().to_be_bytes())) {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            out.push(OutPart::Bytes(frame));
        }
        broker.try_send(&mut out, usize::MAX)?;
        match broker.try_read(&mut answers) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => monitor.write_all(&answers).await?,
        }
        answers.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_that_changes_anything_ends_the_connection() {
        for (api, is_let_through) in [(ApiKey::ListGroups, true), (ApiKey::DeleteTopics, false)] {
            let ((mut monitor, far), (outer, _broker)) = (tokio::io::duplex(64), RealHost::pair().unwrap());
            monitor.write_all(&[0, 0, 0, 2, 0, api.code() as u8]).await.unwrap();
            drop(monitor);
            assert_eq!(relay(far, outer).await.is_ok(), is_let_through);
        }
    }
}
