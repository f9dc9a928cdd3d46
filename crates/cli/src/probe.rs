//! `klamm probe`, the health check of the container images, and the socket on which a node in a container responds to it.
//!
//! A health check cannot know the node's ports or credentials, and the HTTP port may be disabled. The node therefore listens on a
//! Unix socket with a known path. It writes two lines to each connection: the reason why it is not ready, and the reason why it is
//! not in sync. An empty line means that the check passes.
#![allow(clippy::disallowed_methods, reason = "this code is never simulated and needs a real socket")]

use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use klamm_broker::Health;
use klamm_broker::config::Image;
use tokio::net::UnixListener;

const TIMEOUT: Duration = Duration::from_secs(4);
/// The pause after a failure to accept, such as a lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Options of `klamm probe`.
#[derive(Args)]
pub struct ProbeArgs {
    /// Also require that the node has caught up, so that it is safe to restart another one.
    #[arg(long)]
    synced: bool,
}

/// Runs the command.
pub fn run(args: &ProbeArgs) -> Result<ExitCode> {
    let mut stream = UnixStream::connect(socket_path()).context(
        "no node is running in this container; outside a container, use the HTTP routes /readyz and /syncedz",
    )?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut response = String::new();
    stream.read_to_string(&mut response).context("the node does not respond")?;
    let (index, success) = if args.synced { (1, "in sync") } else { (0, "ready") };
    let reason = response.lines().nth(index).context("the node closed the connection")?;
    writeln!(std::io::stdout(), "{}", if reason.is_empty() { success } else { reason })?;
    Ok(if reason.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The node's end of the socket, if it listens.
pub struct ProbeSocket(Option<UnixListener>);

impl ProbeSocket {
    /// Binds the socket if the node runs in a container `image`, unless another node there already responds on it.
    pub fn bind_in(image: Option<Image>) -> Self {
        let path = socket_path();
        if image.is_none() || UnixStream::connect(&path).is_ok() {
            return Self(None);
        }
        // The file of a previous process may or may not exist.
        let _ = std::fs::remove_file(&path);
        let bound = UnixListener::bind(&path);
        Self(
            bound
                .inspect_err(
                    |error| tracing::warn!(%error, "cannot listen on {path}; the health check will fail"),
                )
                .ok(),
        )
    }

    /// Responds to probes with the result of `health` until `work` has finished, and returns its output.
    pub async fn respond_during<T>(&self, work: impl Future<Output = T>, health: impl Fn() -> Health) -> T {
        tokio::select! { biased;
            output = work => output,
            () = self.respond(&health) => unreachable!("the socket is served forever"),
        }
    }

    async fn respond(&self, health: &dyn Fn() -> Health) {
        let Some(listener) = &self.0 else { return std::future::pending().await };
        loop {
            match listener.accept().await.and_then(|(stream, _)| stream.into_std()) {
                Ok(mut stream) => {
                    let Health { not_ready, not_synced } = health();
                    let line = |reason: Option<String>| reason.unwrap_or_default().replace('\n', " ") + "\n";
                    // The lines fit in the socket's buffer, and a probe that has left needs no response.
                    let _ = stream.write_all((line(not_ready) + &line(not_synced)).as_bytes());
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
            }
        }
    }
}

/// `/dev/shm` is writable even if the root file system is not. Containers can share it, so the name includes the id of the
/// container's mount namespace.
fn socket_path() -> String {
    let namespace = std::fs::metadata("/proc/self/ns/mnt").map_or(0, |metadata| metadata.ino());
    format!("/dev/shm/klamm-health-{namespace}.sock")
}

/// Returns the health of a node that is still starting.
pub fn starting(step: &str) -> Health {
    let reason = format!("starting: {step}");
    Health { not_ready: Some(reason.clone()), not_synced: Some(reason) }
}
