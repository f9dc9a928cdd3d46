//! A connection with or without TLS, as a single [`Transport`] type.
//!
//! **Invariants:**
//! - Data that has been encrypted stays in the caller's queue until the socket has accepted all of it, so
//!   callers never need to know about a second queue.
//! - The channel is ready for reading as long as it holds received data that it has not yet returned.

use std::io::{self, BufRead as _, ErrorKind, IoSlice, Write as _};
use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use klamm_host::{Host, Interest, OutPart, OutQueue, Pool, SendOutcome, Socket, Transport};
use klamm_security::rustls::pki_types::ServerName;
use klamm_security::rustls::{ClientConfig, ClientConnection, Connection};

use crate::request::framing::send_all;

/// How much is encrypted or read at a time. This much stays in the CPU cache between the steps.
const CHUNK_BYTES: usize = 64 << 10;
/// How much is read at a time during the handshake.
const HANDSHAKE_CHUNK_BYTES: usize = 4 << 10;
/// The first byte of a TLS handshake record and of an alert record.
const TLS_FIRST_BYTES: [u8; 2] = [0x16, 0x15];
const READ: Interest = Interest { read: true, write: false };

/// A socket, optionally wrapped in TLS.
pub(crate) struct Channel<T = Socket> {
    socket: T,
    /// The socket's low watermark.
    low_watermark_bytes: usize,
    tls: Option<Box<Tls>>,
}

struct Tls {
    connection: Connection,
    /// Bytes read from the socket that are not yet decrypted.
    received: BytesMut,
    unfinished_record: UnfinishedRecord,
    /// The buffer for reading from files. It is kept only while there is more to send.
    file_bytes: Vec<u8>,
    /// TLS records that are waiting to be written to the socket.
    encrypted: OutQueue,
    /// The number of bytes of the caller's queue that `encrypted` contains.
    plaintext_bytes: usize,
}

/// Follows the record boundaries in the bytes that rustls is given. It keeps a partial record without saying how much.
#[derive(Default)]
struct UnfinishedRecord {
    /// The record's header, which ends with the length of its body.
    header: [u8; 5],
    /// How much of the record, including its header, has been passed on.
    bytes: usize,
}

impl UnfinishedRecord {
    fn advance(&mut self, mut passed: &[u8]) {
        while let Some(first) = passed.first() {
            let mut count = 1;
            match self.header.get_mut(self.bytes) {
                Some(header_byte) => *header_byte = *first,
                None => count = passed.len().min(self.record_bytes() - self.bytes),
            }

            self.bytes += count;
            passed = &passed[count..];
            if self.bytes == self.record_bytes() {
                self.bytes = 0;
            }
        }
    }

    fn record_bytes(&self) -> usize {
        let [.., high, low] = self.header;
        self.header.len() + usize::from(u16::from_be_bytes([high, low]))
    }
}

impl<T: Transport> Channel<T> {
    pub(crate) fn plain(socket: T) -> Self {
        Self { socket, low_watermark_bytes: 1, tls: None }
    }

    /// Sets up the client side of a connection to the server `name`, with a TLS handshake if `tls` is given.
    pub(crate) async fn client(
        host: &Host,
        socket: T,
        name: &str,
        tls: Option<Arc<ClientConfig>>,
    ) -> io::Result<Self> {
        let Some(settings) = tls else { return Ok(Self::plain(socket)) };
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let connection = ClientConnection::new(settings, name).map_err(io::Error::other)?;
        Box::pin(Self::handshake(host, socket, connection.into(), false, |_| Ok(()))).await
    }

