//! The operations that the broker's authorizer allows the caller to perform (KIP-430).

use klamm_protocol::messages::metadata::MetadataRequest;

use super::scatter::{Route, metadata_of};
use super::{Admin, Call, Each, Operation, owned};
use crate::error::Error;

impl Admin {
    /// Returns the operations that the caller is authorized to perform on each topic.
    ///
    /// The topics do not have to exist. The list is empty for a topic that the caller is not authorized to
    /// describe.
    pub async fn topic_operations(
        &self,
        names: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<Each<String, Vec<Operation>>, Error> {
        self.topic_operations_boxed(owned(names)).await
    }

    fn topic_operations_boxed(&self, names: Vec<String>) -> Call<'_, Each<String, Vec<Operation>>> {
        Box::pin(async move {
            let build = |names: &[String]| MetadataRequest {
                include_topic_authorized_operations: true,
                ..metadata_of(names)
            };
            self.each(
                names,
                |_| Route::Any,
                build,
                |_, answer| {
                    let all = answer.topics.into_iter();
                    Ok(all
                        .map(|it| {
                            (
                                it.name.unwrap_or_default().to_string(),
                                Ok(operations(it.topic_authorized_operations)),
                            )
                        })
                        .collect())
                },
            )
            .await
        })
    }

    /// Returns the operations that the caller is authorized to perform on the cluster.
    ///
    /// The list is empty if the caller is not authorized to describe the cluster.
    pub async fn cluster_operations(&self) -> Result<Vec<Operation>, Error> {
        self.cluster_operations_boxed().await
    }

    fn cluster_operations_boxed(&self) -> Call<'_, Vec<Operation>> {
        Box::pin(async move {
            let request =
                MetadataRequest { include_cluster_authorized_operations: true, ..metadata_of([""; 0]) };
            self.one(Route::Any, request, |answer| Ok(operations(answer.cluster_authorized_operations))).await
        })
    }
}

fn operations(bits: i32) -> Vec<Operation> {
    Operation::ALL.iter().copied().filter(|operation| bits >> *operation as i32 & 1 == 1).collect()
}
