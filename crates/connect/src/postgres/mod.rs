//! A PostgreSQL client: queries with parameters, logical replication, and the text forms of values.
//!
//! `postgres-protocol` supplies authentication and escaping. The connection is ours, because no maintained client
//! supports replication on a socket that the caller provides.

mod authentication;
mod connection;
mod endpoint;
mod error;
pub mod literals;
mod parameters;
pub mod pgoutput;
mod startup;
mod tls;
mod verifier;
mod watchdog;
mod wire;
pub mod x509;

pub use postgres_protocol::escape::escape_identifier as quote;

pub use self::connection::{Connection, Parameter};
pub use self::endpoint::{Endpoint, url_parts};
pub use self::error::{PgError, PgResult};
pub use self::startup::connect;
pub use self::wire::{Lsn, Row};

/// Selects the decimal places of `money` in the session's locale, and the OIDs of that type and its arrays and domains.
pub const CURRENCY: &str = "
    with recursive types (id) as (
        select 'money'::regtype::oid union select oid from pg_type join types on id in (typelem, typbasetype)
    )
    select scale(0::money::numeric) as digits, array(select id::int8 from types) as types";
