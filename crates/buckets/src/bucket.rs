//! Adapts a client of `object_store` to Klamm's interface, and explains its errors.

use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures_util::TryStreamExt;
use klamm_objects::{ObjectInfo, ObjectStore, StoreError, StoreFuture, Upload};
use klamm_protocol::time::WallMs;
use object_store::path::Path;
use object_store::{DynObjectStore, Error, MultipartUpload, ObjectStoreExt};
use tokio::runtime::Runtime;

/// Hashing and encrypting a part takes milliseconds, so requests do not run on the threads that serve clients.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .worker_threads(2)
        .thread_name("klamm-bucket")
        .enable_all()
        .build()
        .expect("the process can start threads")
});

/// The length limit of an error message. A proxy may respond with a whole web page.
const MESSAGE_CHARS_MAX: usize = 600;
/// The services' error codes that have a known cause, each with advice.
const ADVICE: [(&[&str], &str); 5] = [
    (
        &["NoSuchBucket", "ContainerNotFound"],
        "the bucket does not exist; create it, or correct klamm.remote.storage.url",
    ),
    (
        &["AuthorizationHeaderMalformed", "PermanentRedirect", "incorrectly configured region"],
        "the bucket is in another region; correct klamm.remote.storage.region",
    ),
    (&["InvalidAccessKeyId"], "the access key is unknown; correct klamm.remote.storage.access.key"),
    (
        &["SignatureDoesNotMatch", "AuthenticationFailed"],
        "the secret key is wrong; correct klamm.remote.storage.secret.key",
    ),
    (
        &["AccessDenied", "AuthorizationFailure", "AuthorizationPermissionMismatch"],
        "access is denied; check the bucket's name, and that the credentials may read, write, delete and list its objects",
    ),
];

pub(crate) struct Bucket(pub(crate) Arc<DynObjectStore>);

struct BucketUpload(Box<dyn MultipartUpload>);

impl Bucket {
    fn run<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        key: &str,
        operation: impl FnOnce(Arc<DynObjectStore>, Path) -> F,
    ) -> StoreFuture<'static, T> {
        let operation = Path::parse(key).map(|path| operation(self.0.clone(), path));
        spawn(async { operation?.await })
    }
}

fn spawn<T: Send + 'static>(
    operation: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> StoreFuture<'static, T> {
    let task = RUNTIME.spawn(operation);
    Box::pin(async { task.await.map_err(Error::from).flatten().map_err(explain) })
}

fn explain(error: Error) -> StoreError {
    // The HTTP client's advice names the setting of a Kafka client.
    let text = error.to_string().replace("ssl.truststore.location", "klamm.remote.storage.ca.file");
    let advice = ADVICE.iter().find(|(codes, _)| codes.iter().any(|code| text.contains(code)));
    // What follows the message can repeat the signed request, with its session token. A query can hold a signature.
    let words = text.split("</Message>").next().unwrap_or_default().split_whitespace();
    let words =
        words.map(|word| word.split_once('?').filter(|_| word.contains("://")).map_or(word, |(url, _)| url));
    let message: String = Vec::from_iter(words).join(" ").chars().take(MESSAGE_CHARS_MAX).collect();
    match (advice, error) {
        (Some((_, advice)), _) => StoreError::Failed(format!("{advice} ({message})")),
        // A proxy in front of a store that is down may respond with 404 too, but without these codes.
        (None, Error::NotFound { .. }) if text.contains("NoSuchKey") || text.contains("BlobNotFound") => {
            StoreError::Missing
        }
        (None, _) => StoreError::Failed(message),
    }
}

impl ObjectStore for Bucket {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, ()> {
        self.run(key, |store, path| async move { store.put(&path, bytes.into()).await.map(drop) })
    }

    fn begin_upload<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Box<dyn Upload>> {
        self.run(key, |store, path| async move {
            Ok(Box::new(BucketUpload(store.put_multipart(&path).await?)) as Box<dyn Upload>)
        })
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        self.run(key, |store, path| async move {
            match store.get_range(&path, range).await {
                Err(error) if error.to_string().contains("416 Range Not Satisfiable") => Ok(Bytes::new()),
                read => read,
            }
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> StoreFuture<'a, ()> {
        self.run(key, |store, path| async move {
            match store.delete(&path).await {
                Err(Error::NotFound { source, .. }) if !source.to_string().contains("NoSuchBucket") => Ok(()),
                deleted => deleted,
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> StoreFuture<'a, Vec<ObjectInfo>> {
        let folder = prefix.rsplit_once('/').map_or("", |(folder, _)| folder);
        let prefix = prefix.to_owned();
        self.run(folder, |store, folder| async move {
            let objects = store.list(Some(&folder)).map_ok(|object| ObjectInfo {
                key: object.location.into(),
                size_bytes: object.size,
                modified_at: WallMs(object.last_modified.timestamp_millis()),
            });
            let mut objects: Vec<ObjectInfo> = objects.try_collect().await?;
            objects.retain(|object| object.key.starts_with(&prefix));
            Ok(objects)
        })
    }
}

impl Upload for BucketUpload {
    fn put_part(&mut self, bytes: Bytes) -> StoreFuture<'static, ()> {
        spawn(self.0.put_part(bytes.into()))
    }

    fn complete(&mut self) -> StoreFuture<'_, ()> {
        Box::pin(async { self.0.complete().await.map(drop).map_err(explain) })
    }

    fn abort(&mut self) -> StoreFuture<'_, ()> {
        Box::pin(async { self.0.abort().await.map_err(explain) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_give_advice_and_hide_secrets() {
        let not_found = |text: &str| explain(Error::NotFound { path: "k".to_owned(), source: text.into() });
        assert_eq!(not_found("<Code>NoSuchKey</Code>"), StoreError::Missing);
        assert_ne!(not_found("404 page not found"), StoreError::Missing);
        let message =
            not_found("GET http://h/k?sig=SECRET NoSuchBucket <Message>a\nb</Message> SECRET").to_string();
        assert!(message.starts_with("the bucket does not exist"), "{message}");
        assert!(!message.contains("SECRET") && !message.contains('\n'), "{message}");
    }
}
