//! One connection: frames out, frames in, which answer is whose, and when it has been silent for too long.
//!
//! **Invariants:** every request gets its answer or the error that ended the connection, once; no length from the wire
//! sizes an allocation.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use klamm_protocol::time::MonoMs;

use super::promise::Promise;
use super::timing::Timer;
use crate::error::Error;

/// As bytes two line ends: a server of lines, such as HTTP, answers the first request at once and so gives itself away.
const FIRST_CORRELATION_ID: i32 = i32::from_be_bytes(*b"\r\n\r\n");
/// Room for a read when nothing is known of what comes.
const READ_BYTES: usize = 16 << 10;

/// An answer's frame without its length; empty for a request that has none, once it is written.
pub(crate) type Reply = Arc<Promise<Result<Bytes, Error>>>;

#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) frame_bytes_max: usize,
    pub(crate) idle_ms_max: u64,
}

pub(crate) struct Connection {
    address: String,
    limits: Limits,
    next_correlation_id: i32,
    /// Parts of frames that the socket's task has not taken yet.
    out: Vec<Bytes>,
    queued_bytes: u64,
    written_bytes: u64,
    in_flight: VecDeque<InFlight>,
    answer_count: u64,
    throttled_until: MonoMs,
    used_at: MonoMs,
    ended: Option<Error>,
    /// The longest frame that has come whole: so much is believed of the next.
    proven_bytes: usize,
}

struct InFlight {
    correlation_id: i32,
    /// Of a request without an answer: the count of written bytes at which it is done.
    done_at_bytes: Option<u64>,
    deadline: MonoMs,
    reply: Reply,
}

