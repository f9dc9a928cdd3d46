//! A store whose objects are files. Each is written under a temporary name, flushed and renamed.
//!
//! Directories are never removed, because another broker may be about to write into them.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use klamm_host::{Host, Pool};
use klamm_log::disk::{Disk, DiskFile, OpenMode, read_full_at, write_all_at};
use klamm_protocol::time::WallMs;
use tokio::sync::Semaphore;

use crate::config::is_valid_key;
use crate::store::{ObjectInfo, ObjectStore, StoreError, StoreFuture, Upload};

/// How many threads can be blocked in the file system, which may be a network mount that hangs.
const JOBS_MAX: usize = 16;
/// How much of a part is written at once. One large flush at the end of a segment would stall the logs' flushes.
const WRITE_BYTES: usize = 512 << 10;

/// A directory that is used as an object store. It is created by the first write.
#[derive(Clone)]
pub struct Directory {
    host: Host,
    root: Arc<Path>,
    jobs: Arc<Semaphore>,
}

struct FileUpload {
    directory: Directory,
    key: String,
    file: Arc<dyn DiskFile>,
    position: u64,
}

impl Directory {
    /// Returns the store in `root` on the host's disk.
    pub fn new(host: Host, root: &Path) -> Self {
        Self { host, root: root.into(), jobs: Arc::new(Semaphore::new(JOBS_MAX)) }
    }

    /// Returns the store in `root` on this machine's disk.
    #[must_use]
    pub fn real(root: &Path) -> Self {
        Self::new(Host::real(), root)
    }

    /// Runs `job` with the path of `key` on a thread that may block.
    fn run<T: Send + 'static>(
        &self,
        key: &str,
        job: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> StoreFuture<'static, T> {
        let Self { host, root, jobs } = self.clone();
        let path = root.join(key);
        let is_inside = key.is_empty() || is_valid_key(key);
        Box::pin(async move {
            if !is_inside {
                return Err(StoreError::Failed(format!(
                    "{} is not a valid path within the store",
                    path.display()
                )));
            }
            let permit = jobs.acquire_owned().await;
            let disk = host.disk();
            let blocking = move || {
                let _permit = permit;
                job(&*disk, &path).map_err(|error| store_error(&path, &error))
            };
            // The pool for cold reads is small, and local reads must not wait for this store.
            host.offload(Pool::Flush, blocking).await
        })
    }
}

fn store_error(path: &Path, error: &io::Error) -> StoreError {
    if error.kind() == io::ErrorKind::NotFound {
        StoreError::Missing
    } else {
        StoreError::Failed(format!("{}: {error}", path.display()))
    }
}

/// Creates a directory and its missing parents durably.
fn create_dir(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.create_dir_all(path)?;
    // A process that has crashed may have created them without syncing them. This one cannot have created an entry in a
    // directory that it may not read or write.
    for ancestor in path.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        match disk.sync_dir(ancestor) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::PermissionDenied
                        | io::ErrorKind::ReadOnlyFilesystem
                        | io::ErrorKind::InvalidInput
                ) =>
            {
                break;
            }
            synced => synced?,
        }
    }
    Ok(())
}

