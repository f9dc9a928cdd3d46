//! The proxy between clients and a broker, which can delay responses and close connections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::{Bytes, BytesMut};
use klamm_client::runtime::{BoxFuture, Runtime, SocketBuffers, Stream};
use klamm_host::sim::SimHost;
use klamm_host::{Host, Interest, OutPart, OutQueue, Socket, Transport};
use klamm_protocol::time::{MonoMs, WallMs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;

const CHUNK_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Proxy {
    pub(crate) delay_ms: AtomicU64,
    pub(crate) disconnect: Notify,
}

impl Proxy {
    /// Forwards bytes in both directions until either side closes or `disconnect` is notified.
    pub(crate) async fn forward(self: Arc<Self>, host: Host, client: impl Stream, broker: Socket) {
        tokio::select! {
            biased;
            () = self.disconnect.notified() => {}
            _ = self.copy(&host, client, broker) => {}
        }
    }

    async fn copy(&self, host: &Host, mut client: impl Stream, mut broker: Socket) -> io::Result<()> {
        let mut from_client = vec![0; CHUNK_BYTES];
        let mut from_broker = BytesMut::new();
        let mut out = OutQueue::default();
        let mut is_open = true;

        while is_open || !out.is_empty() {
            // Occasionally split a frame in two, so that the connection can be closed between the parts.
            let chunk_bytes =
                Some(host.random() as usize % 1_024 + 1).filter(|bytes| *bytes < 128).unwrap_or(CHUNK_BYTES);
            tokio::select! {
                biased;
                count = client.read(&mut from_client[..chunk_bytes]), if is_open && out.is_empty() => {
                    out.push(OutPart::Bytes(Bytes::copy_from_slice(&from_client[..count?])));
                    is_open = !out.is_empty();
                }
                ready = broker.ready(Interest { read: true, write: !out.is_empty() }) => ready?,
            }

            broker.try_send(&mut out, usize::MAX)?;
            from_broker.reserve(CHUNK_BYTES);
            match broker.try_read(&mut from_broker) {
                Ok(0) => break,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }

            if let Some(last) = from_broker.len().checked_sub(1) {
                let (first, rest) = from_broker.split_at(if chunk_bytes < last { chunk_bytes } else { 0 });
                client.write_all(first).await?;
                if let ms @ 1.. = self.delay_ms.load(Relaxed) {
                    host.sleep_until(host.mono().plus_ms(ms)).await;
                }
                client.write_all(rest).await?;
                from_broker.clear();
            }
        }
        Ok(())
    }
}

/// The client's runtime in virtual time.
pub(crate) struct SimulatedRuntime(pub(crate) SimHost, pub(crate) Arc<Proxy>);

impl Runtime for SimulatedRuntime {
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
            let (client_end, proxy_end) = tokio::io::duplex(CHUNK_BYTES);
            tokio::spawn(self.1.clone().forward(self.0.to_host(), proxy_end, broker));
            Ok(Box::new(client_end) as Box<dyn Stream>)
        })
    }
}
