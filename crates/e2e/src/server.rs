//! A single Klamm or Kafka node that can be killed, suspended and restarted with the same directory and port.
//!
//! The exactly-once checks run against both implementations, which confirms that Kafka meets the requirements
//! that they place on Klamm.

use crate::broker::{Broker, Options, reserve_port};
use crate::java::Tools;
use crate::kafka::{Kafka, Layout, Node};
use rustix::process::{Pid, Signal, kill_process};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// A broker implementation.
#[derive(Clone, Copy, Debug)]
pub enum Product<'a> {
    /// The binary under test.
    Klamm,
    /// Apache Kafka.
    Kafka(&'a Tools),
}

/// A node and its directory. Dropping it kills the node.
pub struct Server<'a> {
    place: Place<'a>,
    advertised: SocketAddr,
    running: Running,
}

enum Place<'a> {
    Klamm { data: PathBuf, port: u16, settings: Vec<(String, String)> },
    Kafka(Node<'a>),
}

enum Running {
    Nothing,
    Klamm(Broker),
    Kafka(Kafka),
}

impl<'a> Server<'a> {
    /// Prepares a node with its data in `folder`, without starting it. If `advertised_port` is given, the
    /// node advertises that port, so that clients connect through a proxy.
    ///
    /// # Panics
    /// Panics if the node's files cannot be written, or if Kafka's directory cannot be formatted.
    pub fn new(
        product: Product<'a>,
        folder: &Path,
        advertised_port: Option<u16>,
        settings: &[(&str, &str)],
    ) -> Self {
        let data = folder.join("data");
        match product {
            Product::Klamm => {
                let port = reserve_port();
                let advertised = loopback(advertised_port.unwrap_or(port));
                let told = [("advertised.listeners", &*format!("PLAINTEXT://{advertised}"))];
                let settings = told.iter().chain(settings);
                let settings =
                    settings.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
                Self { place: Place::Klamm { data, port, settings }, advertised, running: Running::Nothing }
            }
            Product::Kafka(tools) => {
                let data = data.display().to_string();
                let told = advertised_port.map(|port| format!("PLAINTEXT://{}", loopback(port)));
                // If a property appears twice, the last value wins.
                let told = told.iter().map(|endpoint| ("advertised.listeners", endpoint.as_str()));
                let more: Vec<_> = [("log.dirs", &*data)].into_iter().chain(told).collect();
                let node = Node::new(tools, folder, Layout::Static, 1, &[&more, settings].concat());
                node.format();
                let advertised = advertised_port.map_or_else(|| node.address(), loopback);
                Self { place: Place::Kafka(node), advertised, running: Running::Nothing }
            }
        }
    }

    /// Returns the advertised address as a value for `bootstrap.servers`.
    pub fn bootstrap(&self) -> String {
        self.advertised.to_string()
    }

    /// Returns the address that the node itself listens on.
    pub fn address(&self) -> SocketAddr {
        match &self.place {
            Place::Klamm { port, .. } => loopback(*port),
            Place::Kafka(node) => node.address(),
        }
    }

    /// Changes a setting for the next start. This has no effect on Kafka.
    pub fn set(&mut self, key: &str, value: &str) {
        if let Place::Klamm { settings, .. } = &mut self.place {
            settings.retain(|(old, _)| old != key);
            settings.push((key.to_owned(), value.to_owned()));
        }
    }

    /// Starts the node and waits until it is serving.
    ///
    /// # Panics
    /// Panics with the node's output if it does not start.
    pub fn start(&mut self) {
        self.running = match &self.place {
            Place::Klamm { data, port, settings } => {
                let options = Options::new(data).port(*port);
                let options = settings.iter().fold(options, |options, (key, value)| options.set(key, value));
                Running::Klamm(options.start())
            }
            Place::Kafka(node) => Running::Kafka(node.start_kafka()),
        };
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Panics
    /// Panics if the process cannot be killed.
    pub fn kill_9(&mut self) {
        match std::mem::replace(&mut self.running, Running::Nothing) {
            Running::Nothing => {}
            Running::Klamm(broker) => broker.kill_9(),
            Running::Kafka(kafka) => kafka.kill_9(),
        }
    }

    /// Sends SIGSTOP. The node's connections stay open, but it does not respond.
    ///
    /// # Panics
    /// Panics if the node is not running.
    pub fn suspend(&self) {
        kill_process(self.process(), Signal::STOP).expect("suspend the broker");
    }

    /// Sends SIGCONT.
    ///
    /// # Panics
    /// Panics if the node is not running.
    pub fn resume(&self) {
        kill_process(self.process(), Signal::CONT).expect("resume the broker");
    }

    fn process(&self) -> Pid {
        let id = match &self.running {
            Running::Nothing => None,
            Running::Klamm(broker) => broker.process_id(),
            Running::Kafka(kafka) => Some(kafka.process_id()),
        };
        Pid::from_raw(i32::try_from(id.expect("the node is running")).expect("a process id"))
            .expect("a process id is not 0")
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}