fn temporary(path: &Path) -> PathBuf {
    path.with_added_extension("tmp")
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

impl ObjectStore for Directory {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, ()> {
        // Several processes can write the same document at once, and must not share a temporary file.
        let is_shared = key.ends_with(".json") || key.ends_with(".text");
        let unique = self.host.random() as u64;
        self.run(key, move |disk, path| {
            create_dir(disk, parent(path))?;
            let name =
                if is_shared { path.with_added_extension(format!("{unique:x}")) } else { path.to_owned() };
            disk.write_file_atomically(&name, &bytes)
                .inspect_err(|_| drop(disk.remove_file(&temporary(&name))))?;
            if is_shared {
                disk.rename(&name, path).and_then(|()| disk.sync_dir(parent(path)))
            } else {
                Ok(())
            }
        })
    }

    fn create<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, bool> {
        let unique = self.host.random() as u64;
        self.run(key, move |disk, path| {
            create_dir(disk, parent(path))?;
            let name = path.with_added_extension(format!("{unique:x}"));
            disk.write_file_atomically(&name, &bytes)?;
            let linked = disk.link(&name, path);
            disk.remove_file(&name)?;
            disk.sync_dir(parent(path))?;
            match linked {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
                linked => linked.map(|()| true),
            }
        })
    }

    fn begin_upload<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Box<dyn Upload>> {
        let directory = self.clone();
        let owned_key = key.to_owned();
        self.run(key, move |disk, path| {
            create_dir(disk, parent(path))?;
            let file = disk.open(&temporary(path), OpenMode::Create)?;
            file.set_len(0)?;
            Ok(Box::new(FileUpload { directory, key: owned_key, file, position: 0 }) as Box<dyn Upload>)
        })
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        self.run(key, move |disk, path| {
            let file = disk.open(path, OpenMode::Read)?;
            let mut bytes = vec![0; range.end.min(file.len()?).saturating_sub(range.start) as usize];
            let count = read_full_at(&*file, &mut bytes, range.start)?;
            bytes.truncate(count);
            Ok(bytes.into())
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> StoreFuture<'a, ()> {
        let deletion = self.run(key, |disk, path| {
            for file in [&temporary(path), path] {
                match disk.remove_file(file) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    removed => removed?,
                }
            }
            disk.sync_dir(parent(path))
        });
        Box::pin(async {
            deletion.await.or_else(|error| if error == StoreError::Missing { Ok(()) } else { Err(error) })
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> StoreFuture<'a, Vec<ObjectInfo>> {
        let prefix = prefix.to_owned();
        self.run("", move |disk, root| {
            let mut objects = Vec::new();
            let mut folders = vec![String::new()];
            while let Some(folder) = folders.pop() {
                let entries = match disk.list_dir(&root.join(&folder)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    entries => entries?,
                };

                for entry in entries {
                    let key = format!("{folder}{}", entry.name);
                    if entry.is_dir {
                        // Only root can read this folder, which exists if the store is a whole file system.
                        let child = (key != "lost+found").then(|| key + "/");
                        folders.extend(
                            child.filter(|child| child.starts_with(&prefix) || prefix.starts_with(child)),
                        );
                    } else if key.starts_with(&prefix) {
                        match disk.metadata(&root.join(&key)) {
                            Ok(file) => objects.push(ObjectInfo {
                                key,
                                size_bytes: file.len_bytes,
                                modified_at: WallMs(file.modified_ms),
                            }),
                            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                            Err(error) => return Err(error),
                        }
                    }
                }
            }
            Ok(objects)
        })
    }
}

impl Upload for FileUpload {
    fn put_part(&mut self, bytes: Bytes) -> StoreFuture<'static, ()> {
        let file = self.file.clone();
        let position = self.position;
        self.position += bytes.len() as u64;
        self.directory.run(&self.key, move |_, _| {
            for (chunk, position) in bytes.chunks(WRITE_BYTES).zip((position..).step_by(WRITE_BYTES)) {
                write_all_at(&*file, chunk, position)?;
                file.write_out(position, chunk.len() as u64)?;
                // The copy should not fill the page cache.
                file.evict_clean_pages(position, chunk.len() as u64)?;
            }
            Ok(())
        })
    }

    fn complete(&mut self) -> StoreFuture<'_, ()> {
        let file = self.file.clone();
        self.directory.run(&self.key, move |disk, path| {
            file.sync_all()?;
            disk.rename(&temporary(path), path)?;
            disk.sync_dir(parent(path))
        })
    }

    fn abort(&mut self) -> StoreFuture<'_, ()> {
        self.directory.run(&self.key, |disk, path| disk.remove_file(&temporary(path)))
    }
}