    /// Performs the TLS handshake. If `is_signing_slow` is set, the step that signs runs on the CPU pool.
    /// `admit_bytes` is called for each chunk that arrives, and can abort the handshake.
    pub(crate) async fn handshake(
        host: &Host,
        mut socket: T,
        connection: Connection,
        is_signing_slow: bool,
        mut admit_bytes: impl FnMut(usize) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut tls = Box::new(Tls {
            connection,
            received: BytesMut::new(),
            unfinished_record: UnfinishedRecord::default(),
            file_bytes: Vec::new(),
            encrypted: OutQueue::default(),
            plaintext_bytes: 0,
        });
        tls.connection.set_buffer_limit(None);

        let mut is_first = true;
        let mut processed = Ok(());
        loop {
            // Send pending records even after an error, because they may contain an alert.
            tls.take_records()?;
            let sent = send_all(&mut socket, std::mem::take(&mut tls.encrypted)).await;
            processed.and(sent)?;
            if !tls.connection.is_handshaking() {
                return Ok(Self { tls: Some(tls), ..Self::plain(socket) });
            }

            while tls.received.is_empty() {
                match tls.receive(&mut socket, HANDSHAKE_CHUNK_BYTES) {
                    Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                    Ok(count) => admit_bytes(count)?,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => socket.ready(READ).await?,
                    Err(error) => return Err(error),
                }
            }
            // Fail without an alert, which a plaintext peer would misread as the length of a frame.
            if std::mem::take(&mut is_first) && !TLS_FIRST_BYTES.contains(&tls.received[0]) {
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    "the peer is using plaintext, but this connection requires TLS",
                ));
            }

            let may_sign = is_signing_slow && tls.connection.negotiated_key_exchange_group().is_none();
            let process = move || (tls.decrypt(), tls);
            (processed, tls) = if may_sign { host.offload(Pool::Cpu, process).await } else { process() };
        }
    }

    /// Returns the peer's verified certificate.
    pub(super) fn certificate(&self) -> Option<&[u8]> {
        Some(self.tls.as_ref()?.connection.peer_certificates()?.first()?)
    }
}

impl<T: Transport> Transport for Channel<T> {
    fn reset_on_close(&mut self) -> io::Result<()> {
        self.socket.reset_on_close()
    }

    fn try_read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.try_read(into) };
        let before = into.len();
        let filled = tls.fill(&mut self.socket, into);
        match (filled, into.len() - before) {
            (Err(error), count) if count == 0 || error.kind() != ErrorKind::WouldBlock => Err(error),
            (_, count) => Ok(count),
        }
    }

    fn try_send(&mut self, queue: &mut OutQueue, bytes_max: usize) -> io::Result<SendOutcome> {
        let Some(tls) = &mut self.tls else { return self.socket.try_send(queue, bytes_max) };
        let mut sent = SendOutcome::default();
        while !queue.is_empty() && sent.bytes < bytes_max && !sent.is_full {
            if tls.encrypted.is_empty() {
                tls.encrypt(queue)?;
            }
            sent.is_full = self.socket.try_send(&mut tls.encrypted, usize::MAX)?.is_full;
            if tls.encrypted.is_empty() {
                queue.advance(tls.plaintext_bytes);
                sent.bytes += tls.plaintext_bytes;
            }
        }
        if queue.is_empty() {
            tls.file_bytes = Vec::new();
        }
        Ok(sent)
    }

    fn set_low_watermark(&mut self, bytes: usize) -> bool {
        let bytes = match &self.tls {
            None => bytes,
            Some(tls) if tls.has_unread() => 1,
            // The peer sends at least one byte for each byte of plaintext, but some of them have arrived already.
            Some(tls) => bytes.saturating_sub(tls.unfinished_record.bytes).max(1),
        };
        if bytes != self.low_watermark_bytes && self.socket.set_low_watermark(bytes) {
            self.low_watermark_bytes = bytes;
        }
        self.low_watermark_bytes > 1
    }

    async fn ready(&mut self, interest: Interest) -> io::Result<()> {
        match &self.tls {
            Some(tls) if interest.read && tls.has_unread() => Ok(()),
            _ => self.socket.ready(interest).await,
        }
    }
}

impl Tls {
    fn has_unread(&self) -> bool {
        !self.received.is_empty() || !self.connection.wants_read()
    }

