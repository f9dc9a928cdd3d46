//! Copies of partitions on other brokers: what is led elsewhere is fetched ([`fetching`]), and the controller learns which
//! followers of what is led here are in sync ([`isr`]).
//!
//! What to do decides `klamm_replication`; the logs are `klamm_storage`'s.

pub(crate) mod fetching;
pub(crate) mod isr;
pub(crate) mod timeouts;
