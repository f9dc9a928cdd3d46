//! The connections of one HTTP port, and which of them is closed when the port runs out of slots or memory.
//!
//! A new connection is always accepted, so that probes get through. The one that makes way belongs to the address that holds
//! the most, and has been inactive the longest among that address's connections.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::body::Bytes;
use tokio::sync::Notify;

/// Responses that wait for their readers, on one port. A single larger response is still sent.
const UNSENT_BYTES_MAX: usize = 128 << 20;

/// All connections of a port.
pub struct Connections {
    count_max: usize,
    table: Mutex<Table>,
}

/// One of them; it counts until it is dropped.
pub struct Connection {
    connections: Arc<Connections>,
    id: u64,
    eviction: Arc<Notify>,
}

#[derive(Default)]
struct Table {
    /// Counts events; it gives ids and orders activity.
    clock: u64,
    entries: BTreeMap<u64, Entry>,
}

struct Entry {
    address: IpAddr,
    active_at: u64,
    unsent_bytes: usize,
    eviction: Arc<Notify>,
}

/// Part of a response, which counts until it has been sent.
struct Unsent {
    bytes: Bytes,
    connection: Arc<Connection>,
}

impl Connections {
    pub fn new(count_max: usize) -> Arc<Self> {
        Arc::new(Self { count_max, table: Mutex::default() })
    }

    /// Adds a connection, and evicts another if there are too many.
    pub fn add(self: &Arc<Self>, address: IpAddr) -> Arc<Connection> {
        let mut table = self.lock();
        let id = table.tick();
        let eviction = Arc::<Notify>::default();
        table
            .entries
            .insert(id, Entry { address, active_at: id, unsent_bytes: 0, eviction: eviction.clone() });
        if table.entries.len() > self.count_max {
            table.evict_down_to(self.count_max, id, |_| 1);
        }
        Arc::new(Connection { connections: self.clone(), id, eviction })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connection {
    /// Returns when the connection must be closed.
    pub async fn evicted(&self) {
        self.eviction.notified().await;
    }

    pub fn note_activity(&self) {
        let mut table = self.connections.lock();
        let now = table.tick();
        table.entries.entry(self.id).and_modify(|entry| entry.active_at = now);
    }

    /// The same bytes, counted for as long as they exist.
    pub fn count_unsent(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        let mut table = self.connections.lock();
        table.entries.entry(self.id).and_modify(|entry| entry.unsent_bytes += bytes.len());
        table.evict_down_to(UNSENT_BYTES_MAX, self.id, |entry| entry.unsent_bytes);
        Bytes::from_owner(Unsent { bytes, connection: self.clone() })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.connections.lock().entries.remove(&self.id);
    }
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Unsent {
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

    /// Evicts connections other than `spared` until those that are left weigh at most `total_max`.
    fn evict_down_to(&mut self, total_max: usize, spared: u64, weight: fn(&Entry) -> usize) {
        while self.entries.values().map(weight).sum::<usize>() > total_max {
            let mut by_address = BTreeMap::<IpAddr, usize>::new();
            for entry in self.entries.values() {
                *by_address.entry(entry.address).or_default() += weight(entry);
            }
            let candidates = self.entries.iter().filter(|(id, entry)| **id != spared && weight(entry) > 0);
            let victim =
                candidates.max_by_key(|(_, entry)| (by_address[&entry.address], Reverse(entry.active_at)));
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
    fn the_longest_idle_connection_of_the_largest_address_makes_way() {
        let connections = Connections::new(4);
        let open = [1, 2, 2, 2].map(|host| add(&connections, host));
        open[1].note_activity();
        let probe = add(&connections, 2);
        assert_eq!(open.each_ref().map(is_open), [true, true, false, true]);
        assert!(is_open(&probe));
    }

    #[test]
    fn unread_responses_are_bounded_and_those_that_were_sent_do_not_count() {
        let connections = Connections::new(10);
        let third = Bytes::from(vec![0; UNSENT_BYTES_MAX / 3]);
        let open = [1, 2, 2, 2, 2, 3].map(|host| add(&connections, host));
        drop(open[1].count_unsent(third.clone()));
        let _unread = [0, 2, 3, 5].map(|index| open[index].count_unsent(third.clone()));
        assert_eq!(open.each_ref().map(is_open), [true, true, false, true, true, true]);
    }
}
