//! The operations that every store provides. An object becomes visible only when it is complete and durable.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use klamm_protocol::time::WallMs;

/// The size of every part of an upload but the last. S3 requires at least 5 MiB.
pub const PART_BYTES: u32 = 8 << 20;

/// The result of an operation on a store.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// The reason why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store works, but has no such object.
    #[error("the object does not exist")]
    Missing,
    /// The store cannot be reached, or has rejected the request.
    #[error("{0}")]
    Failed(String),
}

/// One entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// The object's key.
    pub key: String,
    /// Its size.
    pub size_bytes: u64,
    /// When it was written.
    pub modified_at: WallMs,
}

/// A bucket or a directory.
pub trait ObjectStore: Send + Sync {
    /// Writes an object.
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, ()>;
    /// Writes an object unless it exists, and returns whether it did. After a lost response, a repeated request can return
    /// `false` for the caller's own object.
    fn create<'a>(&'a self, _key: &'a str, _bytes: Bytes) -> StoreFuture<'a, bool> {
        Box::pin(async { Err(StoreError::Failed("the store has no conditional writes".to_owned())) })
    }
    /// Starts to write an object in parts.
    fn begin_upload<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Box<dyn Upload>>;
    /// Reads a range that is not empty. The result is shorter if the object ends earlier.
    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes>;
    /// Deletes an object. It is not an error if the object does not exist.
    fn delete<'a>(&'a self, key: &'a str) -> StoreFuture<'a, ()>;
    /// Lists the objects whose keys start with `prefix`.
    fn list<'a>(&'a self, prefix: &'a str) -> StoreFuture<'a, Vec<ObjectInfo>>;
    /// Aborts every upload that was dropped unfinished, or whose abort has failed. It sends no request if there are none.
    /// Those that it fails to abort remain for the next call, also if the future is dropped.
    fn abort_dropped_uploads(&self) -> StoreFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    /// Returns the error of a request of an upload that is still being repeated.
    fn upload_error(&self) -> Option<String> {
        None
    }
    /// Returns whether the response to a write has shown that the store is versioned, so that deletions free no space.
    fn keeps_deleted_objects(&self) -> bool {
        false
    }
}

/// An object that is being written in parts.
pub trait Upload: Send {
    /// Adds the next part. The returned futures may run concurrently.
    fn put_part(&mut self, bytes: Bytes) -> StoreFuture<'static, ()>;
    /// Makes the object visible, after all parts have been written.
    fn complete(&mut self) -> StoreFuture<'_, ()>;
    /// Discards the parts.
    fn abort(&mut self) -> StoreFuture<'_, ()>;
}

/// Writes, reads and deletes a small object. `owner` distinguishes callers that do so at the same time.
pub async fn probe(store: &dyn ObjectStore, prefix: &str, owner: &str) -> Result<(), StoreError> {
    const CONTENT: &[u8] = b"Klamm writes this object to test its access to the store.\n";
    let key = format!("{prefix}klamm-probe-{owner}");
    let failed =
        |action: &str, error: StoreError| StoreError::Failed(format!("cannot {action} {key}: {error}"));
    store.put(&key, CONTENT.into()).await.map_err(|error| failed("write", error))?;
    let read = store.get(&key, 1..CONTENT.len() as u64).await;
    store.delete(&key).await.map_err(|error| failed("delete", error))?;
    if read.map_err(|error| failed("read", error))? != CONTENT[1..] {
        return Err(StoreError::Failed(format!("the store returned the wrong content for {key}")));
    }
    Ok(())
}
