//! Black-box tests of the registry, on an in-memory topic and on a broker in this process.

mod remote;
mod routes;
mod serializers;
mod served;
mod takeover;
