//! The membership of a cluster: registered brokers and the voters of the controller quorum.

use klamm_protocol::address::split_host_port;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::{add_raft_voter, describe_cluster, remove_raft_voter, unregister_controller};
use klamm_util::sort::SharedSort;

use super::scatter::Route;
use super::{Admin, Broker, Call};
use crate::error::Error;
use crate::partition::to_wire_str;

/// A registered broker, as returned by [`Admin::registered_brokers`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RegisteredBroker {
    /// The broker's ID, address and rack.
    pub broker: Broker,
    /// Whether the controller has fenced the broker, because it is down or still starting.
    pub is_fenced: bool,
}

/// A listener of a controller, written as `CONTROLLER://host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerEndpoint {
    /// The name of the listener.
    pub listener: String,
    /// The host, which is empty for a listener on all interfaces.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl std::str::FromStr for ControllerEndpoint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let endpoint = text.trim().split_once("://").and_then(|(listener, address)| {
            let (host, port) = split_host_port(address)?;
            Some(Self { listener: listener.to_uppercase(), host: host.to_owned(), port })
        });
        endpoint
            .ok_or_else(|| Error::Invalid("expected an endpoint such as CONTROLLER://host:9093".to_owned()))
    }
}

impl Admin {
    /// Returns all registered brokers, including fenced ones, sorted by ID. This requires Kafka 4.0.
    pub async fn registered_brokers(&self) -> Result<Vec<RegisteredBroker>, Error> {
        self.registered_brokers_boxed().await
    }

    fn registered_brokers_boxed(&self) -> Call<'_, Vec<RegisteredBroker>> {
        Box::pin(async move {
            let request = describe_cluster::DescribeClusterRequest {
                include_fenced_brokers: true,
                ..Default::default()
            };
            self.call_one(Route::Any, request, |mut response| {
                Error::check(response.error_code, "the cluster", response.error_message.as_deref())?;
                response.brokers.shared_sort_by_key(|broker| broker.broker_id);
                let brokers = response.brokers.iter().map(|broker| RegisteredBroker {
                    broker: Broker {
                        id: broker.broker_id,
                        host: broker.host.to_string(),
                        port: broker.port,
                        rack: broker.rack.as_ref().map(String::from),
                    },
                    is_fenced: broker.is_fenced,
                });
                Ok(brokers.collect())
            })
            .await
        })
    }

    /// Makes a running controller a voter of a dynamic quorum (KIP-853).
    ///
    /// [`Admin::describe_quorum`] lists the controller as an observer, with its directory ID.
    pub async fn add_voter(
        &self,
        id: i32,
        directory_id: &str,
        endpoints: &[ControllerEndpoint],
    ) -> Result<(), Error> {
        self.add_voter_boxed(id, directory_id, endpoints).await
    }

    fn add_voter_boxed<'a>(
        &'a self,
        id: i32,
        directory_id: &'a str,
        endpoints: &'a [ControllerEndpoint],
    ) -> Call<'a, ()> {
        Box::pin(async move {
            let listeners = endpoints.iter().map(|endpoint| add_raft_voter::Listener {
                name: to_wire_str(&endpoint.listener),
                host: to_wire_str(&endpoint.host),
                port: endpoint.port,
            });
            let request = add_raft_voter::AddRaftVoterRequest {
                cluster_id: None,
                timeout_ms: self.timeout_ms(),
                voter_id: id,
                voter_directory_id: parse_directory_id(directory_id)?,
                listeners: listeners.collect(),
                ack_when_committed: true,
            };

            self.call_one(Route::Any, request, |response| {
                Error::check(
                    response.error_code,
                    format_args!("controller {id}"),
                    response.error_message.as_deref(),
                )
            })
            .await
        })
    }

    /// Removes a voter from a dynamic quorum (KIP-853). [`Admin::describe_quorum`] returns its directory ID.
    pub async fn remove_voter(&self, id: i32, directory_id: &str) -> Result<(), Error> {
        self.remove_voter_boxed(id, directory_id).await
    }

    fn remove_voter_boxed<'a>(&'a self, id: i32, directory_id: &'a str) -> Call<'a, ()> {
        Box::pin(async move {
            let request = remove_raft_voter::RemoveRaftVoterRequest {
                cluster_id: None,
                voter_id: id,
                voter_directory_id: parse_directory_id(directory_id)?,
            };
            self.call_one(Route::Any, request, |response| {
                Error::check(
                    response.error_code,
                    format_args!("controller {id}"),
                    response.error_message.as_deref(),
                )
            })
            .await
        })
    }

    /// Removes the registration of a controller that has been shut down permanently and is not a voter.
    pub async fn unregister_controller(&self, controller_id: i32) -> Result<(), Error> {
        self.unregister_controller_boxed(controller_id).await
    }

    fn unregister_controller_boxed(&self, controller_id: i32) -> Call<'_, ()> {
        Box::pin(async move {
            let request = unregister_controller::UnregisterControllerRequest { controller_id };
            self.call_one(Route::Any, request, |response| {
                Error::check(
                    response.error_code,
                    format_args!("controller {controller_id}"),
                    response.error_message.as_deref(),
                )
            })
            .await
        })
    }
}

fn parse_directory_id(text: &str) -> Result<Uuid, Error> {
    Uuid::parse(text).map_err(|_| Error::Invalid(format!("{text} is not a directory ID")))
}