impl Connection {
    pub(crate) fn new(address: String, limits: Limits, now: MonoMs) -> Self {
        Self {
            address,
            limits,
            next_correlation_id: FIRST_CORRELATION_ID,
            out: Vec::new(),
            queued_bytes: 0,
            written_bytes: 0,
            in_flight: VecDeque::new(),
            answer_count: 0,
            throttled_until: now,
            used_at: now,
            ended: None,
            proven_bytes: 0,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.ended.is_none()
    }

    pub(crate) fn answer_count(&self) -> u64 {
        self.answer_count
    }

    /// Queues the frame that `encode` makes for a correlation id.
    pub(crate) fn send(
        &mut self,
        now: MonoMs,
        timeout_ms: u64,
        has_answer: bool,
        encode: impl FnOnce(i32) -> Result<Vec<Bytes>, Error>,
    ) -> Result<Reply, Error> {
        self.ended.clone().map_or(Ok(()), Err)?;
        let correlation_id = self.next_correlation_id;
        let parts = encode(correlation_id)?;
        self.next_correlation_id = correlation_id.wrapping_add(1) & i32::MAX;
        self.queued_bytes += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        self.out.extend(parts);
        // A broker answers in order, so nobody is late while the one before is not.
        let before = self.in_flight.back().map_or(now, |before| before.deadline);
        let deadline = now.max(self.throttled_until).plus_ms(timeout_ms).max(before);
        let (reply, done_at_bytes) = (Reply::default(), (!has_answer).then_some(self.queued_bytes));
        self.in_flight.push_back(InFlight { correlation_id, done_at_bytes, deadline, reply: reply.clone() });
        self.used_at = now;
        Ok(reply)
    }

    /// Hands out what is to be written, and ends what has waited for too long.
    pub(crate) fn poll(&mut self, timer: &mut Timer, out: &mut VecDeque<Bytes>) {
        match self.in_flight.front() {
            Some(first) if timer.is_due(first.deadline) => self.lose("no answer within request.timeout.ms"),
            None if timer.is_due(self.used_at.plus_ms(self.limits.idle_ms_max)) => self.lose("idle"),
            _ if timer.is_due(self.throttled_until) => out.extend(self.out.drain(..)),
            _ => {}
        }
    }

    pub(crate) fn handle_written(&mut self, count: usize) {
        self.written_bytes += count as u64;
        let is_done = |it: &mut InFlight| it.done_at_bytes.is_some_and(|bytes| bytes <= self.written_bytes);
        while let Some(done) = self.in_flight.pop_front_if(is_done) {
            done.reply.keep(Ok(Bytes::new()));
        }
    }

    /// Takes the whole frames out of `input`, and says how much room the next read is to have.
    pub(crate) fn handle_read(&mut self, now: MonoMs, input: &mut BytesMut) -> usize {
        while let Some(head) = input.first_chunk::<4>() {
            let length = u32::from_be_bytes(*head) as usize;
            if let Err(error) = self.check(input, length) {
                self.end(error);
                break;
            }
            if input.len() < 4 + length {
                let believed = READ_BYTES.max(4 * input.len()).max(2 * self.proven_bytes);
                return believed.min(4 + length - input.len());
            }
            input.advance(4);
            let asked = self.in_flight.pop_front().expect("checked");
            asked.reply.keep(Ok(input.split_to(length).freeze()));
            (self.answer_count, self.used_at) = (self.answer_count + 1, now);
            self.proven_bytes = self.proven_bytes.max(length);
            self.handle_written(0);
        }
        if input.capacity() - input.len() < READ_BYTES / 16 { READ_BYTES } else { 1 }
    }

    fn check(&self, input: &[u8], length: usize) -> Result<(), Error> {
        let speaks = match input {
            _ if self.answer_count > 0 => None,
            [0x15 | 0x16, 0x03, ..] => Some("the port speaks TLS: set security.protocol to SSL or SASL_SSL"),
            [b'H', b'T', b'T', b'P', ..] | [b'<', ..] => {
                Some("the port speaks HTTP: bootstrap.servers wants Kafka's port, usually 9092")
            }
            _ => None,
        };
        if let Some(reason) = speaks {
            return Err(Error::NotLetIn { address: self.address.clone(), reason: reason.to_owned() });
        }
        let most = self.limits.frame_bytes_max;
        if !(4..=most).contains(&length) {
            return Err(
                self.malformed(format!("a length of {length} bytes; receive.message.max.bytes is {most}"))
            );
        }
        match (self.in_flight.front(), input.get(4..8)) {
            (Some(asked), id) if id.is_none_or(|id| id == asked.correlation_id.to_be_bytes()) => Ok(()),
            _ => Err(self.malformed("it belongs to no request, or to another".to_owned())),
        }
    }

    pub(crate) fn malformed(&self, reason: String) -> Error {
        Error::Malformed { address: self.address.clone(), reason }
    }

    /// The broker reads nothing for so long: what waits behind the throttled request is not late by it.
    pub(crate) fn handle_throttle(&mut self, now: MonoMs, ms: u64) {
        self.throttled_until = now.plus_ms(ms);
        self.in_flight.iter_mut().for_each(|asked| asked.deadline = asked.deadline.plus_ms(ms));
    }

    pub(crate) fn lose(&mut self, reason: &str) {
        self.end(Error::Network { address: self.address.clone(), reason: reason.to_owned() });
    }

    pub(crate) fn end(&mut self, error: Error) {
        self.out.clear();
        self.in_flight.drain(..).for_each(|asked| asked.reply.keep(Err(error.clone())));
        self.ended.get_or_insert(error);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn asking(count: usize) -> (Connection, Vec<Reply>) {
        let mut connection = Connection::new(
            "b:1".to_owned(),
            Limits { frame_bytes_max: 1 << 28, idle_ms_max: 900 },
            MonoMs(0),
        );
        let replies = (0..count)
            .map(|_| connection.send(MonoMs(0), 100, true, |_| Ok(vec!["ask".into()])).unwrap())
            .collect();
        (connection, replies)
    }

    #[test]
    fn first_bytes_tell_what_a_port_speaks_and_size_nothing() {
        let cases: [(&[u8], _); 5] = [
            (b"\x15\x03\x03\0\x02", "speaks TLS"),
            (b"HTTP/1.1", "speaks HTTP"),
            (b"\xff\xff\xff\xff", "a length of"),
            (b"\0\0\0\x01", "a length of"),
            (b"\0\0\0\x09\0\0\0\0", "to another"),
        ];
        for (bytes, words) in cases {
            let (mut connection, replies) = asking(1);
            connection.handle_read(MonoMs(1), &mut bytes.into());
            assert!(replies[0].get().unwrap().clone().unwrap_err().to_string().contains(words), "{words}");
        }
        assert_eq!(asking(1).0.handle_read(MonoMs(1), &mut b"\x0f\0\0\0\r\n\r\n"[..].into()), READ_BYTES);
    }

    #[test]
    fn a_throttle_holds_requests_back_and_makes_none_late() {
        let (mut connection, _) = asking(1);
        connection.handle_throttle(MonoMs(0), 500);
        let mut out = VecDeque::new();
        let states = [499, 500, 600].map(|ms| {
            connection.poll(&mut Timer::at(MonoMs(ms)), &mut out);
            (out.len(), connection.is_open())
        });
        assert_eq!(states, [(0, true), (1, true), (1, false)]);
        let (mut idle, _) = asking(0);
        idle.poll(&mut Timer::at(MonoMs(900)), &mut out);
        assert!(!idle.is_open());
    }

    proptest! {
        #[test]
        fn answers_find_their_requests_however_they_are_cut(bodies: Vec<Vec<u8>>, piece in 1..200_usize) {
            let (mut connection, replies) = asking(bodies.len());
            let frames = bodies.iter().zip(FIRST_CORRELATION_ID..);
            let frames = frames.flat_map(|(body, id)| [&(body.len() as i32 + 4).to_be_bytes(), &id.to_be_bytes(), &body[..]].concat());
            let mut input = BytesMut::new();
            for bytes in frames.collect::<Vec<_>>().chunks(piece) {
                input.extend_from_slice(bytes);
                prop_assert!(connection.handle_read(MonoMs(1), &mut input) > 0);
            }
            let got: Vec<_> = replies.iter().map(|reply| reply.get().unwrap().as_ref().unwrap()[4..].to_vec()).collect();
            prop_assert_eq!(got, bodies);
        }
    }
}
