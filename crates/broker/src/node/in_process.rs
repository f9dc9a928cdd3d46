//! The ways by which clients in the broker's process reach its cluster.
//!
//! The lag monitor has no password. It is a principal that no login gives here, and reaches the other nodes as this node does;
//! that login may do anything, so only requests that read get through. A visitor of an HTTP port logs in by themselves
//! everywhere, and nothing of this node's identity goes with them. The schema registry goes the monitor's way, with the
//! requests that its topic needs.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::BoxFuture;
use klamm_host::{Host, Interest, OutPart, OutQueue, RealHost, Transport};
use klamm_protocol::api_key::ApiKey;
use klamm_security::acl::Asker;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;

use crate::broker::Broker;
use crate::net::connection;
use crate::peers::connection::{Peer, within};
use crate::security::Channel;

const READING: [ApiKey; 13] = [
    ApiKey::ApiVersions,
    ApiKey::Metadata,
    ApiKey::ListOffsets,
    ApiKey::Fetch,
    ApiKey::OffsetForLeaderEpoch,
    ApiKey::FindCoordinator,
    ApiKey::ListGroups,
    ApiKey::DescribeGroups,
    ApiKey::ConsumerGroupDescribe,
    ApiKey::ShareGroupDescribe,
    ApiKey::StreamsGroupDescribe,
    ApiKey::OffsetFetch,
    ApiKey::DescribeShareGroupOffsets,
];
const KEEPING_SCHEMAS: [ApiKey; 13] = [
    ApiKey::ApiVersions,
    ApiKey::Metadata,
    ApiKey::ListOffsets,
    ApiKey::Fetch,
    ApiKey::Produce,
    ApiKey::CreateTopics,
    ApiKey::DescribeConfigs,
    ApiKey::FindCoordinator,
    ApiKey::ListGroups,
    ApiKey::DescribeGroups,
    ApiKey::ConsumerGroupDescribe,
    ApiKey::ShareGroupDescribe,
    ApiKey::StreamsGroupDescribe,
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
    pub fn open(self, name: String, port: u16) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(self.open_as(Asker::MONITOR, &READING, name, port))
    }

    async fn open_as(
        self,
        principal: &'static str,
        only: &'static [ApiKey],
        name: String,
        port: u16,
    ) -> io::Result<DuplexStream> {
        let (Self { broker, stop }, (near, far)) = (self, tokio::io::duplex(PIECE_BYTES));
        let (config, host) = (&broker.config, &broker.host);
        let listener = &config
            .listeners
            .iter()
            .find(|it| it.name == config.inter_broker_listener_name)
            .unwrap_or(&config.listeners[0])
            .name;
        if is_here(&broker, &name, port) {
            let (outer, inner) = RealHost::pair()?;
            host.spawn(
                "connection",
                connection::serve_within(principal, broker.clone(), inner, listener.as_str().into(), stop),
            );
            host.spawn("monitor", async { drop(relay(far, outer, Some(only)).await) });
        } else {
            let peer = within(
                host,
                CONNECT_MS_MAX,
                Peer::connect(host, &name, port, &broker.security.caller(Some(listener))),
            )
            .await
            .map_err(io::Error::other)?;
            host.spawn("monitor", async { drop(relay(far, peer.into_transport(), Some(only)).await) });
        }
        Ok(near)
    }
}

/// The same for the schema registry.
#[derive(Clone)]
pub struct RegistryDoor(pub(crate) MonitorDoor);

impl RegistryDoor {
    /// As [`MonitorDoor::open`].
    ///
    /// # Errors
    /// Another node cannot be reached, or does not let this one in.
    pub fn open(self, name: String, port: u16) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(self.0.open_as(Asker::REGISTRY, &KEEPING_SCHEMAS, name, port))
    }
}

/// Opens connections as to one listener, but that they speak no TLS: where that is needed, it is added on the way.
#[derive(Clone)]
pub struct VisitorDoor {
    pub(crate) broker: Arc<Broker<RealHost>>,
    pub(crate) stop: watch::Receiver<bool>,
    pub(crate) listener: Arc<str>,
}

impl VisitorDoor {
    /// The listener's mechanisms of SASL, and whether it insists on a client certificate.
    #[must_use]
    pub fn wants(&self) -> (Vec<String>, bool) {
        let security = self.broker.security.caller(Some(&self.listener)).security();
        (security.mechanisms.iter().map(|it| it.name().to_owned()).collect(), security.wants_certificate)
    }

    /// The listener's `sasl.oauthbearer.sub.claim.name`, if it takes tokens.
    #[must_use]
    pub fn subject_claim(&self) -> Option<String> {
        self.broker.security.subject_claim(&self.listener)
    }

    /// As [`MonitorDoor::open`]. This node takes the connection for one from `visitor`, the others for one from this node.
    ///
    /// # Errors
    /// Another node cannot be reached, or is not trusted.
    pub fn open(
        self,
        visitor: IpAddr,
        name: String,
        port: u16,
    ) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(async move {
            let (Self { broker, stop, listener }, (near, far)) = (self, tokio::io::duplex(PIECE_BYTES));
            let host = &broker.host;
            let channel = if is_here(&broker, &name, port) {
                let (outer, inner) = RealHost::pair()?;
                host.spawn(
                    "connection",
                    connection::serve(broker.clone(), inner, (visitor, 0).into(), listener, stop, None),
                );
                Channel::plain(outer)
            } else {
                let tls = broker.security.caller(Some(&listener)).security().visitor.clone();
                if tls.is_none() && broker.config.protocols[&*listener].has_tls() {
                    return Err(io::Error::other(format!(
                        "ssl.truststore.location of {listener} must name who signs the other nodes' certificates"
                    )));
                }
                let connecting =
                    async { Ok(Channel::to(host, host.connect(&name, port).await?, &name, tls).await?) };
                within(host, CONNECT_MS_MAX, connecting).await.map_err(io::Error::other)?
            };
            host.spawn("visitor", async { drop(relay(far, channel, None).await) });
            Ok(near)
        })
    }
}

fn is_here(broker: &Broker<RealHost>, name: &str, port: u16) -> bool {
    name == MonitorDoor::HERE
        || broker
            .image
            .load()
            .broker(broker.config.node_id)
            .is_some_and(|own| own.endpoints.iter().any(|it| *it.host == *name && it.port == port))
}

async fn relay(
    mut client: DuplexStream,
    mut broker: impl Transport,
    only: Option<&[ApiKey]>,
) -> io::Result<()> {
    let (mut requests, mut answers, mut out) =
        (BytesMut::new(), BytesMut::with_capacity(PIECE_BYTES), OutQueue::default());
    loop {
        tokio::select! { biased;
            count = client.read_buf(&mut requests) => if count? == 0 { return Ok(()) },
            ready = broker.ready(Interest { read: true, write: !out.is_empty() }) => ready?,
        }
        while let Some(length) = requests
            .first_chunk()
            .map(|head| 4 + u32::from_be_bytes(*head) as usize)
            .filter(|length| *length <= requests.len())
        {
            let frame = requests.split_to(length).freeze();
            if only
                .is_some_and(|all| !all.iter().any(|api| frame[4..].starts_with(&api.code().to_be_bytes())))
            {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            out.push(OutPart::Bytes(frame));
        }
        broker.try_send(&mut out, usize::MAX)?;
        match broker.try_read(&mut answers) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => client.write_all(&answers).await?,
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
            assert_eq!(relay(far, outer, Some(&READING)).await.is_ok(), is_let_through);
        }
    }
}
