//! Requests the sizes of partitions and disks from the brokers.

use futures_util::future::join_all;
use klamm_balance::Disk;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_log_dirs::DescribeLogDirsRequest;

use super::policy::{PauseReason, Sizes};
use crate::controller_listener::ControllerNode;
use crate::peers::log_dirs::describe;

const TIMEOUT_MS: u64 = 10_000;

/// Returns the sizes that the active brokers report, or the reason why one of them does not.
pub(super) async fn collect(node: &ControllerNode, image: &MetadataImage) -> Result<Sizes, PauseReason> {
    let brokers: Vec<_> = image.brokers().values().filter(|broker| image.is_active(broker.id)).collect();
    let request = DescribeLogDirsRequest { topics: None, ..Default::default() };
    let requests = brokers
        .iter()
        .map(|broker| describe(&node.host, &node.config, &node.security, broker, &request, TIMEOUT_MS));
    let responses = join_all(requests).await;

    let mut sizes = Sizes::default();
    for (broker, response) in brokers.into_iter().zip(responses) {
        let response = response.map_err(|source| PauseReason::NoSizes { broker: broker.id, source })?;

        let mut directories = Vec::new();
        for dir in response.results.iter().filter(|dir| dir.error_code == ErrorCode::None.code()) {
            let capacity_bytes = dir.total_bytes.max(0).unsigned_abs();
            let used_bytes = capacity_bytes.saturating_sub(dir.usable_bytes.max(0).unsigned_abs());
            if !dir.is_cordoned {
                directories.push(Disk { capacity_bytes, used_bytes });
            }

            for topic in &dir.topics {
                for partition in &topic.partitions {
                    let size = sizes
                        .partitions
                        .entry((topic.name.to_string(), partition.partition_index))
                        .or_default();
                    *size = partition.partition_size.max(0).unsigned_abs().max(*size);
                }
            }
        }

        // A broker without an online directory has no space.
        let disk = Disk::of_directories(&directories).unwrap_or(Disk { capacity_bytes: 0, used_bytes: 0 });
        sizes.disks.insert(broker.id, disk);
    }
    Ok(sizes)
}
