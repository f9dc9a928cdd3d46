//! Compares what a browser would receive with the topic's records.

use proptest::prelude::*;

use super::*;
use crate::events::data_lines;

const PARTITIONS: usize = 2;

fn ring_at(ends: [i64; PARTITIONS], floors: [i64; PARTITIONS], predecessor: Option<&Ring>) -> Ring {
    let end = Position { topic_id: "t".into(), marks: ends.map(|offset| Mark { offset, epoch: 0 }).into() };
    Ring { size_bytes_max: 100 << 10, ..Ring::new(end, floors.into(), predecessor) }
}

/// Odd offsets have the key `odd`, and every fifth record needs two chunks.
fn record(partition: usize, offset: i64) -> Entry {
    let padding = if offset % 5 == 4 { CHUNK_BYTES + 9 } else { 0 };
    Entry {
        partition,
        end: Mark { offset: offset + 1, epoch: 0 },
        audience: if offset % 2 == 1 { Audience::Key(b"odd"[..].into()) } else { Audience::None },
        content: Content::Event(data_lines(&format!("{partition} {offset} {:padding$}", "")).into()),
    }
}

fn read(cursor: &mut Cursor, ring: &Ring) -> String {
    let mut out = Vec::new();
    cursor.read(Some(ring), &mut out).unwrap();
    String::from_utf8(out).unwrap()
}

struct Browser {
    key: Option<String>,
    cursor: Cursor,
    gateway: usize,
    unparsed: Vec<u8>,
    last_id: Option<String>,
    /// The next offsets that it must receive.
    expected: [i64; PARTITIONS],
}

impl Browser {
    fn reconnect(&mut self, gateway: usize) {
        self.cursor = Cursor::new(self.last_id.as_deref(), self.key.clone());
        self.gateway = gateway;
        self.unparsed.clear();
    }

    fn next_wanted(&self, partition: usize) -> i64 {
        self.expected[partition] | i64::from(self.key.is_some())
    }

    /// Returns whether there was anything to read.
    fn read(&mut self, rings: &[Ring]) -> bool {
        let mut out = Vec::new();
        if self.cursor.read(Some(&rings[self.gateway]), &mut out).is_err() {
            self.reconnect(self.gateway);
            return true;
        }
        assert!(out.len() < CHUNK_BYTES + 100);
        self.receive(&out);
        !out.is_empty()
    }

    fn receive(&mut self, bytes: &[u8]) {
        self.unparsed.extend(bytes);
        let text = String::from_utf8(self.unparsed.clone()).unwrap();
        let Some((events, rest)) = text.rsplit_once("\n\n") else { return };
        self.unparsed = rest.into();

        for (fields, id) in events.split("\n\n").filter_map(|event| event.split_once("\nid: ")) {
            if let Some(data) = fields.strip_prefix("data: ") {
                let numbers =
                    Vec::from_iter(data.split_whitespace().map(|number| number.parse::<i64>().unwrap()));
                let partition = numbers[0] as usize;
                assert_eq!(numbers[1], self.next_wanted(partition));
                self.expected[partition] = numbers[1] + 1;
            } else if fields.starts_with("event: gap") || self.last_id.is_none() {
                let marks = id.parse::<Position>().unwrap().marks;
                self.expected = std::array::from_fn(|partition| marks[partition].offset);
            }
            self.last_id = Some(id.to_owned());
        }
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn a_viewer_gets_each_record_once_or_a_gap(
        has_key: bool,
        steps in prop::collection::vec((0..9, 0..2_usize, 0..PARTITIONS, 1..20_i64), 0..60),
    ) {
        let key = has_key.then(|| "odd".to_owned());
        let mut rings = [0, 1].map(|_| ring_at([0, 0], [0, 0], None));
        let mut ends = [0; PARTITIONS];
        let cursor = Cursor::new(None, key.clone());
        let mut browser = Browser { key, cursor, gateway: 0, unparsed: vec![], last_id: None, expected: ends };
        let fetch = |ring: &mut Ring, partition: usize, end: i64| {
            (ring.read[partition].offset..end).for_each(|offset| ring.push(record(partition, offset)));
        };

        for (action, gateway, partition, count) in steps {
            match action {
                0 | 1 => ends[partition] += count,
                2 | 3 => fetch(&mut rings[gateway], partition, ends[partition]),
                4 | 5 => drop(browser.read(&rings)),
                6 => browser.reconnect(gateway),
                7 => rings[gateway] = ring_at(ends, ends.map(|end| 0.max(end - count)), Some(&rings[gateway])),
                _ => {
                    let mut out = Vec::new();
                    browser.cursor.write_heartbeat(&mut out);
                    browser.receive(&out);
                }
            }
        }

        (0..PARTITIONS).for_each(|partition| fetch(&mut rings[browser.gateway], partition, ends[partition]));
        while browser.read(&rings) {}
        prop_assert!((0..PARTITIONS).all(|partition| browser.next_wanted(partition) >= ends[partition]));
    }
}

#[test]
fn a_gap_is_sent_only_if_the_ring_cannot_serve_the_position() {
    let mut ring = ring_at([3, 0], [1, 0], None);
    (1..3).for_each(|offset| ring.push(record(0, offset)));
    let first_chunk = |id| read(&mut Cursor::new(id, None), &ring);

    assert_eq!(first_chunk(None), "event: position\ndata: {}\nid: t.3.0\n\n");
    assert_eq!(first_chunk(Some("t.2")), "data: 0 2 \nid: t.3.0\n\n");
    assert_eq!(first_chunk(Some("t.9.0")), "");
    for id in ["t.0.0", "other.2.0", "junk"] {
        assert_eq!(first_chunk(Some(id)), "event: gap\ndata: {}\nid: t.3.0\n\n");
    }
}

#[test]
fn records_that_have_replaced_truncated_ones_are_a_gap() {
    let mut ring = ring_at([0, 0], [0, 0], None);
    let mut cursor = Cursor::new(Some("t.5~1.0"), None);
    ring.push(Entry { end: Mark { offset: 1, epoch: 1 }, ..record(0, 0) });
    assert_eq!(read(&mut cursor, &ring), "");
    ring.push(Entry { end: Mark { offset: 2, epoch: 2 }, ..record(0, 1) });
    assert_eq!(read(&mut cursor, &ring), "event: gap\ndata: {}\nid: t.2~2.0\n\n");
}

#[test]
fn a_viewer_that_has_waited_for_the_cluster_or_lost_a_record_is_told() {
    let mut cursor = Cursor::new(None, Some("odd".into()));
    cursor.read(None, &mut Vec::new()).unwrap();
    let mut ring = ring_at([0, 0], [0, 0], None);
    assert!(read(&mut cursor, &ring).starts_with("event: gap"));

    (0..2).for_each(|offset| ring.push(Entry { content: Content::Lost, ..record(0, offset) }));
    assert_eq!(read(&mut cursor, &ring), "event: gap\ndata: {}\nid: t.2.0\n\n");
}

#[test]
fn a_log_that_has_gone_back_under_the_same_epoch_is_a_gap() {
    let mut before = ring_at([6, 0], [0, 0], None);
    let mut connected = Cursor::new(None, None);
    read(&mut connected, &before);
    before.doubt_positions();
    let after = ring_at([8, 0], [0, 0], Some(&before));
    assert!(read(&mut connected, &after).starts_with("event: gap"));
    assert_eq!(read(&mut Cursor::new(Some("t.8.0"), None), &after), "");

    let mut out = Vec::new();
    Cursor::new(Some("t.9.0"), None).check_lead(&after, &mut out);
    assert!(out.starts_with(b"event: gap"));
}
