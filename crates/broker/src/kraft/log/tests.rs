//! Tests of how the controller and its log handle uncommitted decisions. No disk is involved.

use std::sync::Arc;

use klamm_cluster::controller::{
    BrokerIdentity, Controller, ControllerCommand, ControllerReply, ControllerSettings, CreateTopics,
    NewTopic, NodeRegistration, RegisterBroker,
};
use klamm_cluster::image::FeatureRange;
use klamm_cluster::replay::Replay;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, NodeId, Uuid};
use tokio::sync::oneshot;

use super::super::controller_host::CommandOutcome;
use super::super::controller_host::ControllerHost;
use super::super::error::ControllerCallError;
use super::*;
use klamm_host::sim::{self, SimHost};

type ReplyReceiver = oneshot::Receiver<Result<CommandOutcome, ControllerCallError>>;

const START_OFFSET: Offset = Offset(3);

fn host(host: &SimHost, log: &MetadataLog) -> ControllerHost {
    let settings =
        ControllerSettings { node: NodeId(1), partition_count_default: 1, static_config: Arc::default() };
    let mut controller = Controller::new(settings, Replay::default());
    controller.advance_to(START_OFFSET);
    ControllerHost::new(host.to_host(), log.clone(), controller, Default::default())
}

fn decide(controller: &mut ControllerHost, command: ControllerCommand) -> ReplyReceiver {
    let (reply_to, outcome) = oneshot::channel();
    controller.decide(command, reply_to);
    outcome
}

fn commit(log: &MetadataLog) {
    log.take_pending();
    log.update_and_notify(|state| state.committed = state.end);
}

fn register() -> ControllerCommand {
    let node = NodeRegistration {
        node: NodeId(1),
        incarnation_id: Uuid(7),
        endpoints: Vec::new(),
        features: FeatureRange::all_supported(),
    };
    ControllerCommand::RegisterBroker(RegisterBroker {
        node,
        rack: None,
        directories: vec![DirectoryId(Uuid(1_000))],
        cordoned: Vec::new(),
        previous_epoch: None,
        replaces_dead: true,
        silent_brokers: Vec::new(),
    })
}

fn create(name: &str, validate_only: bool) -> ControllerCommand {
    let topic = NewTopic {
        name: name.to_owned(),
        partition_count: 1,
        replication_factor: 1,
        assignments: Vec::new(),
        configs: Vec::new(),
    };
    ControllerCommand::CreateTopics(CreateTopics { topics: vec![topic], validate_only })
}

#[test]
fn records_are_applied_at_their_log_offsets() {
    sim::run(1, |sim| async move {
        let log = MetadataLog::new(START_OFFSET);
        let mut controller = host(&sim, &log);
        drop(decide(&mut controller, ControllerCommand::Bootstrap(None)));
        // Skip two offsets, as the control records of a voter change do.
        let offset = {
            let mut state = log.state();
            state.end = state.end.plus(2);
            state.end
        };
        let mut outcome = decide(&mut controller, register());
        assert_eq!(controller.controller().image().next_offset(), offset.plus(1));
        commit(&log);
        assert_eq!(controller.complete_pending(), Ok(()));
        let outcome = outcome.try_recv().expect("the command is committed").expect("the command succeeds");
        assert_eq!(outcome.reply, ControllerReply::RegisterBroker(Ok(BrokerEpoch(offset.0))));
        assert_eq!(outcome.end_offset, offset.plus(1));
    });
}

#[test]
fn a_rejected_decision_is_rolled_back_with_all_later_ones() {
    sim::run(1, |sim| async move {
        let log = MetadataLog::new(START_OFFSET);
        let mut controller = host(&sim, &log);
        drop(decide(&mut controller, ControllerCommand::Bootstrap(None)));
        let mut registered = decide(&mut controller, register());
        commit(&log);
        assert_eq!(controller.complete_pending(), Ok(()));
        let registered =
            registered.try_recv().expect("the command is committed").expect("the command succeeds");
        let ControllerReply::RegisterBroker(Ok(epoch)) = registered.reply else {
            panic!("the broker registration failed")
        };
        let identity = BrokerIdentity { node: NodeId(1), epoch };
        drop(decide(&mut controller, ControllerCommand::UnfenceBroker(identity)));
        commit(&log);
        assert_eq!(controller.complete_pending(), Ok(()));
        let committed = controller.controller().image().clone();

        let mut written = decide(&mut controller, create("a", false));
        assert_eq!(log.take_pending().0.len(), 1, "one decision is being written");
        // This decision depends on the uncommitted one: it finds that the topic already exists.
        let mut later = decide(&mut controller, create("a", false));
        let mut read = decide(&mut controller, create("b", true));
        log.reject_uncommitted();
        let mut too_late = decide(&mut controller, create("c", false));
        assert_eq!(controller.complete_pending(), Err(ProposalError::DiskFull));
        for outcome in [&mut written, &mut later, &mut read, &mut too_late] {
            assert_eq!(
                outcome.try_recv().expect("the command has a reply").err(),
                Some(ControllerCallError::DiskFull)
            );
        }
        assert_eq!(*controller.controller().image(), committed);

        let mut retried = decide(&mut controller, create("a", false));
        commit(&log);
        assert_eq!(controller.complete_pending(), Ok(()));
        assert!(retried.try_recv().expect("the command is committed").is_ok());
        assert!(controller.controller().image().topic_by_name("a").is_some());
    });
}
