//! Notifies systemd when a server is ready and when it is stopping. This implements `sd_notify(3)` for
//! units with `Type=notify`.
//!
//! The service manager passes the address of a datagram socket in `NOTIFY_SOCKET`. If that variable is not
//! set, nothing is sent.

/// The service state to report.
#[derive(Clone, Copy, Debug)]
pub enum State {
    /// The server is serving clients.
    Ready,
    /// The server is finishing in-flight requests and will then exit.
    Stopping,
}

impl State {
    fn message(self) -> &'static [u8] {
        match self {
            Self::Ready => b"READY=1",
            Self::Stopping => b"STOPPING=1",
        }
    }
}

/// Reports `state` to systemd if `NOTIFY_SOCKET` is set.
pub fn report(state: State) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else { return };
    if let Err(error) = send(&socket, state.message()) {
        tracing::warn!(?socket, %error, "cannot notify systemd of state {state:?}");
    }
}

#[cfg(target_os = "linux")]
fn send(socket: &std::ffi::OsStr, message: &[u8]) -> std::io::Result<()> {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::ffi::OsStrExt as _;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address).map(drop)
}

/// Does nothing, because systemd exists only on Linux.
#[cfg(not(target_os = "linux"))]
fn send(_socket: &std::ffi::OsStr, _message: &[u8]) -> std::io::Result<()> {
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    /// The packaging test covers sockets in the file system.
    #[test]
    fn notifies_an_abstract_socket() {
        let name = format!("klamm-notify-{}", std::process::id());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        send(format!("@{name}").as_ref(), State::Ready.message()).unwrap();
        let mut received = [0; 32];
        let length = socket.recv(&mut received).unwrap();
        assert_eq!(&received[..length], b"READY=1");
    }

    #[test]
    fn missing_socket_is_an_error() {
        assert!(send("/nowhere/at/all".as_ref(), State::Stopping.message()).is_err());
    }
}
