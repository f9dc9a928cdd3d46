//! Which tests each tier runs, and how long they may take.
//!
//! The quick tier has every Rust test that takes at most a second, one seed of each simulation, and librdkafka's round
//! trips. CI adds the other Rust tests, a fixed core of interop tests, and as many interop tests of the parts that
//! changed last as fit into a fixed time. The full tier has every test in its long form.
//!
//! All times here are [recorded ones](super::times), so neither the selection nor the budget depends on the clock.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::test::{Kind, Test};
use super::times::Times;

/// The time of the slowest test that is in the quick tier without being listed below.
const QUICK_TEST_MAX: Duration = Duration::from_secs(1);

// The budgets. They already include 5% for growth, so do not raise them.
const QUICK_MAX: Duration = Duration::from_secs(425);
/// What CI always adds to the quick tier.
const CI_FIXED_MAX: Duration = Duration::from_secs(1_535);
/// What CI adds for the parts that changed last.
pub const CI_RECENT_MAX: Duration = Duration::from_secs(540);
/// Every test, in its short form.
const FULL_MAX: Duration = Duration::from_secs(4_720);

// Each entry of these lists is the start of a test's label.

/// The simulations with several seeds. The quick tier runs one seed of each.
const SIMULATIONS: &[&str] = &[
    "broker simulation::cluster::histories::balancer_loses_nothing",
    "broker simulation::cluster::histories::cluster_keeps_its_guarantees",
    "broker simulation::cluster::histories::one_sick_node",
    "broker simulation::cluster::histories::what_one_node_loses",
    "broker simulation::cluster::repairs::no_repair_or_election",
    "broker simulation::cluster::schedule_histories::scheduled_records_on",
    "broker simulation::cluster::share_histories::share_group_on",
    "broker simulation::cluster::tiered::no_record_is_lost",
    "broker simulation::histories::acknowledged_records",
    "console lag::tests::lag_in_seconds_is_accurate",
    "coordinator consumer_simulation::consumer_group_invariants",
    "coordinator migration_simulation::mixed_group_invariants",
    "coordinator share_groups_simulation::only_initialized_partitions",
    "coordinator share_model::share_partition_matches",
    "coordinator streams_simulation::no_task_runs_twice",
    "coordinator transaction_simulation::transactions_are_atomic",
    "log cleaner::compaction_matches_the_model",
    "log model::log_matches_the_model",
    "quorum member_simulation::each_epoch_has_one_leader",
    "quorum observer_simulation::observer_commits_only",
    "replication simulation::committed_records_survive",
    "streams assignment::a_long_rebalance",
    "streams assignment::a_restarted_instance",
    "streams assignment::scaling_out_finishes",
    "streams assignment::the_standbys_take_over",
    "streams backlogs::catching_up_through_kills",
    "streams foreign_keys::a_join_survives_kills",
    "streams simulation::at_least_once_loses_nothing",
    "streams simulation::each_input_counts_once",
    "testing cancellation::a_cancelled_consumer_commits",
    "testing cancellation::concurrent_sends_stay_in_order",
    "testing compatibility::corrupted_response_bytes",
    "testing fault_injection::copiers_in_a_group",
    "testing fault_injection::each_record_completes_once",
    "testing fault_injection::under_membership_changes",
    "testing parallel::each_record_is_handled_once",
    "testing share::committed_records_are_never_redelivered",
];

/// The slower tests that the quick tier runs as they are: the simulations without a shorter form, and a real client.
const ALWAYS_QUICK: &[&str] = &[
    "backup faults::a_restore_has_everything",
    "connect every_record_arrives_in_order_despite_faults",
    "e2e produce_and_consume::",
    "log-sim power_cuts::acknowledged_data_survives",
    "registry store::tests::ids_are_never_duplicated",
    "streams assignment::transactions_go_on",
];

/// The interop tests that CI always runs.
const INTEROP_CORE: &[&str] = &[
    "e2e exactly_once::transactions_are_exactly_once_under_kills",
    "e2e groups::",
    "e2e java_tools::the_quick_start",
    "e2e kafka_directory::a_kafka_directory_migrates",
    "e2e kcat::",
    "e2e mixed_cluster::no_record_is_lost",
];

/// The tests by the first tier that runs them. Each test is in exactly one list.
#[derive(Default)]
pub struct Tiers<'a> {
    pub quick: Vec<&'a Test>,
    /// What CI always adds.
    pub ci_fixed: Vec<&'a Test>,
    /// The interop tests from which CI [chooses some](super::parts).
    pub optional: Vec<&'a Test>,
}

/// Adds the short form of each simulation.
pub fn add_single_seeds(tests: &mut Vec<Test>) {
    let simulations = tests.iter().filter(|test| test.is_among(SIMULATIONS));
    let single_seeds = Vec::from_iter(simulations.map(|test| Test { kind: Kind::OneSeed, ..test.clone() }));
    tests.extend(single_seeds);
}

impl<'a> Tiers<'a> {
    pub fn new(tests: &'a [Test], times: &Times) -> Self {
        let mut tiers = Self::default();
        for test in tests {
            let tier = match test.kind {
                Kind::OneSeed => &mut tiers.quick,
                Kind::Rust if times.of(test) <= QUICK_TEST_MAX || test.is_among(ALWAYS_QUICK) => {
                    &mut tiers.quick
                }
                Kind::Rust | Kind::DocExamples => &mut tiers.ci_fixed,
                Kind::Interop if test.is_among(INTEROP_CORE) => &mut tiers.ci_fixed,
                Kind::Interop => &mut tiers.optional,
            };
            tier.push(test);
        }
        tiers
    }

