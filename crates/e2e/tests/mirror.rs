//! Tests `klamm mirror` with Apache Kafka as the source. The scenario is `mirror/scenario.py`.

use klamm_e2e::java::Tools;

use crate::connect::scenario;

#[test]
#[ignore = "interop: needs Python and Java"]
fn kafka_is_copied_with_equal_offsets_despite_crashes() {
    scenario("mirror/scenario.py", |name, command| {
        command.env("JAVA_LIBS", Tools::require(name)?.libs());
        Some(())
    });
}
