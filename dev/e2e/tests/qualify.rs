//! Checks that the whole system of `cargo xtask qualify` still starts, and passes its checks without faults, and runs
//! the stage `disasters`.

use klamm_e2e::java::Tools;
use klamm_e2e::{binary, python, skip};

use crate::backup::with_java;
use crate::connect::{require_postgres, scenario_with};

#[test]
#[ignore = "interop: needs Python, Java, PostgreSQL, SeaweedFS, Prometheus and namespaces"]
fn the_whole_system_survives_a_rolling_restart() {
    scenario_with("../../qualify/system.py", &["pyiceberg[pyarrow]==0.12.0"], |name, command| {
        for program in ["unshare", "weed", "prometheus"] {
            skip::require(name, program)?;
        }
        command
            .args(["1", "0"])
            .env("KLAMM_PREVIOUS_BIN", binary::klamm())
            .env("PREVIOUS_BALANCES", env!("CARGO_BIN_EXE_balances"))
            .env("BALANCES", env!("CARGO_BIN_EXE_balances"));
        require_postgres(name).and(with_java(name, command))?;
        command.env("PYTHONPATH", python::module_path(&["e2e/tests/gateway", "e2e/tests/tiered"]));
        Some(())
    });
}

#[test]
#[ignore = "interop: needs Python, Java, PostgreSQL, SeaweedFS and namespaces"]
fn applications_carry_on_after_a_restore_and_a_failover() {
    scenario_with(
        "../../qualify/disasters/__main__.py",
        &["confluent-kafka[avro]==2.16.2"],
        |name, command| {
            skip::require(name, "weed").and(require_postgres(name))?;
            command.env("JAVA_LIBS", Tools::require(name)?.streams_libs(name)?);
            command.env(
                "PYTHONPATH",
                python::module_path(&["qualify", "e2e/tests/gateway", "e2e/tests/tiered"]),
            );
            Some(())
        },
    );
}