    /// Checks that no tier has lost a test that it promises. The tiers must have the tests of the whole workspace.
    pub fn check_coverage(&self) -> Result<()> {
        for (prefixes, tier) in
            [(SIMULATIONS, &self.quick), (ALWAYS_QUICK, &self.quick), (INTEROP_CORE, &self.ci_fixed)]
        {
            for prefix in prefixes {
                let exists = tier.iter().any(|test| test.is_among(&[prefix]));
                ensure!(exists, "no test starts with \"{prefix}\"; update the list in {}", file!());
            }
        }

        for name in self.ci_fixed.iter().chain(&self.optional).map(|test| &test.owner.name) {
            let is_covered = self.quick.iter().any(|test| test.owner.name == *name);
            ensure!(is_covered, "the quick tier has no test of the crate {name}; list one in {}", file!());
        }
        Ok(())
    }

    /// Returns the time of each tier beside its budget, or an error if one is over it.
    pub fn check_budget(&self, times: &Times) -> Result<String> {
        let all = [&self.quick[..], &self.ci_fixed, &self.optional].concat();
        let mut uses = Vec::new();
        for (name, tests, budget) in [
            ("quick", &self.quick, QUICK_MAX),
            ("CI", &self.ci_fixed, CI_FIXED_MAX),
            ("full", &all, FULL_MAX),
        ] {
            let time = times.sum(tests);
            let usage = format!("{:.0} of {} s", time.as_secs_f64().ceil(), budget.as_secs());
            let advice = if tests.iter().all(|test| times.has(test)) {
                "make a test quicker or move its repetitions to the long run, and measure it again with \
                 `cargo xtask test --record-times [--interop] NAME`"
            } else {
                "measure the new tests with `cargo xtask test --record-times`"
            };
            ensure!(time <= budget, "the {name} tier takes {usage}; {advice}");
            uses.push(format!("{name} {usage}"));
        }
        Ok(format!("recorded test time: {}", uses.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(tests: &[&Test]) -> Vec<String> {
        tests.iter().map(|test| test.label()).collect()
    }

    #[test]
    fn each_test_is_in_one_tier() {
        let simulation = SIMULATIONS[0];
        let client = "e2e produce_and_consume::a";
        let times = Times::parse(&format!("1 log fast\n1.01 log slow\n9 {simulation}\n9 {client}")).unwrap();
        let rust = ["log fast", "log slow", "log new", simulation, client];
        let mut tests = Vec::from(rust.map(|label| Test::from_label(label, Kind::Rust)));
        tests.extend(["e2e kcat::a", "e2e mirror::a"].map(|label| Test::from_label(label, Kind::Interop)));
        tests.push(Test::from_label("log doc_examples", Kind::DocExamples));
        add_single_seeds(&mut tests);

        let tiers = Tiers::new(&tests, &times);
        assert_eq!(
            labels(&tiers.quick),
            ["log fast", "log new", client, &format!("{simulation} (one seed)")]
        );
        assert_eq!(labels(&tiers.ci_fixed), ["log slow", simulation, "e2e kcat::a", "log doc_examples"]);
        assert_eq!(labels(&tiers.optional), ["e2e mirror::a"]);
    }

    #[test]
    fn a_renamed_test_and_an_uncovered_crate_are_reported() {
        let rust = SIMULATIONS.iter().chain(ALWAYS_QUICK).map(|label| Test::from_label(label, Kind::Rust));
        let interop = INTEROP_CORE.iter().map(|label| Test::from_label(label, Kind::Interop));
        let mut tests = Vec::from_iter(rust.chain(interop));
        let times = Times::parse("5 new-crate slow").unwrap();
        let check =
            |tests: &[Test]| Tiers::new(tests, &times).check_coverage().map_err(|error| error.to_string());

        assert_eq!(check(&tests), Ok(()));
        assert!(check(&tests[1..]).unwrap_err().contains(SIMULATIONS[0]));
        tests.push(Test::from_label("new-crate slow", Kind::Rust));
        assert!(check(&tests).unwrap_err().contains("no test of the crate new-crate"));
    }

    #[test]
    fn a_tier_may_use_its_budget_and_no_more() {
        for (label, kind, budget, tier) in [
            (ALWAYS_QUICK[0], Kind::Rust, QUICK_MAX, "quick"),
            ("log slow", Kind::Rust, CI_FIXED_MAX, "CI"),
            ("e2e mirror::a", Kind::Interop, FULL_MAX, "full"),
        ] {
            let check = |seconds: u64| {
                let times = Times::parse(&format!("{seconds} {label}")).unwrap();
                Tiers::new(&[Test::from_label(label, kind)], &times).check_budget(&times)
            };
            assert!(check(budget.as_secs()).is_ok(), "{tier}");
            assert!(
                check(budget.as_secs() + 1).unwrap_err().to_string().starts_with(&format!("the {tier} tier"))
            );
        }
    }

    #[test]
    fn unrecorded_tests_are_not_free() {
        let tests = vec![Test::from_label("log new", Kind::Rust); QUICK_MAX.as_secs() as usize + 1];
        let error = Tiers::new(&tests, &Times::default()).check_budget(&Times::default()).unwrap_err();
        assert!(error.to_string().contains("measure the new tests"), "{error}");
    }
}
