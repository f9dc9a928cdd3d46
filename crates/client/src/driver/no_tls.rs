//! Stubs for TLS and SASL in a build without the `tls` feature. Configuring a client with either one returns
//! an error.

use std::io;
use std::sync::Arc;

use klamm_protocol::time::WallMs;

use super::connection::Connection;
use super::runtime::{Runtime, Stream, TokenSource};
use crate::config::{ConfigValues, Key};
use crate::core::api::BrokerVersions;
use crate::core::metadata::Address;
use crate::error::Error;

const PROBLEM: &str =
    "TLS and SASL require the `tls` feature of klamm-client, which is disabled in this build";

pub(super) enum Tls {}

pub(super) enum Authenticator {}

impl Tls {
    pub(super) fn of(values: &ConfigValues, _: WallMs) -> Result<Self, Error> {
        Err(values.error(Key::SecurityProtocol, PROBLEM))
    }

    pub(super) async fn wrap(
        &self,
        _: Box<dyn Stream>,
        _: &Address,
        _: &str,
    ) -> Result<Box<dyn Stream>, Error> {
        match *self {}
    }
}

impl Authenticator {
    pub(super) fn new(
        values: &ConfigValues,
        _: Option<TokenSource>,
        _: &Arc<dyn Runtime>,
    ) -> Result<Self, Error> {
        Err(values.error(Key::SecurityProtocol, PROBLEM))
    }

    pub(super) fn may_change_principal(&self) -> bool {
        match *self {}
    }

    pub(super) fn uses_password(&self) -> bool {
        match *self {}
    }

    pub(super) async fn authenticate(
        &self,
        _: &Connection,
        _: &str,
        _: &BrokerVersions,
        _: &dyn Runtime,
    ) -> Result<Option<u64>, Error> {
        match *self {}
    }
}

pub(super) fn explain(address: &str, error: &io::Error, advice: &str) -> Error {
    Error::connection_ended(address, error, advice)
}
