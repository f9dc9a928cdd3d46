//! Connectors through which clients inside the broker's process reach the cluster.
//!
//! - The lag monitor has no password. On this node it uses a principal that no client can authenticate as. On
//!   other nodes it authenticates as this node. Because that identity may do anything, only read-only
//!   requests are relayed.
//! - The schema registry connects in the same way, limited to the requests that its topic needs.
//! - `klamm serve --apply` connects only to this node, which forwards its changes to the controller.
//! - A user of an HTTP port authenticates with their own credentials on every node, and never receives any
//!   part of this node's identity.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::BytesMut;
use futures_util::future::{BoxFuture, OptionFuture};
use klamm_host::{Interest, OutPart, OutQueue, Socket, Transport};
use klamm_protocol::api_key::ApiKey;
use klamm_security::acl::ClientIdentity;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::watch;

use crate::broker::Broker;
use crate::net::connection;
use crate::peers::connection::{Peer, PeerError, with_timeout};
use crate::security::Channel;

const MONITOR_APIS: [ApiKey; 13] = [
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
const REGISTRY_APIS: [ApiKey; 14] = [
    ApiKey::ApiVersions,
    ApiKey::Metadata,
    ApiKey::ListOffsets,
    ApiKey::Fetch,
    ApiKey::Produce,
    ApiKey::CreateTopics,
    ApiKey::DescribeConfigs,
    ApiKey::IncrementalAlterConfigs,
    ApiKey::FindCoordinator,
    ApiKey::ListGroups,
    ApiKey::DescribeGroups,
    ApiKey::ConsumerGroupDescribe,
    ApiKey::ShareGroupDescribe,
    ApiKey::StreamsGroupDescribe,
];
const SETUP_APIS: [ApiKey; 13] = [
    ApiKey::ApiVersions,
    ApiKey::Metadata,
    ApiKey::DescribeCluster,
    ApiKey::ListPartitionReassignments,
    ApiKey::CreateTopics,
    ApiKey::DescribeConfigs,
    ApiKey::IncrementalAlterConfigs,
    ApiKey::DescribeUserScramCredentials,
    ApiKey::AlterUserScramCredentials,
    ApiKey::DescribeClientQuotas,
    ApiKey::AlterClientQuotas,
    ApiKey::DescribeAcls,
    ApiKey::CreateAcls,
];
const BUFFER_BYTES: usize = 32 << 10;
const CONNECT_MS_MAX: u64 = 10_000;
/// A node that is starting appears in the metadata a moment before it listens, and the client would warn about it.
const REFUSED_RETRY_MS: u64 = 300;

/// Opens connections for the lag monitor. They use plaintext and need no authentication.
#[derive(Clone)]
pub struct MonitorConnector {
    pub(crate) broker: Arc<Broker>,
    pub(crate) stop: watch::Receiver<bool>,
}

impl MonitorConnector {
    /// The host name that refers to this node.
    pub const LOCAL_HOST: &str = "this-node";

    /// Connects to [`MonitorConnector::LOCAL_HOST`], or to a broker listed in the metadata. Must run on the
    /// broker's runtime.
    ///
    /// # Errors
    /// Fails if another node is unreachable or rejects this node's credentials.
    pub fn open(self, name: String, port: u16) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(self.open_as(ClientIdentity::MONITOR, &MONITOR_APIS, name, port))
    }

    async fn open_as(
        self,
        principal: &'static str,
        allowed_apis: &'static [ApiKey],
        name: String,
        port: u16,
    ) -> io::Result<DuplexStream> {
        let Self { broker, stop } = self;
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let config = &broker.config;
        let host = &broker.host;
        let listener = &config
            .listeners
            .iter()
            .find(|listener| listener.name == config.inter_broker_listener_name)
            .unwrap_or(&config.listeners[0])
            .name;

        if is_this_node(&broker, &name, port) {
            let (outer, inner) = Socket::real_pair()?;
            host.spawn_isolated(
                "connection",
                connection::serve_in_process(
                    principal,
                    broker.clone(),
                    inner,
                    listener.as_str().into(),
                    stop,
                ),
            );
            host.spawn_isolated("monitor", async { drop(relay(far, outer, Some(allowed_apis)).await) });
        } else {
            let identity = broker.security.outbound_identity(Some(listener));
            let connect = || with_timeout(host, CONNECT_MS_MAX, Peer::connect(host, &name, port, &identity));
            let mut peer = connect().await;
            if matches!(&peer, Err(PeerError::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
            {
                host.sleep_until(host.mono().plus_ms(REFUSED_RETRY_MS)).await;
                peer = connect().await;
            }
            let peer = peer.map_err(io::Error::other)?;

            // The relay cannot re-authenticate, so it makes the client reconnect before the session ends.
            let clock = host.clone();
            host.spawn_isolated("monitor", async move {
                let session_end =
                    OptionFuture::from(peer.reauthentication_due().map(|due| clock.sleep_until(due)));
                tokio::select! { biased;
                    _ = relay(far, peer.into_transport(), Some(allowed_apis)) => {}
                    Some(()) = session_end => {}
                }
            });
        }
        Ok(near)
    }
}

/// Like [`MonitorConnector`], but for the schema registry.
#[derive(Clone)]
pub struct RegistryConnector(pub(crate) MonitorConnector);

impl RegistryConnector {
    /// Opens a connection as [`MonitorConnector::open`] does.
    ///
    /// # Errors
    /// Fails if another node is unreachable or rejects this node's credentials.
    pub fn open(self, name: String, port: u16) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(self.0.open_as(ClientIdentity::REGISTRY, &REGISTRY_APIS, name, port))
    }
}

/// Like [`MonitorConnector`], but for creating topics, users and ACLs at startup.
#[derive(Clone)]
pub struct SetupConnector(pub(crate) MonitorConnector);

impl SetupConnector {
    /// Connects to this node. Must run on the broker's runtime.
    ///
    /// # Errors
    /// Fails if the process has no file descriptors left.
    pub fn open(self) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(self.0.open_as(
            ClientIdentity::SETUP,
            &SETUP_APIS,
            MonitorConnector::LOCAL_HOST.to_owned(),
            0,
        ))
    }
}

