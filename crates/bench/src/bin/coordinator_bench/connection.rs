//! Connections of this bench, and what the codes in their answers mean to it.

use std::net::SocketAddr;

use anyhow::{Result, bail};
use klamm_client::Bootstrap;
pub use klamm_client::wire::Connection;
use klamm_protocol::error_code::ErrorCode;

/// One that waits as long as a JoinGroup may take, and stays open while it is idle.
pub async fn connect(address: SocketAddr) -> Result<Connection> {
    let to = Bootstrap::from(address).set("client.id", "coordinator_bench");
    Ok(Connection::open(to.set("request.timeout.ms", i32::MAX).set("connections.max.idle.ms", -1)).await?)
}

/// An error but for NONE.
pub fn expect_success(what: &str, code: i16) -> Result<()> {
    match ErrorCode::from_code(code) {
        Some(ErrorCode::None) => Ok(()),
        Some(error) => bail!("{what}: {error:?}"),
        None => bail!("{what}: error {code}"),
    }
}

/// Not there yet, but soon: the topic of offsets is being created, or its partition loaded.
pub fn is_coordinator_coming(code: i16) -> bool {
    matches!(
        ErrorCode::from_code(code),
        Some(
            ErrorCode::CoordinatorLoadInProgress
                | ErrorCode::CoordinatorNotAvailable
                | ErrorCode::NotCoordinator
        )
    )
}
