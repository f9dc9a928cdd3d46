//! What a Klamm broker reports about itself: its conditions, its remote store and its clients.

use klamm_protocol::messages::describe_log_dirs::{DescribeLogDirsRequest, NodeCondition};

use super::{Admin, AdminResults, Call};
use crate::error::Error;

/// Something that is wrong with a broker, such as a hanging disk or a damaged replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BrokerCondition {
    /// A stable name, such as `stalled_disk`.
    pub kind: String,
    /// Whether it makes the cluster unhealthy. Otherwise it is a warning.
    pub is_problem: bool,
    /// What is wrong, and what to do.
    pub message: String,
}

impl Admin {
    /// Returns the conditions of each live broker. Apache Kafka reports none.
    pub async fn broker_conditions(&self) -> Result<AdminResults<i32, Vec<BrokerCondition>>, Error> {
        self.broker_conditions_boxed().await
    }

    /// Returns each live broker's response with what it knows about its remote store and its clients. This is not covered by
    /// semver.
    #[cfg(feature = "wire")]
    pub fn broker_reports(
        &self,
    ) -> Call<'_, AdminResults<i32, klamm_protocol::messages::describe_log_dirs::DescribeLogDirsResponse>>
    {
        let request = DescribeLogDirsRequest {
            topics: Some(Vec::new()),
            include_conditions: true,
            include_clients: true,
            ..Default::default()
        };
        Box::pin(self.call_all_brokers(request, |id, response| {
            Error::check(response.error_code, format_args!("broker {id}"), None).map(|()| response)
        }))
    }

    /// Returns the conditions of a dedicated controller, which `broker` requests from it. This is not covered by semver.
    #[cfg(feature = "wire")]
    pub fn controller_report(
        &self,
        broker: i32,
        controller_id: i32,
    ) -> Call<'_, klamm_protocol::messages::describe_log_dirs::DescribeLogDirsResponse> {
        let request =
            DescribeLogDirsRequest { topics: Some(Vec::new()), controller_id, ..Default::default() };
        Box::pin(self.call_one(super::scatter::Route::Broker(broker), request, move |response| {
            Error::check(response.error_code, format_args!("controller {controller_id}"), None)
                .map(|()| response)
        }))
    }

    fn broker_conditions_boxed(&self) -> Call<'_, AdminResults<i32, Vec<BrokerCondition>>> {
        let request = DescribeLogDirsRequest {
            topics: Some(Vec::new()),
            include_conditions: true,
            ..Default::default()
        };
        Box::pin(self.call_all_brokers(request, |id, response| {
            Error::check(response.error_code, format_args!("broker {id}"), None)?;
            let convert = |condition: &NodeCondition| BrokerCondition {
                kind: condition.kind.to_string(),
                is_problem: condition.is_problem,
                message: condition.message.to_string(),
            };
            Ok(response.conditions.iter().map(convert).collect())
        }))
    }
}