    /// Decrypts into `into` until it is full or the connection has ended.
    fn fill(&mut self, socket: &mut impl Transport, into: &mut BytesMut) -> io::Result<()> {
        while let remaining @ 1.. = into.capacity() - into.len() {
            let mut reader = self.connection.reader();
            match reader.fill_buf() {
                Ok([]) => break,
                Ok(plaintext) => {
                    let count = plaintext.len().min(remaining);
                    into.extend_from_slice(&plaintext[..count]);
                    reader.consume(count);
                }
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) => {
                    if self.received.is_empty()
                        && self.receive(socket, remaining.clamp(HANDSHAKE_CHUNK_BYTES, CHUNK_BYTES))? == 0
                    {
                        break;
                    }
                    self.decrypt()?;
                }
            }
        }
        Ok(())
    }

    /// Reads from the socket. If there is nothing to read, the buffer is released, so an idle connection
    /// holds no memory.
    fn receive(&mut self, socket: &mut impl Transport, bytes: usize) -> io::Result<usize> {
        self.received.reserve(bytes);
        socket.try_read(&mut self.received).inspect_err(|_| self.received = BytesMut::new())
    }

    fn decrypt(&mut self) -> io::Result<()> {
        let count = self.connection.read_tls(&mut &self.received[..])?;
        self.unfinished_record.advance(&self.received[..count]);
        self.received.advance(count);
        match self.connection.process_new_packets() {
            Ok(state) if count > 0 && state.tls_bytes_to_write() <= CHUNK_BYTES => Ok(()),
            // The peer has sent `close_notify`, or keeps provoking TLS-level responses.
            Ok(_) => Err(ErrorKind::ConnectionAborted.into()),
            Err(error) => Err(io::Error::new(ErrorKind::InvalidData, format!("TLS: {error}"))),
        }
    }

    /// Encrypts the front of `queue`, up to and including one file region. The region is read into memory,
    /// because `sendfile` cannot be used with TLS.
    fn encrypt(&mut self, queue: &OutQueue) -> io::Result<()> {
        let mut slices = Vec::new();
        let mut remaining = CHUNK_BYTES;
        let mut file_count = 0;
        for part in queue.parts() {
            match part {
                _ if remaining == 0 => break,
                OutPart::Bytes(bytes) => {
                    let count = bytes.len().min(remaining);
                    slices.push(IoSlice::new(&bytes[..count]));
                    remaining -= count;
                }
                OutPart::File(region) => {
                    let wanted = (region.len_bytes as usize).min(remaining);
                    self.file_bytes.resize(wanted.max(self.file_bytes.len()), 0);
                    file_count = region.read_at(&mut self.file_bytes[..wanted], region.position)?;
                    if file_count == 0 {
                        return Err(io::Error::other("the segment file ends before the region to send"));
                    }
                    break;
                }
            }
        }

        slices.push(IoSlice::new(&self.file_bytes[..file_count]));
        self.plaintext_bytes = self.connection.writer().write_vectored(&slices)?;
        self.take_records()
    }

    fn take_records(&mut self) -> io::Result<()> {
        while self.connection.wants_write() {
            let mut records = Vec::new();
            self.connection.write_tls(&mut records)?;
            self.encrypted.push(OutPart::Bytes(records.into()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::Mutex;

    use klamm_host::{Host, sim};
    use klamm_security::rustls::ServerConnection;
    use klamm_security::tls::{Ciphers, Identity};
    use klamm_security::{authority, stores::Store};

    use super::*;
    use crate::request::framing::read_frame;

    /// One end of a pair of pipes that deliver a limited number of bytes at a time. Each pipe holds a few
    /// bytes more, because both ends write at once during a handshake.
    struct NarrowPipe([Arc<Mutex<VecDeque<u8>>>; 2], usize);

    impl Transport for NarrowPipe {
        fn reset_on_close(&mut self) -> io::Result<()> {
            Ok(())
        }

        fn try_read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
            let mut pipe = self.0[0].lock().unwrap();
            let count = pipe.len().min(self.1).min(into.capacity() - into.len());
            into.extend(pipe.drain(..count));
            if count == 0 { Err(ErrorKind::WouldBlock.into()) } else { Ok(count) }
        }

        fn try_send(&mut self, queue: &mut OutQueue, _: usize) -> io::Result<SendOutcome> {
            let mut pipe = self.0[1].lock().unwrap();
            let Some(OutPart::Bytes(first)) = queue.parts().next() else { return Ok(SendOutcome::default()) };
            let bytes = first.len().min(self.1 + 8 - pipe.len());
            pipe.extend(&first[..bytes]);
            queue.advance(bytes);
            Ok(SendOutcome { bytes, is_full: !queue.is_empty() })
        }

        async fn ready(&mut self, interest: Interest) -> io::Result<()> {
            for _ in 0..1_000 {
                let [incoming, outgoing] = self.0.each_ref().map(|pipe| pipe.lock().unwrap().len());
                if interest.read && incoming > 0 || interest.write && outgoing < self.1 + 8 {
                    return Ok(());
                }
                tokio::task::yield_now().await;
            }
            panic!("deadlock: both ends are waiting")
        }
    }

    #[test]
    fn the_unfinished_record_is_known_however_the_stream_is_split() {
        let record = |len: u16| [&[23, 3, 3][..], &len.to_be_bytes(), &vec![0xff; len.into()]].concat();
        let stream = [record(300), record(0), record(1), record(16_401), record(40)].concat();
        let starts = [0, 305, 310, 316, 16_722, 16_767];

        for step in [1, 3, 5, 306, 4_096] {
            let mut unfinished = UnfinishedRecord::default();
            let mut passed = 0;
            for piece in stream.chunks(step) {
                unfinished.advance(piece);
                passed += piece.len();
                let start = starts.iter().rfind(|start| **start <= passed).unwrap();
                assert_eq!(unfinished.bytes, passed - start, "after {passed} bytes in steps of {step}");
            }
        }
    }

    #[test]
    fn records_arrive_intact_however_they_are_split() {
        // rustls validates certificates against the system clock.
        let now = Host::real().wall();
        let (key, authority) = authority::create(now).unwrap();
        let issued = authority::issue(&key, "a", vec!["a".to_owned()], now).unwrap();
        let trusted = Store::read(authority.as_bytes(), None, Some("")).unwrap();
        let key_store = Store::read(issued.as_bytes(), None, Some("")).unwrap();

        for (protocol, width, bytes) in [
            ("TLSv1.3", 1, 17_000),
            ("TLSv1.2", 1, 300),
            ("TLSv1.3", 5_001, 200_000),
            ("TLSv1.3", 1 << 20, 200_000),
        ] {
            let ciphers = Ciphers::new(&[protocol.to_owned()], &[]).unwrap();
            let server = ServerConnection::new(
                ciphers.server(&Identity::from_store(&key_store, now).unwrap(), None).unwrap(),
            );
            let client =
                ClientConnection::new(ciphers.client(None, &trusted, true).unwrap(), "a".try_into().unwrap());

            let body: Vec<u8> = (0..bytes).map(|index: u32| (index % 251) as u8).collect();
            let up = Arc::default();
            let down = Arc::default();
            let ends =
                (NarrowPipe([Arc::clone(&up), Arc::clone(&down)], width), NarrowPipe([down, up], width));

            sim::run(0, |host| async move {
                let talk = async |end, connection: Connection, turns: [bool; 2]| {
                    let mut channel =
                        Channel::handshake(&host, end, connection, false, |_| Ok(())).await.unwrap();
                    for sends in turns {
                        if sends {
                            let mut output = OutQueue::default();
                            output.push(OutPart::Bytes([&bytes.to_be_bytes(), &body[..]].concat().into()));
                            send_all(&mut channel, output).await.unwrap();
                        } else {
                            let frame =
                                read_frame(&mut channel, &mut BytesMut::new(), 1 << 20).await.unwrap();
                            assert!(frame.unwrap() == body);
                        }
                    }
                };
                tokio::join!(
                    talk(ends.0, server.unwrap().into(), [false, true]),
                    talk(ends.1, client.unwrap().into(), [true, false])
                );
            });
        }
    }
}
