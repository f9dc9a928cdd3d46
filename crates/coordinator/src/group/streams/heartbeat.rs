//! StreamsGroupHeartbeat, versions 0 and 1, from a member that joins or stays in the group.
//!
//! Invariants: every check that can reject the request runs before the first change, and a heartbeat that
//! changes nothing writes no records.

use std::borrow::Cow;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::streams_group_heartbeat::{
    ResponseTaskIds, StreamsGroupHeartbeatRequest as Request, StreamsGroupHeartbeatResponse as Response,
};

use super::super::consumer::Topics;
use super::super::record::wire;
use super::super::refusal::Refusal;
use super::super::{Client, Group, GroupCoordinator, GroupCtx, GroupOutcome};
use super::group::{Basis, Member, NOT_VALIDATED, Profile, Soft, StreamsGroup, Survey};
use super::layout::Layout;
use super::reconcile::{LEAVE_EPOCH, Progress, STATIC_LEAVE_EPOCH, Step};
use super::request::{self, Sender};
use super::target::Plan;
use super::tasks::{Role, Task, Tasks, listed};
use super::topology::Topology;
use super::{StreamsHeartbeat, StreamsTimer, configs, endpoints, existing, fence, records, set_timer};

impl GroupCoordinator {
    pub(in crate::group) fn streams_group_heartbeat(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &Request,
        version: i16,
        client: &Client,
        out: &mut GroupOutcome,
    ) -> StreamsHeartbeat {
        let answered = request::validate(request).and_then(|()| match request.member_epoch {
            LEAVE_EPOCH | STATIC_LEAVE_EPOCH => self.leave_streams(cx, request, out),
            _ => self.streams_beat(cx, request, version, client, out),
        });
        answered.unwrap_or_else(|refusal| {
            let error_code = refusal.error.code();
            let error_message = Some(refusal.message.into());
            StreamsHeartbeat {
                response: Response { error_code, error_message, ..Default::default() },
                ..Default::default()
            }
        })
    }

    fn streams_beat(
        &mut self,
        cx: &GroupCtx<'_>,
        request: &Request,
        version: i16,
        client: &Client,
        out: &mut GroupOutcome,
    ) -> Result<StreamsHeartbeat, Refusal> {
        let id = &Arc::<str>::from(&*request.group_id);
        let new_group = StreamsGroup::default();
        let is_joining = request.member_epoch == 0;
        let group = match self.groups.get(id) {
            None if is_joining => &new_group,
            None => {
                return Err(Refusal::new(
                    ErrorCode::GroupIdNotFound,
                    format!("Streams group {id} not found."),
                ));
            }
            Some(Group::Classic(group)) if is_joining && group.is_empty() => &new_group,
            Some(_) => existing(&self.groups, id)?,
        };
        let configs = &configs::of(cx, id);
        let sender = &Sender::admit(group, request, configs.max_size)?;
        let topology = &request::topology(group, request)?;
        let last = self.streams_soft.get(id).and_then(|soft| soft.survey.as_ref());
        let survey = survey(cx, &mut self.topics, topology, last)?;
        sender.check_owned(&survey.layout)?;

        if let Some(Group::Classic(group)) = self.groups.get(id) {
            group.write_tombstones(id, out);
        }
        if group.topology.is_none() {
            out.write(records::topology(id, Some(topology)));
        }
        let soft = self.streams_soft.entry(id.clone()).or_default();
        soft.survey = Some(survey.clone());
        let plan = Plan { cx, id, group, configs, topology, layout: &survey.layout };
        Ok(Visit { plan, sender, request, soft, out }.run(client, survey.metadata_hash, version))
    }
}

/// Returns the topology's layout, reusing `last` unless one of the topology's topics has changed.
fn survey(
    cx: &GroupCtx<'_>,
    topics: &mut Topics,
    topology: &Topology,
    last: Option<&Survey>,
) -> Result<Survey, Refusal> {
    let topics_version = topics.version();
    if let Some(last) = last.filter(|last| last.topics_version == topics_version) {
        return Ok(last.clone());
    }
    let metadata_hash = topics.hash(cx.image, topology.required());
    let layout = match last.filter(|last| last.metadata_hash == metadata_hash) {
        Some(last) => last.layout.clone(),
        None => Arc::new(Layout::of(topology, cx.image)?),
    };
    Ok(Survey { topics_version, metadata_hash, layout })
}

