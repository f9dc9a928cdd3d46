//! A connection's send queue, which holds in-memory bytes and file regions.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use klamm_log::FileRegion;

/// A piece of a response.
#[derive(Clone, Debug)]
pub enum OutPart {
    /// Bytes in memory.
    Bytes(Bytes),
    /// Bytes of a log segment, sent from the page cache.
    File(FileRegion),
}

/// The data that a connection has yet to send, in order.
#[derive(Debug, Default)]
pub struct OutQueue {
    parts: VecDeque<OutPart>,
    bytes: usize,
}

impl OutQueue {
    /// Adds a part at the end.
    pub fn push(&mut self, part: OutPart) {
        let len = part_bytes(&part);
        if len > 0 {
            self.bytes += len;
            self.parts.push_back(part);
        }
    }

    /// The number of bytes left to send.
    #[must_use]
    pub fn remaining_bytes(&self) -> usize {
        self.bytes
    }

    /// True when nothing is left to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// The parts in order.
    pub fn parts(&self) -> impl Iterator<Item = &OutPart> {
        self.parts.iter()
    }

    /// The number of queued parts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.parts.len()
    }

    /// Removes `count` bytes from the front.
    pub fn advance(&mut self, mut count: usize) {
        self.bytes -= count;
        while count > 0 {
            let part = self.parts.front_mut().expect("no more is sent than was queued");
            let len = part_bytes(part);
            if count >= len {
                count -= len;
                self.parts.pop_front();
                continue;
            }
            match part {
                OutPart::Bytes(bytes) => bytes.advance(count),
                OutPart::File(region) => {
                    region.position += count as u64;
                    region.len_bytes -= u32::try_from(count).expect("less than the region's length");
                }
            }
            count = 0;
        }
    }

    /// Frees the queue's memory if the queue is empty and has grown to hold more than 16 parts.
    pub fn shrink(&mut self) {
        if self.parts.is_empty() && self.parts.capacity() > 16 {
            self.parts = VecDeque::new();
        }
    }
}

fn part_bytes(part: &OutPart) -> usize {
    match part {
        OutPart::Bytes(bytes) => bytes.len(),
        OutPart::File(region) => region.len_bytes as usize,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_advances_through_parts() {
        let mut queue = OutQueue::default();
        queue.push(OutPart::Bytes(Bytes::from_static(b"abc")));
        queue.push(OutPart::Bytes(Bytes::new()));
        queue.push(OutPart::Bytes(Bytes::from_static(b"defg")));
        assert_eq!(queue.remaining_bytes(), 7);
        queue.advance(4);
        assert_eq!(queue.remaining_bytes(), 3);
        let rest: Vec<_> = queue.parts().collect();
        assert!(matches!(rest.as_slice(), [OutPart::Bytes(b)] if b.as_ref() == b"efg"));
        queue.advance(3);
        assert!(queue.is_empty());
    }
}
