//! `kafka-metadata-quorum describe`.

use anyhow::{Context, Result};
use klamm_client::admin::{Quorum, QuorumReplica};

use super::Tool;
use super::options::{Options, Syntax};
use super::print::{cells, display_or, joined, out, tabbed};
use super::topics::ZERO_ID;
use crate::support::spec::now_ms;

pub(super) const TOOL: Tool = Tool {
    name: "kafka-metadata-quorum",
    syntax: Syntax {
        is_argparse: true,
        reaches_controllers: true,
        unsupported: &[
            ("add-controller", "use `klamm cluster controller add`"),
            ("remove-controller", "use `klamm cluster controller remove`"),
        ],
        ..Syntax::new("klamm cluster quorum", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    describe: describe the voters and observers of the metadata quorum
    --status: print a summary
    --replication: print one line per node
    --human-readable: print ages instead of timestamps";

async fn run(options: &Options) -> Result<()> {
    options.only_with("replication", &["human-readable"])?;
    let view = options.exactly_one(&["status", "replication"])?;

    let admin = options.admin().await?;
    let quorum = admin.describe_quorum().await?;
    let leader = quorum
        .voters
        .iter()
        .find(|voter| voter.id == quorum.leader_id)
        .context("the quorum's leader is not among its voters")?;
    if view == "status" {
        print_status(&admin.describe_cluster().await?.cluster_id, &quorum, leader);
        return Ok(());
    }

    let time = |ms: i64| {
        if options.has("human-readable") { format!("{} ms ago", now_ms() - ms) } else { ms.to_string() }
    };
    let row = |replica: &QuorumReplica, status: &str| {
        let fetched = display_or(replica.last_fetch_ms.map(time), "-1");
        let caught_up = display_or(replica.last_caught_up_ms.map(time), "-1");
        let lag = leader.log_end_offset.saturating_sub(replica.log_end_offset);
        cells![replica.id, replica.directory_id, replica.log_end_offset, lag, fetched, caught_up, status]
    };

    let mut rows = vec![row(leader, "Leader")];
    rows.extend(
        quorum.voters.iter().filter(|voter| voter.id != leader.id).map(|voter| row(voter, "Follower")),
    );
    rows.extend(quorum.observers.iter().map(|observer| row(observer, "Observer")));
    out!(
        "{}",
        tabbed("NodeId DirectoryId LogEndOffset Lag LastFetchTimestamp LastCaughtUpTimestamp Status", &rows)
    );
    Ok(())
}

fn print_status(cluster_id: &str, quorum: &Quorum, leader: &QuorumReplica) {
    let slowest = quorum.voters.iter().min_by_key(|voter| voter.log_end_offset).unwrap_or(leader);
    let lag_ms = leader
        .last_caught_up_ms
        .zip(slowest.last_caught_up_ms)
        .map_or(-1, |(leader_ms, slowest_ms)| leader_ms - slowest_ms);
    out!("ClusterId:              {cluster_id}");
    out!("LeaderId:               {}", quorum.leader_id);
    out!("LeaderEpoch:            {}", quorum.leader_epoch);
    out!("HighWatermark:          {}", quorum.high_watermark);
    out!("MaxFollowerLag:         {}", leader.log_end_offset.saturating_sub(slowest.log_end_offset));
    out!("MaxFollowerLagTimeMs:   {}", if slowest.id == leader.id { 0 } else { lag_ms });
    out!("CurrentVoters:          [{}]", joined(quorum.voters.iter().map(node), ", "));
    out!("CurrentObservers:       [{}]", joined(quorum.observers.iter().map(node), ", "));
}

fn node(replica: &QuorumReplica) -> String {
    let directory =
        (replica.directory_id != ZERO_ID).then(|| format!(r#", "directoryId": "{}""#, replica.directory_id));
    let endpoints =
        (!replica.endpoints.is_empty()).then(|| format!(r#", "endpoints": {:?}"#, replica.endpoints));
    format!(r#"{{"id": {}{}{}}}"#, replica.id, display_or(directory, ""), display_or(endpoints, ""))
}
