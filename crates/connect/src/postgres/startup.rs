//! Opens a connection: TLS, authentication, and the session's settings.

use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use klamm_client::runtime::{Runtime, SocketBuffers};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use tokio::io::AsyncWriteExt as _;

use super::connection::{Connection, Parameter, put_string, with_length};
use super::endpoint::Endpoint;
use super::error::{PgError, PgResult};
use super::wire::{Reader, server_error};

const CONNECT_MS_MAX: u64 = 10_000;
const PROTOCOL_VERSION: u32 = 3 << 16;
/// These fix the text form of every value, whatever the defaults of the server or the user are.
const SESSION_SETTINGS: &str = "set datestyle = iso; set timezone = utc; set intervalstyle = iso_8601; \
    set extra_float_digits = 3; set bytea_output = hex; set lc_monetary = 'C'; set standard_conforming_strings = on";

/// Connects for queries, or for logical replication. A message larger than `message_bytes_max` is an error.
pub async fn connect(
    runtime: &Arc<dyn Runtime>,
    endpoint: &Endpoint,
    is_replication: bool,
    message_bytes_max: usize,
) -> PgResult<Connection> {
    let connecting = Box::pin(open(runtime, endpoint, is_replication, message_bytes_max));
    let outcome = runtime.timeout_at(runtime.mono().plus_ms(CONNECT_MS_MAX), connecting).await;
    match outcome.unwrap_or_else(|| Err(PgError::Network("timed out".to_owned()))) {
        Err(PgError::Network(cause)) => {
            Err(PgError::Network(format!("cannot connect to {}:{}: {cause}", endpoint.host, endpoint.port)))
        }
        outcome => outcome,
    }
}

async fn open(
    runtime: &Arc<dyn Runtime>,
    endpoint: &Endpoint,
    is_replication: bool,
    message_bytes_max: usize,
) -> PgResult<Connection> {
    let stream = runtime.connect(&endpoint.host, endpoint.port, SocketBuffers::default()).await?;
    let mut stream = endpoint.tls.negotiate(stream, &endpoint.host, runtime.wall()).await?;
    let mut startup = BytesMut::new();
    with_length(&mut startup, 4, |body| {
        body.put_u32(PROTOCOL_VERSION);
        let parameters = [
            ["user", &endpoint.user],
            ["database", &endpoint.database],
            ["client_encoding", "UTF8"],
            ["application_name", "klamm-connect"],
        ];
        let replication = is_replication.then_some(["replication", "database"]);
        parameters.into_iter().chain(replication).flatten().for_each(|text| put_string(body, text));
        body.put_u8(0);
    });
    stream.write_all(&startup).await?;
    stream.flush().await?;
    let mut connection = Connection::new(stream, message_bytes_max);
    authenticate(&mut connection, endpoint).await?;
    // This waits until the server is ready.
    connection.next_row().await?;
    connection.execute(SESSION_SETTINGS).await?;
    if let Some(schemas) = &endpoint.search_path {
        connection.query("select set_config('search_path', $1, false)", &[Parameter::Text(schemas)]).await?;
    }
    Ok(connection)
}

async fn authenticate(connection: &mut Connection, endpoint: &Endpoint) -> PgResult<()> {
    const OK: u32 = 0;
    const CLEARTEXT: u32 = 3;
    const MD5: u32 = 5;
    const SASL: u32 = 10;
    let password = || {
        let missing = || PgError::Server {
            code: "28P01".to_owned(),
            message: "the server requires a password".to_owned(),
        };
        endpoint.password.as_deref().ok_or_else(missing)
    };
    loop {
        let (method, mut request) = next_request(connection).await?;
        let response = match method {
            OK => return Ok(()),
            CLEARTEXT => password()?.to_owned(),
            MD5 => md5_hash(endpoint.user.as_bytes(), password()?.as_bytes(), request.u32()?.to_be_bytes()),
            SASL => {
                scram(connection, password()?).await?;
                continue;
            }
            _ => {
                return Err(PgError::Unusable(
                    "the authentication method in pg_hba.conf is not supported; use scram-sha-256".to_owned(),
                ));
            }
        };
        connection.push(b'p', |body| put_string(body, &response));
        connection.flush().await?;
    }
}

async fn scram(connection: &mut Connection, password: &str) -> PgResult<()> {
    let invalid = |error: std::io::Error| PgError::Unusable(format!("SCRAM authentication failed: {error}"));
    let mut scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
    connection.push(b'p', |body| {
        put_string(body, SCRAM_SHA_256);
        with_length(body, 0, |body| body.put_slice(scram.message()));
    });
    connection.flush().await?;
    scram.update(&next_request(connection).await?.1.0).map_err(invalid)?;
    connection.push(b'p', |body| body.put_slice(scram.message()));
    connection.flush().await?;
    scram.finish(&next_request(connection).await?.1.0).map_err(invalid)
}

/// Returns the code and the data of the next authentication request.
async fn next_request(connection: &mut Connection) -> PgResult<(u32, Reader)> {
    match connection.receive().await? {
        (b'R', body) => {
            let mut reader = Reader(body);
            Ok((reader.u32()?, reader))
        }
        (b'E', body) => Err(server_error(body)),
        _ => Err(PgError::malformed("authentication request")),
    }
}
