//! The simulated network: machines with their addresses and ports, and the links between them.
//!
//! A link has two directions, each of which has a delay and can be cut. As with TCP, it loses no data. Data
//! that is in flight when the link is cut, or is sent afterwards, arrives after the link heals, however late,
//! unless the connection has died or was reset. Only data and the end of the stream travel over a link.
//! Acknowledgements arrive immediately, even across a cut.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use klamm_util::sync::Poison;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::connection::{Endpoint, Packet, Pipe, SimTransport};
use super::timeline::Timeline;
use crate::transport::CONNECT_MS_MAX;

/// Ephemeral ports are assigned above this one.
const EPHEMERAL_PORT_MIN: u16 = 40_000;

/// Linux first retransmits after this time, and then doubles the interval up to the maximum.
const RETRANSMIT_MS_MIN: u64 = 200;
const RETRANSMIT_MS_MAX: u64 = 120_000;

/// The network that all machines share.
#[derive(Default)]
pub(crate) struct Network {
    state: Mutex<State>,
    /// Notified when a link heals or a machine is powered on.
    changed: Notify,
}

#[derive(Default)]
struct State {
    machines: BTreeMap<String, IpAddr>,
    powered_off: BTreeSet<IpAddr>,
    /// The links by (source, destination). A missing link has no delay.
    links: BTreeMap<(IpAddr, IpAddr), Link>,
    /// The listening ports. The key includes the machine, because each has its own loopback address.
    ports: BTreeMap<(IpAddr, SocketAddr), Port>,
    ephemeral_port_counter: u16,
    retransmissions_back_off: bool,
}

#[derive(Clone, Copy, Default)]
struct Link {
    delay_ms: u64,
    is_cut: bool,
}

/// A listening port.
#[derive(Clone)]
struct Port {
    incoming: mpsc::UnboundedSender<(SimTransport, SocketAddr)>,
    interface: Weak<Interface>,
}

