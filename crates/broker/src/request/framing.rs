//! Whole frames over a transport, for connections on which one request follows the other.

use std::io;

use bytes::BytesMut;
use klamm_host::{Interest, OutQueue, Transport};

/// Read at once; the buffer grows with what arrives, not with what is announced.
const READ_BYTES: usize = 64 << 10;

/// A frame without its length; `None` if the other side has closed the connection, or announces more than `bytes_max`.
pub(crate) async fn read_frame<T: Transport>(
    transport: &mut T,
    input: &mut BytesMut,
    bytes_max: usize,
) -> io::Result<Option<BytesMut>> {
    loop {
        if let Some(length) = input.first_chunk::<4>() {
            let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(usize::MAX);
            if length > bytes_max {
                return Ok(None);
            }
            if input.len() >= 4 + length {
                let mut frame = input.split_to(4 + length);
                return Ok(Some(frame.split_off(4)));
            }
        }
        input.reserve(READ_BYTES);
        match transport.try_read(input) {
            Ok(0) => return Ok(None),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                transport.ready(Interest { read: true, write: false }).await?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Sends all of it.
pub(crate) async fn send_all<T: Transport>(transport: &mut T, mut output: OutQueue) -> io::Result<()> {
    while !output.is_empty() {
        transport.try_send(&mut output, usize::MAX)?;
        if !output.is_empty() {
            transport.ready(Interest { read: false, write: true }).await?;
        }
    }
    Ok(())
}
