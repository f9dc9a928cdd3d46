//! Lets a broker start after all the controllers in its configuration have been replaced, by also contacting the voters
//! in its copy of the metadata log.
//!
//! **Invariant:** those voters are used only if the configured list is the one with which the broker last reached its
//! cluster. A backup that is restored with other addresses therefore does not join the original cluster.

use klamm_cluster::metadata_log::METADATA_DIRECTORY;
use klamm_config::{BrokerConfig, ControllerQuorum, HostPort};
use klamm_host::{Host, Pool};

use super::cluster::format_servers;
use crate::kraft::inspect::InspectedLog;

/// The file with the configured list at the last successful start.
const LIST_FILE: &str = ".klamm-controllers";
/// More than any list of controllers takes.
const LIST_BYTES_MAX: u64 = 64 << 10;

/// Returns the configured controllers, followed by the other voters that this broker knows.
pub(super) async fn addresses(
    host: &Host,
    config: &BrokerConfig,
    quorum: &ControllerQuorum,
) -> Vec<HostPort> {
    let mut servers = quorum.servers.clone();
    if !is_list_confirmed(host, config, quorum).await {
        return servers;
    }

    // Opening the log either repairs or reports whatever makes it unreadable.
    let disk = host.disk();
    let dir = config.metadata_log_dir.join(METADATA_DIRECTORY);
    let log = host.offload(Pool::Flush, move || InspectedLog::read_unchecked(&*disk, dir)).await;
    for (listener, name, port) in log.iter().flat_map(InspectedLog::voters).flat_map(|voter| &voter.endpoints)
    {
        let address = HostPort { host: name.clone(), port: *port };
        if config.controller_listener_name.as_ref() == Some(listener) && !servers.contains(&address) {
            servers.push(address);
        }
    }
    servers
}

/// Records that the broker has reached its cluster with the configured list.
pub(super) async fn confirm_list(host: &Host, config: &BrokerConfig, quorum: &ControllerQuorum) {
    if is_list_confirmed(host, config, quorum).await {
        return;
    }

    let disk = host.disk();
    let path = config.metadata_log_dir.join(LIST_FILE);
    let list = format_servers(&quorum.servers);
    if let Err(error) =
        host.offload(Pool::Flush, move || disk.write_file_atomically(&path, list.as_bytes())).await
    {
        tracing::warn!(%error, "cannot write {LIST_FILE}, so the next start needs one of the configured controllers");
    }
}

async fn is_list_confirmed(host: &Host, config: &BrokerConfig, quorum: &ControllerQuorum) -> bool {
    let disk = host.disk();
    let path = config.metadata_log_dir.join(LIST_FILE);
    let stored = host.offload(Pool::Flush, move || disk.read_file(&path, LIST_BYTES_MAX)).await;
    stored.is_ok_and(|list| list == format_servers(&quorum.servers).as_bytes())
}
