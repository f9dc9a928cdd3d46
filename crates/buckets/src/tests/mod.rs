//! Tests against a server in the same process, in virtual time. No test opens a socket.

mod faults;
mod settings;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use klamm_client::runtime::{Stream, TokioRuntime};
use klamm_objects::{ObjectStore, StoreConfig, StoreError};
use klamm_util::sync::Poison;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::time::sleep;

use crate::OpenError;
use crate::bucket::Bucket;

/// Linux's default limit of a send buffer.
const BUFFER_BYTES: usize = 4 << 20;
/// The server reads this much per second, which is an eighth of 4 Mbit/s.
const BYTES_PER_SECOND: usize = 64 << 10;
const SUCCESS: &str = "<Result><UploadId>u</UploadId><ETag>e</ETag></Result>";

#[derive(Default)]
struct Reply {
    /// Zero closes the connection.
    status: u16,
    headers: &'static str,
    body: &'static str,
    delay_seconds: u64,
    /// How many blanks precede the body, ten seconds apart.
    blanks: usize,
}

#[derive(Clone)]
struct Server {
    respond: Arc<dyn Fn(&str) -> Reply + Send + Sync>,
    /// The head of each complete request, followed by the end of its body.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    fn new(respond: impl Fn(&str) -> Reply + Send + Sync + 'static) -> Self {
        Self { respond: Arc::new(respond), requests: Arc::default() }
    }

    fn open(&self, config: StoreConfig, variables: &[(&str, &str)]) -> Result<Bucket, OpenError> {
        let server = self.clone();
        let network = TokioRuntime::current().with_connector(move |_, _| {
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            tokio::spawn(server.clone().serve(BufReader::new(far)));
            async { Ok(Box::new(near) as Box<dyn Stream>) }
        });
        crate::open::open_bucket(&config, &environment(variables), std::sync::Arc::new(network))
    }

    fn s3(&self) -> Bucket {
        self.open(with_keys("s3"), &[]).unwrap()
    }

    /// Returns how many requests contain `text`.
    fn count(&self, text: &str) -> usize {
        self.requests.lock().unpoisoned().iter().filter(|request| request.contains(text)).count()
    }

    async fn serve(self, mut stream: BufReader<DuplexStream>) -> io::Result<()> {
        loop {
            let mut request = String::new();
            while !request.ends_with("\r\n\r\n") {
                if stream.read_line(&mut request).await? == 0 {
                    return Ok(());
                }
            }
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            for chunk in body.chunks_mut(BYTES_PER_SECOND) {
                stream.read_exact(chunk).await?;
                sleep(Duration::from_secs(1)).await;
            }
            request += &String::from_utf8_lossy(&body[body.len().saturating_sub(1_000)..]);

            let Reply { status, headers, body, delay_seconds, blanks } = (self.respond)(&request);
            self.requests.lock().unpoisoned().push(request);
            sleep(Duration::from_secs(delay_seconds)).await;
            if status == 0 {
                return Ok(());
            }

            let length = blanks + body.len();
            let head = format!("HTTP/1.1 {status} X\r\netag: e\r\ncontent-length: {length}\r\n{headers}\r\n");
            stream.write_all(head.as_bytes()).await?;
            for _ in 0..blanks {
                sleep(Duration::from_secs(10)).await;
                stream.write_all(b" ").await?;
            }
            stream.write_all(body.as_bytes()).await?;
        }
    }
}

pub(crate) fn environment(variables: &[(&str, &str)]) -> Vec<(String, String)> {
    variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

fn reply(status: u16, body: &'static str) -> Reply {
    Reply { status, body, ..Reply::default() }
}

fn ok() -> Reply {
    reply(200, SUCCESS)
}

fn set(value: &str) -> Option<String> {
    Some(value.to_owned())
}

fn without_keys(scheme: &str) -> StoreConfig {
    StoreConfig {
        endpoint: set("http://localhost"),
        ..StoreConfig::from_url(&format!("{scheme}://b")).unwrap()
    }
}

fn with_keys(scheme: &str) -> StoreConfig {
    let google = r#"{"private_key":"","private_key_id":"","client_email":"","disable_oauth":true}"#;
    StoreConfig {
        access_key: set("a"),
        secret_key: set(if scheme == "gs" { google } else { "a2V5" }),
        ..without_keys(scheme)
    }
}

async fn upload(bucket: &Bucket, size_bytes: usize) -> Result<(), StoreError> {
    let mut upload = bucket.begin_upload("k.log").await?;
    upload.put_part(vec![0; size_bytes].into()).await?;
    upload.complete().await
}
