//! The proxy between clients and a broker, which can delay responses and close connections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::{Bytes, BytesMut};
use klamm_client::wire::{BoxFuture, Runtime, SocketBuffers, Stream};
use klamm_host::sim::SimHost;
use klamm_host::{Host, Interest, OutPart, OutQueue, Transport};
use klamm_protocol::time::{MonoMs, WallMs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;

const PIECE_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Line {
    pub(crate) delay_ms: AtomicU64,
    pub(crate) cut: Notify,
}

impl Line {
    /// Forwards bytes in both directions until either side closes or `disconnect` is notified.
    pub(crate) async fn carry<H: Host>(self: Arc<Self>, host: H, client: impl Stream, broker: H::Transport) {
        tokio::select! {
            biased;
            () = self.cut.notified() => {}
            _ = self.copy(&host, client, broker) => {}
        }
    }

    async fn copy<H: Host>(
        &self,
        host: &H,
        mut client: impl Stream,
        mut broker: H::Transport,
    ) -> io::Result<()> {
        let mut up = vec![0; PIECE_BYTES];
        let mut down = BytesMut::new();
        let mut out = OutQueue::default();
        let mut is_open = true;
        while is_open || !out.is_empty() {
            // Occasionally split a frame in two, so that the connection can be closed between the parts.
            let piece_bytes =
                Some(host.random() as usize % 1_024 + 1).filter(|bytes| *bytes < 128).unwrap_or(PIECE_BYTES);
            tokio::select! {
                biased;
                count = client.read(&mut up[..piece_bytes]), if is_open && out.is_empty() => {
                    out.push(OutPart::Bytes(Bytes::copy_from_slice(&up[..count?])));
                    is_open = !out.is_empty();
                }
                ready = broker.ready(Interest { read: true, write: !out.is_empty() }) => ready?,
            }
            broker.try_send(&mut out, usize::MAX)?;
            down.reserve(PIECE_BYTES);
            match broker.try_read(&mut down) {
                Ok(0) => break,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
            if let Some(last) = down.len().checked_sub(1) {
                let (first, rest) = down.split_at(if piece_bytes < last { piece_bytes } else { 0 });
                client.write_all(first).await?;
                if let ms @ 1.. = self.delay_ms.load(Relaxed) {
                    host.sleep_until(host.mono().plus_ms(ms)).await;
                }
                client.write_all(rest).await?;
                down.clear();
            }
        }
        Ok(())
    }
}

/// The client's runtime in virtual time.
pub(crate) struct Simulated(pub(crate) SimHost, pub(crate) Arc<Line>);

impl Runtime for Simulated {
    fn mono(&self) -> MonoMs {
        self.0.mono()
    }

    fn wall(&self) -> WallMs {
        self.0.wall()
    }

    fn random(&self) -> u128 {
        self.0.random()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn sleep_until(&self, at: MonoMs) -> BoxFuture<'static, ()> {
        Box::pin(self.0.sleep_until(at))
    }

    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
        _: SocketBuffers,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let broker = self.0.connect(host, port).await?;
            let (near, far) = tokio::io::duplex(PIECE_BYTES);
            tokio::spawn(self.1.clone().carry(self.0.clone(), far, broker));
            Ok(Box::new(near) as Box<dyn Stream>)
        })
    }
}
