//! Tests the lag monitor, both as `klamm console` against either broker implementation and embedded in
//! `klamm serve`.

use super::*;

/// Starts a webhook receiver, and returns the additional script prelude for these tests and the receiver's
/// address.
fn words(desk: &Desk) -> (String, SocketAddr) {
    let mut notices = std::fs::File::create(desk.path("notices")).unwrap();
    let hook = endpoint(move |head, body| {
        if head.contains("x-token: 7") {
            notices.write_all(body).unwrap();
        }
        (204, String::new())
    });
    let down = broker::reserve_port();
    let prometheus = broker::reserve_port();
    (
        format!(
            "HOOK={hook} DOWN=127.0.0.1:{down} PROMETHEUS=127.0.0.1:{prometheus}\n{}",
            include_str!("lag.sh")
        ),
        hook,
    )
}

fn has_programs() -> bool {
    ["curl", "jq", "prometheus"]
        .into_iter()
        .all(|program| klamm_e2e::skip::need("client::lag", program).is_some())
}

against_both!(standalone_monitor);

fn standalone_monitor(desk: &Desk, product: Product<'_>) {
    if has_programs() {
        let (_server, head) = serving(desk, product);
        desk.sh(&(head
            + &words(desk).0
            + "who_hangs; burrows_routes; dashboards; one_incident_over_a_restart; seconds"));
    }
}

#[test]
#[ignore = "interop: needs Java, kcat and Prometheus"]
fn the_monitor_works_with_authentication() {
    let Some(desk) = Desk::new().filter(|_| has_programs()) else { return };
    desk.sh(&[include_str!("words.sh"), &words(&desk).0, "behind_logins"].concat());
}

#[test]
#[ignore = "interop: needs Java, kcat and Prometheus"]
fn three_nodes_report_one_incident_across_a_rolling_restart() {
    let Some(desk) = Desk::new().filter(|_| has_programs()) else { return };
    let (words, hook) = words(&desk);
    let settings = [
        ("klamm.lag.interval.ms", "300"),
        ("klamm.lag.patience.ms", "1000"),
        ("klamm.lag.notify.url", &format!("http://{hook}")),
        ("klamm.lag.notify.headers", "X-Token: 7"),
    ];
    let mut cluster = Cluster::start(&[Product::Klamm; 3], desk.folder.path(), false, &settings);
    let head = head(&cluster.bootstrap(), Product::Klamm) + &words;
    desk.sh(&format!("{head}of_three_nodes"));
    for index in 0..3 {
        cluster.stop(index);
        cluster.start_stopped();
        cluster.wait_for_all_in_sync();
    }
    desk.sh(&format!(r#"{head}told 'all(.state == "open")'; commit hung t end; soon told '.[-1].state == "closed"'; told 'unique_by(.id) | length == 1'"#));
}
