//! The registry from outside: over a topic in memory, and over a broker in this process.

mod remote;
mod routes;
mod serializers;
mod served;
mod takeover;
