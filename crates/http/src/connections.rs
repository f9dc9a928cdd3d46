//! Tracks the connections of one HTTP port, and chooses which to evict when the port runs out of connection
//! slots or memory.
//!
//! A new connection is always accepted, so that health probes get through. The evicted connection belongs to
//! the IP address that holds the most slots or memory. Among that address's connections, old ones are evicted
//! before recent ones, which have had no time to send a request. Next, idle ones are evicted before busy
//! ones. Finally, the one that has been inactive the longest is chosen.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::body::Bytes;
use klamm_util::sync::Poison as _;
use tokio::sync::Notify;

/// The limit on response bytes that are waiting to be sent on one port. A single larger response is still
/// sent.
const UNSENT_BYTES_MAX: usize = 128 << 20;

/// All connections of a port.
pub(crate) struct Connections {
    count_max: usize,
    table: Mutex<Table>,
}

/// One connection. It counts towards the port's limit until it is dropped.
pub(crate) struct Connection {
    connections: Arc<Connections>,
    id: u64,
    eviction: Arc<Notify>,
}

#[derive(Default)]
struct Table {
    /// A logical clock that orders connection activity.
    clock: u64,
    last_id: u64,
    entries: BTreeMap<u64, Entry>,
}

struct Entry {
    address: IpAddr,
    active_at: u64,
    is_busy: bool,
    unsent_bytes: usize,
    eviction: Arc<Notify>,
}

/// Marks a connection as busy with a request until it is dropped.
pub(crate) struct RequestGuard(Arc<Connection>);

/// A chunk of a response. It counts towards `UNSENT_BYTES_MAX` until it has been sent.
struct UnsentChunk {
    bytes: Bytes,
    connection: Arc<Connection>,
}

impl Connections {
    pub(crate) fn new(count_max: usize) -> Arc<Self> {
        Arc::new(Self { count_max, table: Mutex::default() })
    }

    /// Adds a connection, and evicts another if there are too many.
    pub(crate) fn add(self: &Arc<Self>, address: IpAddr) -> Arc<Connection> {
        let mut table = self.lock();
        table.last_id += 1;
        let id = table.last_id;
        let active_at = table.tick();
        let eviction = Arc::<Notify>::default();
        table.entries.insert(
            id,
            Entry { address, active_at, is_busy: false, unsent_bytes: 0, eviction: eviction.clone() },
        );
        if table.entries.len() > self.count_max {
            table.evict_down_to(self.count_max, id, |_| 1);
        }
        Arc::new(Connection { connections: self.clone(), id, eviction })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().ignore_poison()
    }
}

impl Connection {
    /// Runs `serving` until it ends or the connection is evicted.
    pub(crate) async fn run_until_evicted(self: Arc<Self>, serving: impl Future<Output = ()>) {
        // An evicted connection must not begin a request that has arrived since.
        tokio::select! {
            biased;
            () = self.eviction.notified() => {}
            () = serving => {}
        }
    }

    pub(crate) fn begin_request(self: &Arc<Self>) -> RequestGuard {
        self.set_busy(true);
        RequestGuard(self.clone())
    }

    fn set_busy(&self, is_busy: bool) {
        let mut table = self.connections.lock();
        let now = table.tick();
        if let Some(entry) = table.entries.get_mut(&self.id) {
            entry.active_at = now;
            entry.is_busy = is_busy;
        }
    }
}

impl RequestGuard {
    /// Wraps a chunk of this request's response so that it counts as unsent until it is dropped.
    pub(crate) fn count_unsent(&self, bytes: Bytes) -> Bytes {
        let connection = self.0.clone();
        let mut table = connection.connections.lock();
        table.entries.entry(connection.id).and_modify(|entry| entry.unsent_bytes += bytes.len());
        table.evict_down_to(UNSENT_BYTES_MAX, connection.id, |entry| entry.unsent_bytes);
        drop(table);
        Bytes::from_owner(UnsentChunk { bytes, connection })
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.set_busy(false);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.connections.lock().entries.remove(&self.id);
    }
}

impl AsRef<[u8]> for UnsentChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentChunk {
    fn drop(&mut self) {
        let mut table = self.connection.connections.lock();
        table.entries.entry(self.connection.id).and_modify(|entry| entry.unsent_bytes -= self.bytes.len());
    }
}

impl Table {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Evicts connections other than `spared` until the total weight of the remaining ones is at most
    /// `total_max`.
    fn evict_down_to(&mut self, total_max: usize, spared: u64, weight: fn(&Entry) -> usize) {
        while self.entries.values().map(weight).sum::<usize>() > total_max {
            let mut by_address = BTreeMap::<IpAddr, usize>::new();
            for entry in self.entries.values() {
                *by_address.entry(entry.address).or_default() += weight(entry);
            }
            let candidates = self.entries.iter().filter(|(id, entry)| **id != spared && weight(entry) > 0);
            let newest_count = self.entries.len() as u64 / 4;
            let victim = candidates.max_by_key(|(id, entry)| {
                let is_old = **id + newest_count <= self.last_id;
                let is_idle = !entry.is_busy && entry.unsent_bytes == 0;
                (by_address[&entry.address], is_old, is_idle, Reverse(entry.active_at))
            });
            let Some((&id, entry)) = victim else { return };
            entry.eviction.notify_one();
            self.entries.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(connections: &Arc<Connections>, host: u8) -> Arc<Connection> {
        connections.add([10, 0, 0, host].into())
    }

    fn is_open(connection: &Arc<Connection>) -> bool {
        connection.connections.lock().entries.contains_key(&connection.id)
    }

    #[test]
    fn evicts_the_longest_idle_connection_of_the_address_with_the_most() {
        let connections = Connections::new(4);
        let open = [1, 2, 2, 2].map(|host| add(&connections, host));
        drop(open[1].begin_request());
        let probe = add(&connections, 2);
        assert_eq!(open.each_ref().map(is_open), [true, true, false, true]);
        assert!(is_open(&probe));
    }

    #[test]
    fn evicts_idle_connections_before_busy_ones_and_spares_new_ones() {
        let connections = Connections::new(8);
        let open = [1; 8].map(|host| add(&connections, host));
        let _busy = [0, 1, 2, 4, 5, 6, 7].map(|index| open[index].begin_request());
        let newcomers = [1; 2].map(|host| add(&connections, host));
        assert_eq!(open.each_ref().map(is_open), [false, true, true, false, true, true, true, true]);
        assert!(newcomers.iter().all(is_open));
    }

    #[tokio::test]
    async fn an_evicted_connection_serves_no_waiting_request() {
        let connections = Connections::new(1);
        let mut served = Vec::new();
        for (index, connection) in [1; 32].map(|host| add(&connections, host)).into_iter().enumerate() {
            connection.run_until_evicted(async { served.push(index) }).await;
        }
        assert_eq!(served, [31]);
    }

    #[test]
    fn unsent_bytes_are_bounded_and_sent_responses_do_not_count() {
        let connections = Connections::new(10);
        let third = Bytes::from(vec![0; UNSENT_BYTES_MAX / 3]);
        let open = [1, 2, 2, 2, 2, 3].map(|host| add(&connections, host));
        drop(open[1].begin_request().count_unsent(third.clone()));
        let _unread = [0, 2, 3, 5].map(|index| open[index].begin_request().count_unsent(third.clone()));
        assert_eq!(open.each_ref().map(is_open), [true, true, false, true, true, true]);
    }
}
