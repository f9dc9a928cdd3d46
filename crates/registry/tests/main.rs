//! Black-box tests of the registry, on an in-memory topic and on a broker in this process.

mod client;
mod routes;
mod serializers;
mod served;
mod takeover;
