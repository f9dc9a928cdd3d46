//! Alternates phases with and without cold reads, so that background activity on the machine affects both
//! equally, and prints the results.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail};
use clap::Args;

/// The pause between the eviction and the start of measurement.
const SETTLE: Duration = Duration::from_millis(500);

#[derive(Args, Clone, Copy)]
pub struct Plan {
    /// The number of phases of each kind.
    #[arg(long, default_value_t = 8)]
    pub pairs: usize,
    /// How long each phase is measured, after half a second of settling.
    #[arg(long, default_value_t = 3.0)]
    pub phase_seconds: f64,
}

/// Signals the current phase to the threads, and counts the bytes that the cold readers have read.
#[derive(Default)]
pub struct Switch {
    is_over: AtomicBool,
    is_cold: Mutex<bool>,
    changed: Condvar,
    cold_bytes: AtomicU64,
}

/// The send time and latency of each request.
#[derive(Default)]
pub struct Samples(Vec<(SystemTime, Duration)>);

/// A measured period of time.
pub struct Phase {
    from: SystemTime,
    to: SystemTime,
    is_cold: bool,
    cold_bytes: u64,
    cpu: Duration,
    device_bytes: u64,
}

/// The resources that the broker has used so far.
#[derive(Clone, Copy, Default)]
pub struct Used {
    pub cpu: Duration,
    pub device_bytes: u64,
}

impl Switch {
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Waits for a cold phase. Returns `false` once the run has ended.
    pub fn wait_for_cold(&self) -> bool {
        let mut is_cold = self.is_cold.lock().expect("the lock is not poisoned");
        while !*is_cold && !self.is_over() {
            is_cold = self.changed.wait(is_cold).expect("the lock is not poisoned");
        }
        !self.is_over()
    }

    pub fn note_cold_bytes(&self, bytes: u64) {
        self.cold_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn set_cold(&self, wanted: bool) {
        *self.is_cold.lock().expect("the lock is not poisoned") = wanted;
        self.changed.notify_all();
    }

    pub fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.set_cold(false);
    }
}

impl Samples {
    pub fn push(&mut self, from: SystemTime, to: SystemTime) {
        self.0.push((from, to.duration_since(from).unwrap_or_default()));
    }

    pub fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }

    /// The sorted latencies, in microseconds, of the requests that were sent at or after `from`.
    pub fn since(&self, from: SystemTime) -> Vec<u128> {
        let mut taken: Vec<u128> =
            self.0.iter().filter(|(at, _)| *at >= from).map(|(_, took)| took.as_micros()).collect();
        taken.sort_unstable();
        taken
    }

    fn within(&self, phase: &Phase) -> impl Iterator<Item = Duration> {
        let from = phase.from;
        let to = phase.to;
        self.0.iter().filter(move |(at, _)| (from..to).contains(at)).map(|(_, took)| *took)
    }
}

/// Runs all phases, calling `evict` before each. The threads are signalled to stop at the end, even after an
/// error.
pub fn run(
    plan: Plan,
    switch: &Switch,
    mut evict: impl FnMut() -> Result<()>,
    mut used: impl FnMut() -> Result<Used>,
) -> Result<Vec<Phase>> {
    let mut phases = Vec::new();
    let mut go = || {
        for index in 0..plan.pairs * 2 {
            let is_cold = index % 2 == 1;
            evict()?;
            switch.set_cold(is_cold);
            std::thread::sleep(SETTLE);
            let before = used()?;
            let from = SystemTime::now();
            let cold_before = switch.cold_bytes.load(Ordering::Relaxed);
            std::thread::sleep(Duration::from_secs_f64(plan.phase_seconds));
            let after = used()?;
            let to = SystemTime::now();
            let cold_bytes = switch.cold_bytes.load(Ordering::Relaxed) - cold_before;
            switch.set_cold(false);
            phases.push(Phase {
                from,
                to,
                is_cold,
                cold_bytes,
                cpu: after.cpu - before.cpu,
                device_bytes: after.device_bytes - before.device_bytes,
            });
        }
        Ok(())
    };
    let outcome = go();
    switch.end();
    outcome.map(|()| phases)
}

/// Prints one line per percentile: the latency without cold reads, the latency with them, and the ratio.
pub fn print_latencies(what: &str, samples: &Samples, phases: &[Phase]) -> Result<()> {
    let alone = Latencies::of(samples, phases, false);
    let beside = Latencies::of(samples, phases, true);
    if alone.all.is_empty() || beside.all.is_empty() {
        bail!("{what}: no samples");
    }
    println!("{what}, us ({} and {} samples)", alone.all.len(), beside.all.len());
    for (name, share) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)] {
        line(name, &[at(&alone.all, share)], &[at(&beside.all, share)]);
    }
    line("p99 per phase", &alone.p99s, &beside.p99s);
    Ok(())
}

/// Prints the cold readers' throughput and its CPU cost.
pub fn print_cold(phases: &[Phase]) {
    let sum = |is_cold: bool| {
        let of = phases.iter().filter(move |phase| phase.is_cold == is_cold);
        of.fold((Duration::ZERO, Duration::ZERO, 0, 0), |(wall, cpu, cold, device), phase| {
            let wall = wall + phase.to.duration_since(phase.from).unwrap_or_default();
            (wall, cpu + phase.cpu, cold + phase.cold_bytes, device + phase.device_bytes)
        })
    };
    let (wall_alone, cpu_alone, ..) = sum(false);
    let (wall, cpu, cold_bytes, device_bytes) = sum(true);
    let share_alone = cpu_alone.as_secs_f64() / wall_alone.as_secs_f64();
    let share = cpu.as_secs_f64() / wall.as_secs_f64();
    let seconds = wall.as_secs_f64();
    println!(
        "cold reads: {:.0} MB/s, of which {:.0} MB/s from the device; CPU {:.0} % of a core instead \
         of {:.0} %: {:.2} s per GB",
        cold_bytes as f64 / 1e6 / seconds,
        device_bytes as f64 / 1e6 / seconds,
        share * 100.0,
        share_alone * 100.0,
        (share - share_alone) * seconds / (cold_bytes as f64 / 1e9),
    );
}

struct Latencies {
    /// The latencies of all phases, sorted.
    all: Vec<u128>,
    /// The p99 of each phase, sorted.
    p99s: Vec<u128>,
}

impl Latencies {
    fn of(samples: &Samples, phases: &[Phase], is_cold: bool) -> Self {
        let mut all = Vec::new();
        let mut p99s = Vec::new();
        for phase in phases.iter().filter(|phase| phase.is_cold == is_cold) {
            let mut taken: Vec<u128> = samples.within(phase).map(|took| took.as_micros()).collect();
            taken.sort_unstable();
            if !taken.is_empty() {
                p99s.push(at(&taken, 0.99));
            }
            all.append(&mut taken);
        }
        all.sort_unstable();
        p99s.sort_unstable();
        Self { all, p99s }
    }
}

pub fn at(sorted: &[u128], share: f64) -> u128 {
    sorted[((sorted.len() - 1) as f64 * share) as usize]
}

/// Formats the median of sorted values, followed by their range if there are several.
pub fn told(values: &[u128]) -> String {
    match values {
        [one] => one.to_string(),
        several => format!("{} ({}-{})", at(several, 0.5), several[0], several[several.len() - 1]),
    }
}

fn line(name: &str, alone: &[u128], beside: &[u128]) {
    let ratio = at(beside, 0.5) as f64 / at(alone, 0.5) as f64;
    println!("  {name:<15} {:<24} with cold reads {:<24} {ratio:.2}", told(alone), told(beside));
}