/// Opens connections to one listener for users of the HTTP ports.
///
/// The returned streams use plaintext. The connector adds TLS where the listener requires it.
#[derive(Clone)]
pub struct UserConnector {
    pub(crate) broker: Arc<Broker>,
    pub(crate) stop: watch::Receiver<bool>,
    pub(crate) listener: Arc<str>,
}

impl UserConnector {
    /// Returns the listener's SASL mechanisms, and whether it requires a client certificate.
    #[must_use]
    pub fn auth_requirements(&self) -> (Vec<String>, bool) {
        let security = self.broker.security.outbound_identity(Some(&self.listener)).security();
        (
            security.mechanisms.iter().map(|mechanism| mechanism.name().to_owned()).collect(),
            security.requires_certificate,
        )
    }

    /// Returns the listener's `sasl.oauthbearer.sub.claim.name`, if it accepts tokens.
    #[must_use]
    pub fn subject_claim(&self) -> Option<String> {
        self.broker.security.subject_claim(&self.listener)
    }

    /// Opens a connection as [`MonitorConnector::open`] does.
    ///
    /// This node treats the connection as coming from `client_address`. Other nodes see this node's address.
    ///
    /// # Errors
    /// Fails if another node is unreachable or its certificate is not trusted.
    pub fn open(
        self,
        client_address: IpAddr,
        name: String,
        port: u16,
    ) -> BoxFuture<'static, io::Result<DuplexStream>> {
        Box::pin(async move {
            let Self { broker, stop, listener } = self;
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            let host = &broker.host;

            let channel = if is_this_node(&broker, &name, port) {
                let (outer, inner) = Socket::real_pair()?;
                host.spawn_isolated(
                    "connection",
                    connection::serve(
                        broker.clone(),
                        inner,
                        (client_address, 0).into(),
                        listener,
                        stop,
                        None,
                        None,
                    ),
                );
                Channel::plain(outer)
            } else {
                let tls = broker.security.outbound_identity(Some(&listener)).security().user_client.clone();
                if tls.is_none() && broker.config.protocols[&*listener].has_tls() {
                    return Err(io::Error::other(format!(
                        "ssl.truststore.location of {listener} must contain the CA that signs the \
                         other nodes' certificates"
                    )));
                }
                let connecting =
                    async { Ok(Channel::client(host, host.connect(&name, port).await?, &name, tls).await?) };
                with_timeout(host, CONNECT_MS_MAX, connecting).await.map_err(io::Error::other)?
            };

            host.spawn_isolated("visitor", async { drop(relay(far, channel, None).await) });
            Ok(near)
        })
    }
}

fn is_this_node(broker: &Broker, name: &str, port: u16) -> bool {
    name == MonitorConnector::LOCAL_HOST
        || broker.image.load().broker(broker.config.node_id).is_some_and(|registration| {
            registration.endpoints.iter().any(|endpoint| *endpoint.host == *name && endpoint.port == port)
        })
}

async fn relay(
    mut client: DuplexStream,
    mut broker: impl Transport,
    allowed_apis: Option<&[ApiKey]>,
) -> io::Result<()> {
    let mut requests = BytesMut::new();
    let mut responses = BytesMut::with_capacity(BUFFER_BYTES);
    let mut out = OutQueue::default();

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
            if allowed_apis.is_some_and(|allowed| {
                !allowed.iter().any(|api| frame[4..].starts_with(&api.code().to_be_bytes()))
            }) {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            out.push(OutPart::Bytes(frame));
        }

        broker.try_send(&mut out, usize::MAX)?;
        match broker.try_read(&mut responses) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ => client.write_all(&responses).await?,
        }
        responses.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_mutating_request_closes_the_connection() {
        for (api, is_allowed) in [(ApiKey::ListGroups, true), (ApiKey::DeleteTopics, false)] {
            let (mut monitor, far) = tokio::io::duplex(64);
            let (outer, _broker) = Socket::real_pair().unwrap();
            monitor.write_all(&[0, 0, 0, 2, 0, api.code() as u8]).await.unwrap();
            drop(monitor);
            assert_eq!(relay(far, outer, Some(&MONITOR_APIS)).await.is_ok(), is_allowed);
        }
    }
}
