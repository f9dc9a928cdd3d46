//! Which nodes respond, and what they report about themselves. The cost of this does not grow with the partitions.

use std::collections::BTreeMap;

use klamm_client::admin::{Broker, BrokerCondition};
use klamm_client::{Admin, Error};

use super::quorum::QuorumState;

/// The brokers and the controller quorum.
pub struct Nodes {
    /// The registered brokers. Before Kafka 4.0, those that are fenced are missing.
    pub brokers: BTreeMap<i32, Node>,
    /// The quorum, as its leader sees it.
    pub quorum: Result<QuorumState, Error>,
}

/// A registered broker.
pub struct Node {
    /// Its address and rack.
    pub broker: Broker,
    /// What the broker reports, or `None` if it is fenced.
    pub conditions: Option<Result<Vec<BrokerCondition>, Error>>,
}

impl Nodes {
    /// Asks every broker and the quorum at the same time.
    ///
    /// # Errors
    /// Fails if no broker lists the others.
    pub async fn fetch(admin: &Admin) -> Result<Self, Error> {
        // After a timeout, the client turns to another broker.
        let listed = match list_brokers(admin).await {
            Err(Error::TimedOut { .. }) => list_brokers(admin).await,
            listed => listed,
        }?;

        let alive = listed.iter().find(|(_, is_fenced)| !is_fenced).map(|(broker, _)| broker.id);
        let (mut reports, quorum) =
            tokio::join!(admin.broker_conditions(), QuorumState::fetch_with_settings_of(admin, alive));

        let mut brokers = BTreeMap::new();
        for (broker, is_fenced) in listed {
            let conditions = match &mut reports {
                _ if is_fenced => None,
                Ok(reports) => reports.0.remove(&broker.id),
                Err(error) => Some(Err(error.clone())),
            };
            brokers.insert(broker.id, Node { broker, conditions });
        }
        Ok(Self { brokers, quorum })
    }
}

/// Returns each broker, and whether it is fenced.
async fn list_brokers(admin: &Admin) -> Result<Vec<(Broker, bool)>, Error> {
    Ok(match admin.registered_brokers().await {
        Err(Error::Unsupported { .. }) => {
            admin.describe_cluster().await?.brokers.into_iter().map(|broker| (broker, false)).collect()
        }
        registered => registered?.into_iter().map(|entry| (entry.broker, entry.is_fenced)).collect(),
    })
}
