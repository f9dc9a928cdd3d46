//! Adapts a client of `object_store` to Klamm's interface. Dropping an operation's future cancels its request.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use klamm_objects::{ObjectInfo, ObjectStore, Service, StoreError, StoreFuture, Upload};
use klamm_protocol::time::WallMs;
use klamm_util::sync::Poison;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{Attribute, Attributes, Error, ObjectStoreExt, PutMode};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::errors::{explain, is_missing};
use crate::upload::{BucketUpload, DroppedUploads, UploadId};

/// Only the objects with records get the storage class. Colder classes bill small objects at a minimum size.
pub(crate) const RECORDS_SUFFIX: &str = ".log";
/// An operation that transfers at most this much is small.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// The time limit of a small operation, including its retries and tokens. The broker's health check relies on it.
const SMALL_TIME_MAX: Duration = Duration::from_secs(60);

/// The client of any of the three services.
pub(crate) trait Client: object_store::ObjectStore + MultipartStore {}
impl<T: object_store::ObjectStore + MultipartStore> Client for T {}

#[derive(Clone)]
pub(crate) struct Bucket {
    pub(crate) client: Arc<dyn Client>,
    pub(crate) dropped: Arc<DroppedUploads>,
    /// The task that repeats the request holds the only strong reference.
    pub(crate) upload_error: Arc<Mutex<Weak<String>>>,
    service: Service,
    class: Option<String>,
    runtime: Handle,
    is_versioned: Arc<AtomicBool>,
}

impl Bucket {
    pub(crate) fn new(
        client: Arc<dyn Client>,
        service: Service,
        class: Option<String>,
        runtime: Handle,
    ) -> Self {
        Self {
            client,
            service,
            class,
            runtime,
            dropped: Arc::default(),
            upload_error: Arc::default(),
            is_versioned: Arc::default(),
        }
    }

    /// Starts an operation on the bucket's threads. It has a time limit if `size_bytes` is given and small.
    pub(crate) fn run<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        key: &str,
        size_bytes: Option<u64>,
        operation: impl FnOnce(Self, Path) -> F,
    ) -> StoreFuture<'static, T> {
        let is_small = size_bytes.is_some_and(|bytes| bytes <= SMALL_BYTES_MAX);
        let operation = Path::parse(key).map(|path| operation(self.clone(), path));
        let limited = async move {
            tokio::select! {
                result = async { operation?.await } => result.map_err(explain),
                () = tokio::time::sleep(SMALL_TIME_MAX), if is_small => {
                    Err(StoreError::Failed(format!("the store did not respond within {SMALL_TIME_MAX:?}")))
                }
            }
        };

        // Unlike a task's handle, a set aborts the task when it is dropped.
        let mut task = JoinSet::new();
        task.spawn_on(limited, &self.runtime);
        Box::pin(async move {
            task.join_next().await.expect("the set has a task").map_err(|error| explain(error.into()))?
        })
    }

    /// Google reports a generation in every bucket, and S3 reports `null` while versioning is suspended.
    pub(crate) fn record_version(&self, version: Option<String>) {
        if self.service != Service::Gcs && !matches!(version.as_deref(), None | Some("" | "null")) {
            self.is_versioned.store(true, Ordering::Relaxed);
        }
    }

    fn attributes(&self, key: &str) -> Attributes {
        let class = self.class.clone().filter(|_| key.ends_with(RECORDS_SUFFIX));
        Attributes::from_iter(class.map(|class| (Attribute::StorageClass, class)))
    }
}

impl ObjectStore for Bucket {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, ()> {
        let attributes = self.attributes(key);
        self.run(key, Some(bytes.len() as u64), |bucket, path| async move {
            let written = bucket.client.put_opts(&path, bytes.into(), attributes.into()).await?;
            bucket.record_version(written.version);
            Ok(())
        })
    }

    fn create<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, bool> {
        self.run(key, Some(bytes.len() as u64), |bucket, path| async move {
            match bucket.client.put_opts(&path, bytes.into(), PutMode::Create.into()).await {
                Err(Error::AlreadyExists { .. }) => Ok(false),
                written => written.map(|_| true),
            }
        })
    }

    fn begin_upload<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Box<dyn Upload>> {
        // Azure takes the class at the end of an upload.
        let attributes =
            if self.service == Service::Azure { Attributes::new() } else { self.attributes(key) };
        self.run(key, Some(0), |bucket, path| async move {
            let id = bucket.client.create_multipart_opts(&path, attributes.into()).await?;
            Ok(Box::new(BucketUpload::new(bucket, UploadId { path, id })) as Box<dyn Upload>)
        })
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        self.run(key, Some(range.end.saturating_sub(range.start)), |bucket, path| async move {
            match bucket.client.get_range(&path, range).await {
                Err(error) if error.to_string().contains("416 Range Not Satisfiable") => Ok(Bytes::new()),
                read => read,
            }
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> StoreFuture<'a, ()> {
        self.run(key, Some(0), |bucket, path| async move {
            match bucket.client.delete(&path).await {
                Err(error) if is_missing(&error) => Ok(()),
                // This may be a proxy's 404. Azure's batch deletions lack the code too, but its reads have it.
                Err(error @ Error::NotFound { .. }) => match bucket.client.get_range(&path, 0..1).await {
                    Err(read_error) if is_missing(&read_error) => Ok(()),
                    _ => Err(error),
                },
                deleted => deleted,
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> StoreFuture<'a, Vec<ObjectInfo>> {
        let folder = prefix.rsplit_once('/').map_or("", |(folder, _)| folder);
        let prefix = prefix.to_owned();
        self.run(folder, None, |bucket, folder| async move {
            let objects = bucket.client.list(Some(&folder)).map_ok(|object| ObjectInfo {
                key: object.location.into(),
                size_bytes: object.size,
                modified_at: WallMs(object.last_modified.timestamp_millis()),
            });
            let mut objects: Vec<ObjectInfo> = objects.try_collect().await?;
            objects.retain(|object| object.key.starts_with(&prefix));
            Ok(objects)
        })
    }

    fn abort_dropped_uploads(&self) -> StoreFuture<'_, ()> {
        Box::pin(self.dropped.abort_all(self))
    }

    fn upload_error(&self) -> Option<String> {
        self.upload_error.lock().unpoisoned().upgrade().as_deref().cloned()
    }

    fn keeps_deleted_objects(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }
}
