//! Cluster metadata and configuration. This crate is pure: it uses no I/O, clock, threads or randomness.
//!
//! The [`controller`] turns requests into records. Applying the records produces the [`image`] that brokers
//! read, and a [`snapshot`] turns an image back into records. The [`metadata_log`] module defines the formats
//! in which records are stored on disk and replicated by the quorum.

pub mod typed_request;

pub mod acl;
pub mod config;
pub mod epoch_skips;
pub mod features;
pub mod quota;
pub mod record;

pub mod history;
pub mod image;
pub mod replay;
pub mod snapshot;

pub mod controller;
pub mod metadata_log;