impl Network {
    /// Adds a machine to the network, or powers it on again.
    pub(crate) fn switch_on(&self, name: &str, ip: IpAddr) {
        let mut state = self.state();
        state.machines.insert(name.to_owned(), ip);
        state.powered_off.remove(&ip);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Gives a machine another name.
    pub(crate) fn add_name(&self, name: &str, ip: IpAddr) {
        self.state().machines.insert(name.to_owned(), ip);
    }

    /// Resolves a machine's name or parses an IP address.
    pub(crate) fn resolve(&self, name: &str) -> io::Result<IpAddr> {
        match self.state().machines.get(name) {
            Some(ip) => Ok(*ip),
            None => name.parse().map_err(io::Error::other),
        }
    }

    pub(crate) fn set_delay_ms(&self, from: IpAddr, to: IpAddr, delay_ms: u64) {
        self.state().links.entry((from, to)).or_default().delay_ms = delay_ms;
    }

    pub(crate) fn set_cut(&self, from: IpAddr, to: IpAddr, is_cut: bool) {
        self.state().links.entry((from, to)).or_default().is_cut = is_cut;
        self.changed.notify_waiters();
    }

    pub(crate) fn back_off(&self) {
        self.state().retransmissions_back_off = true;
    }

    /// Waits until data sent at `sent_at` arrives, which requires the link to be up and the destination to be
    /// powered on.
    async fn transmit(&self, from: IpAddr, to: IpAddr, mut sent_at: Instant) {
        loop {
            let delay_ms = self.link(from, to).delay_ms;
            tokio::time::sleep_until(sent_at + Duration::from_millis(delay_ms)).await;
            if self.is_open(from, to) {
                return;
            }
            self.wait_until_open(from, to).await;
            if self.state().retransmissions_back_off {
                tokio::time::sleep_until(next_retransmission(sent_at, Instant::now())).await;
            }
            sent_at = Instant::now();
        }
    }

    async fn wait_until_open(&self, from: IpAddr, to: IpAddr) {
        loop {
            let changed = self.changed.notified();
            if self.is_open(from, to) {
                return;
            }
            changed.await;
        }
    }

    fn is_open(&self, from: IpAddr, to: IpAddr) -> bool {
        !self.link(from, to).is_cut && !self.state().powered_off.contains(&to)
    }

    fn link(&self, from: IpAddr, to: IpAddr) -> Link {
        self.state().links.get(&(from, to)).copied().unwrap_or_default()
    }

    fn next_ephemeral_port(&self) -> u16 {
        let mut state = self.state();
        state.ephemeral_port_counter = (state.ephemeral_port_counter + 1) % (u16::MAX - EPHEMERAL_PORT_MIN);
        EPHEMERAL_PORT_MIN + state.ephemeral_port_counter
    }

    /// Finds the listener on a machine's port.
    fn port(&self, machine: IpAddr, address: SocketAddr) -> io::Result<(Port, Arc<Interface>)> {
        let everywhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
        let state = self.state();
        let mut ports =
            [address, everywhere].into_iter().filter_map(|bound| state.ports.get(&(machine, bound)));
        let port = ports.find(|port| !port.incoming.is_closed()).cloned();
        let port = port.ok_or(io::ErrorKind::ConnectionRefused)?;
        let interface = port.interface.upgrade().ok_or(io::ErrorKind::ConnectionRefused)?;
        Ok((port, interface))
    }

    /// Carries the data that one end of a connection sends to the other end, in order.
    async fn carry(
        self: Arc<Self>,
        (from, to): (SocketAddr, SocketAddr),
        (pipe, back): (Arc<Pipe>, Arc<Pipe>),
        mut packets: mpsc::UnboundedReceiver<Packet>,
        timeline: Timeline,
    ) {
        while let Some(Packet { sent_at, bytes }) = packets.recv().await {
            self.transmit(from.ip(), to.ip(), sent_at).await;
            if pipe.is_sender_lost() {
                return;
            }
            if pipe.is_receiver_lost() {
                // The restarted machine does not know the connection and responds with a reset.
                self.transmit(to.ip(), from.ip(), Instant::now()).await;
            } else if bytes > 0 && !pipe.is_reset() {
                timeline.trace(format_args!("{from} -> {to} delivers {bytes} bytes"));
                pipe.deliver(bytes);
                continue;
            }
            timeline.trace(format_args!("{from} -> {to} has ended"));
            pipe.close();
            back.close();
            return;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unpoisoned()
    }
}

/// When TCP next retransmits a segment that was first sent at `sent_at`.
fn next_retransmission(sent_at: Instant, now: Instant) -> Instant {
    let mut at = sent_at;
    let mut pause_ms = RETRANSMIT_MS_MIN;
    while at < now {
        at += Duration::from_millis(pause_ms);
        pause_ms = RETRANSMIT_MS_MAX.min(2 * pause_ms);
    }
    at
}

/// A process's network interface: its machine's address and its open connections.
pub(crate) struct Interface {
    network: Arc<Network>,
    ip: IpAddr,
    timeline: Timeline,
    /// The open connections, or `None` once the process has ended.
    endpoints: Mutex<Option<Vec<Weak<Endpoint>>>>,
}

impl Interface {
    pub(crate) fn new(network: Arc<Network>, ip: IpAddr, timeline: Timeline) -> Arc<Self> {
        Arc::new(Self { network, ip, timeline, endpoints: Mutex::new(Some(Vec::new())) })
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.ip
    }

    pub(crate) fn resolve(&self, name: &str) -> io::Result<IpAddr> {
        self.network.resolve(name)
    }

    pub(crate) fn bind(self: &Arc<Self>, ip: IpAddr, port: u16) -> io::Result<SimListener> {
        if !(ip.is_unspecified() || ip.is_loopback() || ip == self.ip) {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let port = if port == 0 { self.network.next_ephemeral_port() } else { port };
        let address = SocketAddr::from((ip, port));
        if self.network.port(self.ip, address).is_ok() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, incoming) = mpsc::unbounded_channel();
        Ok(SimListener { interface: self.clone(), address, sender: Some(sender), incoming })
    }

    /// Connects to a port on the same machine, without delay.
    pub(crate) fn connect_local(&self, to: SocketAddr) -> io::Result<SimTransport> {
        let from = SocketAddr::new(self.ip, self.network.next_ephemeral_port());
        let (port, interface) = self.network.port(self.ip, to)?;
        let up = Arc::new(Pipe::default());
        let down = Arc::new(Pipe::default());
        let near = Endpoint::new(down.clone(), up.clone());
        let far = interface.open(Endpoint::new(up, down), format!("broker {from}"));
        port.incoming.send((far, from)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        self.timeline.trace(format_args!("connect {from} -> {to}"));
        Ok(SimTransport::new(near, self.timeline.clone(), format!("client {from}")))
    }

    /// Connects to any machine, using the link if it is a different one.
    pub(crate) async fn connect(&self, to: SocketAddr) -> io::Result<SimTransport> {
        if to.ip() == self.ip || to.ip().is_loopback() {
            return self.connect_local(to);
        }
        let from = SocketAddr::new(self.ip, self.network.next_ephemeral_port());
        self.timeline.trace(format_args!("connect {from} -> {to}"));
        let handshake = async {
            self.network.transmit(from.ip(), to.ip(), Instant::now()).await;
            let connected = self.connect_remote(from, to);
            self.network.transmit(to.ip(), from.ip(), Instant::now()).await;
            connected
        };
        let connected = tokio::time::timeout(Duration::from_millis(CONNECT_MS_MAX), handshake).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if let Err(error) = &connected {
            self.timeline.trace(format_args!("{from} -> {to} fails: {error}"));
        }
        connected
    }

    fn connect_remote(&self, from: SocketAddr, to: SocketAddr) -> io::Result<SimTransport> {
        let (port, interface) = self.network.port(to.ip(), to)?;
        let (up, sent_up) = Pipe::over_link();
        let (down, sent_down) = Pipe::over_link();
        let near = self.open(Endpoint::new(down.clone(), up.clone()), format!("{from} -> {to}"));
        let far = interface.open(Endpoint::new(up.clone(), down.clone()), format!("{to} -> {from}"));
        let near_timeline = self.timeline.clone();
        let far_timeline = interface.timeline.clone();
        let carry = |route, pipes, packets, timeline| {
            tokio::task::spawn(self.network.clone().carry(route, pipes, packets, timeline));
        };
        carry((from, to), (up.clone(), down.clone()), sent_up, far_timeline);
        carry((to, from), (down, up), sent_down, near_timeline);
        port.incoming.send((far, from)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(near)
    }

    /// Registers `end` with this process, so that it is closed when the process ends.
    fn open(&self, end: Arc<Endpoint>, name: String) -> SimTransport {
        match &mut *self.endpoints() {
            Some(ends) => {
                ends.retain(|end| end.strong_count() > 0);
                ends.push(Arc::downgrade(&end));
            }
            None => end.close(),
        }
        SimTransport::new(end, self.timeline.clone(), name)
    }

    /// Closes all connections and ports, as the operating system does when a process ends.
    pub(crate) fn close(&self) {
        self.close_with(Endpoint::close);
    }

    /// Powers the machine off, without closing its connections.
    pub(crate) fn switch_off(&self) {
        self.network.state().powered_off.insert(self.ip);
        self.close_with(Endpoint::lose_power);
    }

    fn close_with(&self, close: impl Fn(&Endpoint)) {
        self.network.state().ports.retain(|(machine, _), _| *machine != self.ip);
        let ends = self.endpoints().take();
        for end in ends.into_iter().flatten().filter_map(|end| end.upgrade()) {
            close(&end);
        }
    }

    fn endpoints(&self) -> MutexGuard<'_, Option<Vec<Weak<Endpoint>>>> {
        self.endpoints.lock().unpoisoned()
    }
}

/// A listening socket of a simulated host.
pub struct SimListener {
    interface: Arc<Interface>,
    address: SocketAddr,
    /// The sender, which is moved to the network when the socket starts listening.
    sender: Option<mpsc::UnboundedSender<(SimTransport, SocketAddr)>>,
    incoming: mpsc::UnboundedReceiver<(SimTransport, SocketAddr)>,
}

impl SimListener {
    pub(crate) fn local_address(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    pub(crate) fn listen(&mut self) -> io::Result<()> {
        let Some(incoming) = self.sender.take() else { return Ok(()) };
        let port = Port { incoming, interface: Arc::downgrade(&self.interface) };
        self.interface.network.state().ports.insert((self.interface.ip, self.address), port);
        Ok(())
    }

    pub(crate) async fn accept(&mut self) -> io::Result<(SimTransport, SocketAddr)> {
        match self.incoming.recv().await {
            Some(connection) => Ok(connection),
            None => std::future::pending().await,
        }
    }
}