/// The context for handling a heartbeat that has passed validation.
struct Visit<'a, 'c> {
    plan: Plan<'a, 'c>,
    sender: &'a Sender<'a>,
    request: &'a Request,
    soft: &'a mut Soft,
    out: &'a mut GroupOutcome,
}

impl<'a> Visit<'a, '_> {
    fn run(mut self, client: &Client, metadata_hash: i64, version: i16) -> StreamsHeartbeat {
        self.take_notes();
        let (mut member, is_another) = self.enrol(client);
        let epoch = self.group_epoch(is_another, metadata_hash);
        let delay = self.delay(epoch);
        let (target_epoch, target) = if delay.is_none() && epoch > self.plan.group.assignment_epoch {
            (epoch, Cow::Owned(self.assign(epoch, &member.profile)))
        } else {
            (self.plan.group.assignment_epoch, self.last_target().map(Cow::Borrowed).unwrap_or_default())
        };
        self.lead(&mut member, target_epoch, &target);
        let mut answer = self.plan.statuses(self.soft, &member.profile, delay, version);
        self.tell_tasks(&member.progress, &mut answer.response);
        self.tell_endpoints(&member, &mut answer.response);
        answer
    }

    /// Updates the soft state and the timers.
    fn take_notes(&mut self) {
        let Plan { cx, id, group, configs, layout, .. } = self.plan;
        let member_id = &self.sender.id;
        set_timer(
            cx,
            id,
            StreamsTimer::Session(member_id.clone()),
            configs.timing.session_timeout_ms,
            self.out,
        );
        if group.is_empty() && configs.initial_rebalance_delay_ms > 0 {
            self.soft.is_gathering = true;
            set_timer(cx, id, StreamsTimer::InitialDelay, configs.initial_rebalance_delay_ms, self.out);
        }
        if self.request.shutdown_application {
            self.soft.shutdown_by.get_or_insert_with(|| member_id.clone());
        }
        if self.request.task_offsets.is_some() || self.request.task_end_offsets.is_some() {
            self.soft.restored.entry(member_id.clone()).or_default().update(self.request, layout);
        }
    }

    /// Writes the member's metadata. Returns the member, and whether it changed in a way that affects the
    /// assignment.
    fn enrol(&mut self, client: &Client) -> (Member, bool) {
        let (id, member_id) = (self.plan.id, &self.sender.id);
        let Some((old_id, old)) = self.sender.known else {
            let nobody = Profile { instance_id: None, rack_id: None, ..Profile::default() };
            let profile = request::profile(nobody, self.request, client);
            self.out.write(records::profile(id, member_id, Some(&profile)));
            return (Member { profile, ..Member::default() }, true);
        };
        let was = &old.profile;
        let profile = request::profile(old.profile.clone(), self.request, client);
        if old_id != member_id {
            fence::remove(id, old_id, self.out);
            self.out.write(records::target(id, member_id, Some(self.last_target().unwrap_or(&Tasks::new()))));
        }
        if old_id != member_id || profile != *was {
            self.out.write(records::profile(id, member_id, Some(&profile)));
        }
        let has_moved = profile.process_id != was.process_id;
        let is_another = has_moved
            || (profile.topology_epoch, &profile.rack_id, &profile.client_tags)
                != (was.topology_epoch, &was.rack_id, &was.client_tags);
        // The member's new process may already run some of its tasks.
        let progress =
            if has_moved && self.request.member_epoch == 0 { Arc::default() } else { old.progress.clone() };
        (Member { profile, progress }, is_another)
    }

    /// Returns the group epoch, after bumping it if the inputs of the target assignment have changed.
    fn group_epoch(&mut self, have_members_changed: bool, metadata_hash: i64) -> i32 {
        let Plan { id, group, configs, topology, layout, .. } = self.plan;
        let validated_topology_epoch = if layout.is_ready() { topology.epoch() } else { NOT_VALIDATED };
        let basis =
            Basis { metadata_hash, validated_topology_epoch, configs: configs::of_assignment(configs) };
        if !have_members_changed && basis == group.basis {
            return group.epoch;
        }
        self.out.write(records::epoch(id, group.epoch + 1, &basis));
        group.epoch + 1
    }

    /// Returns the name of the setting that delays the target assignment for `epoch`, if any.
    fn delay(&self, epoch: i32) -> Option<&'static str> {
        let Plan { cx, group, configs, .. } = self.plan;
        if self.soft.is_gathering {
            return Some("initial rebalance delay");
        }
        let is_too_soon =
            !group.is_empty() && configs.timing.until_assignment_ms(cx, group.assignment_timestamp) > 0;
        (epoch > group.assignment_epoch && is_too_soon).then_some("assignment interval")
    }

    fn last_target(&self) -> Option<&'a Tasks> {
        self.plan.group.targets.get(self.sender.known?.0)
    }

    /// Computes a new target assignment and returns the member's part of it.
    fn assign(&mut self, epoch: i32, profile: &Profile) -> Tasks {
        let mut entrants: Vec<_> = self.plan.entrants().filter(|(id, ..)| !self.sender.is(id)).collect();
        // Insert the member in sorted order, so that the target does not depend on whose heartbeat arrived
        // first.
        let place = entrants.partition_point(|(id, ..)| **id < self.sender.id);
        entrants.insert(place, (&self.sender.id, profile, self.last_target()));
        self.plan.assign(epoch, &entrants, self.soft, self.out).swap_remove(place)
    }

    /// Moves the member one step towards its target assignment.
    fn lead(&mut self, member: &mut Member, target_epoch: i32, target: &Tasks) {
        let Plan { cx, id, group, .. } = self.plan;
        let is_free = &|task: &Task, role: Role| {
            group.holders(task).filter(|(id, ..)| !self.sender.is(id)).all(|(_, other, has)| {
                other.profile.process_id != member.profile.process_id
                    && (role, has) != (Role::Active, Role::Active)
            })
        };
        let step = Step { target_epoch, target, owned: self.sender.owned.as_ref(), is_free };
        if let Some(next) = step.take(&member.progress) {
            self.out.write(records::progress(id, &self.sender.id, Some(&next)));
            member.progress = Arc::new(next);
            fence::watch_revocation(cx, id, &self.sender.id, member, self.out);
        }
    }

    /// Fills in the member's epoch, its intervals and, if they changed, its tasks.
    ///
    /// The tasks are also sent to a member that reports different tasks or an older epoch. It may have missed
    /// a response and be about to start the tasks from the response before that.
    fn tell_tasks(&self, progress: &Progress, response: &mut Response) {
        response.member_id = wire(&self.sender.id);
        response.member_epoch = progress.epoch;
        response.heartbeat_interval_ms = self.plan.configs.timing.heartbeat_interval_ms;
        response.task_offset_interval_ms = self.plan.configs.task_offset_interval_ms;
        response.acceptable_recovery_lag = self.plan.configs.acceptable_recovery_lag;
        let epoch = self.request.member_epoch;
        let before = self.sender.known.map(|(_, old)| &old.progress);
        if epoch == 0
            || before.is_some_and(|before| before.epoch != epoch || before.assigned != progress.assigned)
            || self.sender.owned.as_ref().is_some_and(|owned| *owned != progress.assigned)
        {
            let lists = listed(&progress.assigned, |subtopology_id, partitions| ResponseTaskIds {
                subtopology_id,
                partitions,
            });
            [response.active_tasks, response.standby_tasks, response.warmup_tasks] = lists.map(Some);
        }
    }

    fn tell_endpoints(&mut self, member: &Member, response: &mut Response) {
        let known = self.request.endpoint_information_epoch;
        response.endpoint_information_epoch = known;
        if self.out.records.is_empty() && self.soft.endpoint_epoch == Some(known) {
            return;
        }
        let others =
            self.plan.group.with_endpoint().filter(|(id, _)| !self.sender.is(id)).map(|(_, other)| other);
        let all = self.plan.endpoints(others.chain([member]));
        let epoch = endpoints::epoch_of(&all);
        self.soft.endpoint_epoch = Some(epoch);
        response.endpoint_information_epoch = epoch;
        response.partitions_by_user_endpoint = (epoch != known).then_some(all);
    }
}
