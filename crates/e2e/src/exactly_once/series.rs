//! Rounds one after the other on one data directory, and what is said of each.

use super::check::{Anomaly, check};
use super::faults::{self, Kinds, NodeFault};
use super::history::{History, Outcome};
use super::round::Round;
use crate::broker::reserve_port;
use crate::cluster::Cluster;
use crate::cutting_proxy::{CuttingProxy, Plan};
use crate::java::Tools;
use crate::random::Random;
use crate::server::{Product, Server};
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

/// Produce, Fetch, OffsetFetch, FindCoordinator, InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, EndTxn and
/// TxnOffsetCommit: all that a transaction is made of.
const CUT: &[i16] = &[0, 1, 9, 10, 22, 24, 25, 26, 28];

/// Transactions that nobody ends are looked for often, so that their timeouts fall into the round.
pub const SETTINGS: &[(&str, &str)] =
    &[("transaction.abort.timed.out.transaction.cleanup.interval.ms", "200")];

/// What to run.
#[derive(Clone, Debug)]
pub struct Series<'a> {
    /// Whose broker.
    pub product: Product<'a>,
    /// Each round has a seed of its own, drawn from this one and its number.
    pub seed: u64,
    /// Their numbers; the durability changes with every round.
    pub rounds: Range<u64>,
    /// In each round.
    pub faults: usize,
    /// Which.
    pub kinds: Kinds,
    /// Cuts clients' connections all the while.
    pub cuts: bool,
    /// Kafka's own copier takes part.
    pub java: Option<&'a Tools>,
    /// `klamm-client` writes and copies in librdkafka's place.
    pub is_own_client: bool,
}

/// A round with anomalies.
#[derive(Debug)]
pub struct Failure {
    /// Its number.
    pub round: u64,
    /// What is wrong.
    pub anomalies: Vec<Anomaly>,
    /// The evidence.
    pub history: History,
}

impl Series<'_> {
    /// Runs all rounds with the data in `folder`, printing a line for each; ends with the first that has anomalies.
    ///
    /// # Errors
    /// That round.
    ///
    /// # Panics
    /// When a round hangs, or the broker does not come back.
    pub fn run(&self, folder: &Path) -> Result<(), Box<Failure>> {
        let proxy_port = self.cuts.then(reserve_port);
        let mut server = Server::new(self.product, folder, proxy_port, SETTINGS);
        let plan = Plan::new(self.seed, CUT, 5..=60);
        let proxy = proxy_port.map(|port| CuttingProxy::start(port, server.address(), plan));
        for number in self.rounds.clone() {
            let durability = if number % 2 == 0 { "flushed" } else { "page_cache" };
            server.kill_9();
            server.set("klamm.durability", durability);
            server.start();
            let mut random = Random::of(self.seed).part(number);
            let faults = faults::plan(self.faults, self.kinds, &mut random);
            eprintln!("round {number} of seed {}, {durability}: {faults:?}", self.seed);
            self.judge(number, random, server.bootstrap(), &faults, |fault| fault.strike(&mut server))?;
            proxy.iter().for_each(|proxy| eprintln!("  cuts so far {:?}", proxy.cuts()));
        }
        Ok(())
    }

    /// The same on a cluster: three nodes of this make, and `brokers` beside them. Its nodes are also stopped cleanly, and
    /// what is cut are the links to them; the durability is the default.
    ///
    /// # Errors
    /// The first round that has anomalies.
    ///
    /// # Panics
    /// When a round hangs, or a node does not come back in sync.
    pub fn run_on_cluster(&self, folder: &Path, brokers: &[Product<'_>]) -> Result<(), Box<Failure>> {
        let mut cluster =
            Cluster::start(&[&[self.product; 3], brokers].concat(), folder, self.cuts, SETTINGS);
        for number in self.rounds.clone() {
            let mut random = Random::of(self.seed).part(number);
            let faults = NodeFault::plan(self.faults, cluster.node_count(), self.cuts, &mut random);
            eprintln!("round {number} of seed {}: {faults:?}", self.seed);
            self.judge(number, random, cluster.bootstrap(), &faults, |fault| fault.strike(&mut cluster))?;
        }
        Ok(())
    }

    /// Runs one round on brokers that the caller manages. `suffer` applies each step of `plan` once so many more
    /// transactions have ended.
    ///
    /// # Errors
    /// Returns the round if it has anomalies.
    pub fn judge<F: std::fmt::Debug>(
        &self,
        number: u64,
        random: Random,
        bootstrap: String,
        plan: &[(u64, F)],
        suffer: impl FnMut(&F),
    ) -> Result<(), Box<Failure>> {
        let began = Instant::now();
        let round = Round {
            name: format!("round-{number}"),
            random,
            java: self.java,
            is_own_client: self.is_own_client,
        };
        let history = round.run(bootstrap, |journal| faults::run(journal, plan, suffer));
        let anomalies = check(&history);
        eprintln!(
            "  {:.1} s: {}, {} anomalies",
            began.elapsed().as_secs_f64(),
            summary(&history),
            anomalies.len()
        );
        if anomalies.is_empty() {
            Ok(())
        } else {
            Err(Box::new(Failure { round: number, anomalies, history }))
        }
    }
}

fn summary(history: &History) -> String {
    let count = |outcome| history.transactions.values().filter(|of| of.outcome == outcome).count();
    let fenced = history.transactions.values().filter(|of| of.is_fenced).count();
    let copied: usize = history
        .copies
        .iter()
        .map(|copy| history.partitions.get(&copy.input).map_or(0, |reads| reads.committed.len()))
        .sum();
    format!(
        "{} committed, {} aborted ({fenced} fenced), {} unknown, {copied} records copied",
        count(Outcome::Committed),
        count(Outcome::Aborted),
        count(Outcome::Unknown)
    )
}
