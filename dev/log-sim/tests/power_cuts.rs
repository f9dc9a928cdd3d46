//! Tests that acknowledged data survives every simulated power cut, and that sabotaged disks are detected.

use klamm_log_sim::{
    Case, FaultKind, PlannedStep, PowerCut, Sabotage, Stats, Step, minimise, run, transcript,
};

/// Enough seeds for more than 10,000 power cuts.
const SEEDS: u64 = 2_400;
/// Every sabotage must be detected within this many seeds.
const SABOTAGE_SEEDS: u64 = 300;

/// Returns `None` if the run ends in a violation or a panic.
fn stats_of(case: &Case, sabotage: Sabotage) -> Option<Stats> {
    std::panic::catch_unwind(|| run(case, sabotage)).ok()?.ok()
}

#[test]
fn acknowledged_data_survives_ten_thousand_power_cuts() {
    let mut total = Stats::default();
    for seed in 0..SEEDS {
        let case = Case::generate(seed);
        let Some(stats) = stats_of(&case, Sabotage::None) else {
            let minimised = minimise(&case, Sabotage::None);
            panic!("seed {seed} fails; minimised case:\n{}", transcript(&minimised, Sabotage::None));
        };
        total.add(stats);
    }
    assert!(total.power_cuts >= 10_000 && total.interrupted_startups >= 1_000, "{total:?}");
    assert!(total.faults >= 1_000 && total.batches >= 50_000, "{total:?}");
}

#[test]
fn a_reset_that_cannot_finish_an_earlier_removal_changes_nothing() {
    let case = Case::generate(201_000_495);
    let transcript = transcript(&case, Sabotage::None);
    assert!(transcript.contains("Reset -> failed: cannot rename"), "{transcript}");
    assert!(run(&case, Sabotage::None).is_ok(), "{transcript}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 0..20 {
        let case = Case::generate(seed);
        assert_eq!(transcript(&case, Sabotage::None), transcript(&Case::generate(seed), Sabotage::None));
        assert_eq!(run(&case, Sabotage::None), run(&case, Sabotage::None));
    }
}

/// Random cases rarely have these steps in this order.
fn failed_flush_and_power_cut(seed: u64) -> Case {
    let append = Step::Append { batches: 1, seed };
    let fault = Step::Fault { kind: FaultKind::Sync, after: 0 };
    let steps = [append, Step::Flush, append, fault, Step::Flush, append, Step::Flush];
    let mut steps = Vec::from(steps.map(|step| PlannedStep { step, cut: None }));
    steps.push(PlannedStep { step: append, cut: Some(PowerCut { after: 0, seed, again_after: None }) });
    Case { seed, is_flushed_mode: true, has_producers: false, is_compacted: false, steps }
}

#[test]
#[ignore = "slow"]
fn every_sabotage_is_detected_and_minimised_to_a_few_steps() {
    for sabotage in Sabotage::ALL {
        let mut cases = (0..4).map(failed_flush_and_power_cut).chain((0..SABOTAGE_SEEDS).map(Case::generate));
        let found = cases.find(|case| stats_of(case, sabotage).is_none());
        let case = found.unwrap_or_else(|| panic!("{sabotage:?} was not detected"));
        let minimised = minimise(&case, sabotage);
        assert!(minimised.steps.len() <= 12, "{sabotage:?}: {}", transcript(&minimised, sabotage));
    }
}
