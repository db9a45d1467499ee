//! Carries an edit from any node to the project's owner, which alone writes releases and counts.
//!
//! The owner reads from a quorum, and applies the edit. It takes effect once a quorum has stored the
//! assignment that includes it, so an owner that has been replaced cannot change anything. If the
//! owner changes meanwhile, the edit is sent again, and its request ID keeps it from being applied
//! twice.

use std::fmt::Display;

use conduct_membership::Delivery;
use conduct_model::previews::is_preview;
use conduct_model::{Digest, NodeKey, ProjectName, RequestId, SpecId, Time, TimeSpan};
use conduct_scheduler::{Release, ReleaseId, SchedulerInput};

use crate::cluster::{Claim, rollout_name};
use crate::driver::{ClientHandle, CommandRejection, Reply};
use crate::event::EventKind;
use crate::messages::{EditMessage, Message};
use crate::node::{Edits, IncomingEdit, IncomingStage, Node, OutgoingEdit, OutgoingStage};
use crate::quorum_reads::Reader;
use crate::quotas::QuotaRequest;
use crate::requests::{AdmissionError, Edit, OwnerRequest, ScaleRequest};
use crate::shared::{EventSubject, Shared};
use crate::view::View;

/// How long a client waits for its edit. Covers a failover of the owner.
const FORWARD_TIMEOUT: TimeSpan = TimeSpan::secs(10);
/// How long an owner keeps an edit that it cannot apply or commit.
const OWNER_TIMEOUT: TimeSpan = TimeSpan::secs(5);
const RETRY_INTERVAL: TimeSpan = TimeSpan::millis(50);
const EDITS_MAX: usize = 256;

impl Edits {
    pub(crate) fn due(&self) -> Time {
        let outgoing = self.outgoing.values().map(|outgoing| match outgoing.stage {
            OutgoingStage::SendAt(at) => at.min(outgoing.deadline),
            OutgoingStage::AtOwner(_) | OutgoingStage::Replicating(_) => outgoing.deadline,
        });
        let incoming = self.incoming.iter().map(|incoming| incoming.deadline);
        outgoing.chain(incoming).min().unwrap_or(Time::NEVER)
    }

    /// Sends the edits again whose request or response may have been lost before a new connection.
    pub(crate) fn handle_connected(&mut self, peer: NodeKey, now: Time) {
        for outgoing in self.outgoing.values_mut() {
            if outgoing.stage == OutgoingStage::AtOwner(peer) {
                outgoing.may_have_applied = true;
                outgoing.stage = OutgoingStage::SendAt(now);
            }
        }
    }

    /// Records that the quorum read for an edit has completed.
    pub(crate) fn handle_read(&mut self, request: RequestId) {
        for incoming in &mut self.incoming {
            if incoming.request == request && incoming.stage == IncomingStage::Reading {
                incoming.stage = IncomingStage::Queued;
            }
        }
    }
}

impl Node {
    /// Starts to forward a client's scale request. Returns the reply, unless it is deferred.
    pub(crate) fn begin_scale(
        &mut self,
        client: ClientHandle,
        request: RequestId,
        scale: ScaleRequest,
    ) -> Option<Reply> {
        let Some(descriptor) = self.shared.cluster.descriptor(&scale.spec) else {
            let rejection = if self.shared.cluster.is_loaded(&scale.spec) {
                unreadable(&scale.spec.short())
            } else {
                CommandRejection::NotLoaded(scale.spec)
            };
            return self.write_rejection().or(Some(Reply::Rejected(rejection)));
        };
        let project = descriptor.project.name.clone();
        let reply = self.begin_edit(client, request, project, OwnerRequest::Scale(scale));
        if reply.is_none() {
            self.publish_about_scale(
                request,
                scale,
                EventKind::Requested { what: scale.describe() },
            );
        }
        reply
    }

    fn publish_about_scale(&mut self, request: RequestId, scale: ScaleRequest, kind: EventKind) {
        let about = EventSubject { request: Some(request), spec: Some(scale.spec), instance: None };
        self.shared.publish_about(about, kind);
    }

    /// Starts to forward a client's edit. Returns the reply, unless it is deferred.
    pub(crate) fn begin_edit(
        &mut self,
        client: ClientHandle,
        request: RequestId,
        project: ProjectName,
        edit: OwnerRequest,
    ) -> Option<Reply> {
        let waiting = self.edits.outgoing.len();
        if waiting >= EDITS_MAX {
            return Some(Reply::Rejected(CommandRejection::Busy { waiting }));
        }
        if let Some(rejection) = self.write_rejection() {
            return Some(rejection);
        }

        let is_other_scale = |other: &OutgoingEdit| {
            let has_scale =
                [&other.edit, &edit].iter().any(|one| matches!(one, OwnerRequest::Scale(_)));
            has_scale && other.edit != edit
        };
        if self.requests.contains(&request)
            || self.edits.outgoing.get(&request).is_some_and(is_other_scale)
        {
            return Some(Reply::Rejected(CommandRejection::RequestIdReused));
        }

        let now = self.shared.now.time;
        let outgoing = self.edits.outgoing.entry(request).or_insert_with(|| OutgoingEdit {
            clients: Vec::new(),
            project,
            edit,
            deadline: now + FORWARD_TIMEOUT,
            may_have_applied: false,
            stage: OutgoingStage::SendAt(now),
        });
        outgoing.clients.push(client);
        None
    }

    pub(crate) fn handle_edit_message(
        &mut self,
        from: NodeKey,
        request: RequestId,
        message: EditMessage,
    ) {
        let now = self.shared.now.time;
        let outgoing = self.edits.outgoing.get_mut(&request);
        match (message, outgoing.filter(|outgoing| outgoing.stage == OutgoingStage::AtOwner(from)))
        {
            (EditMessage::Request(project, edit), _) => {
                let mut incoming = self.edits.incoming.iter();
                if incoming.any(|other| (other.from, other.request) == (from, request)) {
                    return;
                }
                if !self.shared.scheduler.owns(&project)
                    || self.edits.incoming.len() >= EDITS_MAX
                    || self.reads.begin(&mut self.shared, Reader::Edit(request)).is_some()
                {
                    let retry = EditMessage::Retry { may_have_applied: false };
                    return self.send_edit_message(from, request, retry);
                }
                let deadline = now + OWNER_TIMEOUT;
                let stage = IncomingStage::Reading;
                self.edits.incoming.push(IncomingEdit {
                    from,
                    request,
                    project,
                    edit,
                    deadline,
                    stage,
                });
            }
            (_, None) => {}
            (EditMessage::Accepted(version), Some(outgoing)) => {
                outgoing.stage = OutgoingStage::Replicating(version);
                let assignment = self.shared.cluster.assignments.get(&outgoing.project);
                if from != self.shared.me && assignment.is_none_or(|known| known.version < version)
                {
                    self.sync.pull(&mut self.shared, from, None);
                }
            }
            (EditMessage::Rejected(error), Some(_)) => {
                self.finish_edit(request, &Reply::Rejected(error));
            }
            (EditMessage::Retry { may_have_applied }, Some(outgoing)) => {
                outgoing.may_have_applied |= may_have_applied;
                outgoing.stage = OutgoingStage::SendAt(now + RETRY_INTERVAL);
            }
        }
    }

    fn send_edit_message(&mut self, to: NodeKey, request: RequestId, message: EditMessage) {
        if to == self.shared.me {
            self.handle_edit_message(to, request, message);
        } else {
            self.shared.send(to, Delivery::Stream, &Message::Edit(request, message));
        }
    }

    fn finish_edit(&mut self, request: RequestId, reply: &Reply) {
        let Some(outgoing) = self.edits.outgoing.remove(&request) else { return };
        match (outgoing.edit, reply) {
            (OwnerRequest::Scale(scale), &Reply::Acknowledged { durability }) => {
                self.publish_about_scale(request, scale, EventKind::Written { durability });
            }
            (OwnerRequest::Scale(scale), Reply::Rejected(rejection)) => {
                let reason = rejection.to_string();
                self.publish_about_scale(request, scale, EventKind::Rejected { reason });
            }
            _ => {}
        }
        for client in outgoing.clients {
            self.shared.reply(client, request, reply.clone());
        }
    }

    /// Advances all edits as far as possible. Any input can unblock one.
    pub(crate) fn advance_edits(&mut self) {
        if self.edits.outgoing.is_empty() && self.edits.incoming.is_empty() {
            return;
        }
        for request in Vec::from_iter(self.edits.outgoing.keys().copied()) {
            self.advance_outgoing(request);
        }
        self.reads.tick(&mut self.shared);

        for mut incoming in std::mem::take(&mut self.edits.incoming) {
            match self.advance_incoming(&mut incoming) {
                Some(response) => self.send_edit_message(incoming.from, incoming.request, response),
                None => self.edits.incoming.push(incoming),
            }
        }
        for request in Vec::from_iter(self.edits.outgoing.keys().copied()) {
            self.advance_outgoing(request);
        }
    }

    fn advance_outgoing(&mut self, request: RequestId) {
        let shared = &self.shared;
        let Some(outgoing) = self.edits.outgoing.get_mut(&request) else { return };
        let now = shared.now.time;
        let is_expired = now >= outgoing.deadline;
        let owner = shared.scheduler.owner(&outgoing.project);
        let assignment = shared.cluster.assignments.get(&outgoing.project);
        let unloaded = unloaded_spec(shared, &outgoing.edit);

        let reply = match (outgoing.stage, owner) {
            (OutgoingStage::Replicating(version), _) => {
                let is_readable =
                    unloaded.is_some() || assignment.is_some_and(|known| known.version >= version);
                if !is_expired && !is_readable {
                    return;
                }
                let voters = shared.membership.voters().keys.len() as u32;
                Reply::Acknowledged { durability: voters.div_ceil(2) }
            }
            (OutgoingStage::SendAt(_), _) if let Some(spec) = unloaded => {
                if outgoing.may_have_applied {
                    Reply::Unknown { durability: 0 }
                } else {
                    Reply::Rejected(CommandRejection::NotLoaded(spec))
                }
            }
            (OutgoingStage::SendAt(_), _) if is_expired && !outgoing.may_have_applied => {
                Reply::Rejected(if self.unsupported_projects.contains(&outgoing.project) {
                    unreadable(&outgoing.project)
                } else {
                    CommandRejection::NoOwner(outgoing.project.clone())
                })
            }
            _ if is_expired => Reply::Unknown { durability: 0 },
            (OutgoingStage::SendAt(at), _) if now < at => return,
            // An owner that has resigned still says whether it has applied the edit.
            (OutgoingStage::AtOwner(node), _) if owner.is_none_or(|owner| owner == node) => return,
            (stage, owner) => {
                outgoing.may_have_applied |= matches!(stage, OutgoingStage::AtOwner(_));
                outgoing.stage = owner
                    .map_or(OutgoingStage::SendAt(now + RETRY_INTERVAL), OutgoingStage::AtOwner);
                let message = EditMessage::Request(outgoing.project.clone(), outgoing.edit.clone());
                if let Some(owner) = owner {
                    self.send_edit_message(owner, request, message);
                }
                return;
            }
        };
        self.finish_edit(request, &reply);
    }

    /// Returns the response to an edit, or `None` if it has to wait.
    fn advance_incoming(&mut self, incoming: &mut IncomingEdit) -> Option<EditMessage> {
        let IncomingEdit { request, project, edit, deadline, stage, .. } = incoming;
        let scheduler = &self.shared.scheduler;
        match *stage {
            IncomingStage::Committing(version) if scheduler.has_committed(project, version) => {
                Some(EditMessage::Accepted(version))
            }
            // The count, if it was set, has been removed along with the spec.
            IncomingStage::Committing(_) if let Some(spec) = unloaded_spec(&self.shared, edit) => {
                Some(EditMessage::Rejected(CommandRejection::NotLoaded(spec)))
            }
            _ if !scheduler.owns(project) || self.shared.now.time >= *deadline => {
                let may_have_applied = matches!(stage, IncomingStage::Committing(_));
                Some(EditMessage::Retry { may_have_applied })
            }
            IncomingStage::Queued => {
                let result = match edit {
                    OwnerRequest::Scale(scale) => self.apply_scale(project, *request, *scale),
                    OwnerRequest::Release(_) if !self.can_start_release(project) => return None,
                    OwnerRequest::Release(edit) => {
                        self.apply_edit(project, *request, edit).map_err(CommandRejection::Edit)
                    }
                };
                if let Err(rejection) = result {
                    return Some(EditMessage::Rejected(rejection));
                }
                *stage = IncomingStage::Committing(self.shared.scheduler.latest_version(project)?);
                self.advance_incoming(incoming)
            }
            IncomingStage::Reading | IncomingStage::Committing(_) => None,
        }
    }

    /// Returns whether this node's view shows everything that it has decided about the project.
    pub(crate) fn can_start_release(&self, project: &ProjectName) -> bool {
        let recorded = self.shared.cluster.assignments.get(project).map(|known| known.version);
        self.write_rejection().is_none()
            && self.shared.scheduler.accepts_release(project)
            && self.shared.scheduler.latest_version(project) == recorded
    }

    fn apply_edit(
        &mut self,
        project: &ProjectName,
        request: RequestId,
        edit: &Edit,
    ) -> Result<(), AdmissionError> {
        if self.shared.cluster.objects.releases(project).find(request).is_some() {
            return Ok(());
        }

        let view = self.view();
        let release = view.edit(project, request, edit)?;
        if !is_checked(&view, project, edit, &release) {
            return Err(AdmissionError::Outdated);
        }
        view.check_quotas(project, QuotaRequest::Release(&release))
            .map_err(|excess| AdmissionError::Conflict(excess.to_string()))?;
        self.start_release(project, &release)
    }

    /// Stores a release and deploys it. Requires [`Node::can_start_release`].
    pub(crate) fn start_release(
        &mut self,
        project: &ProjectName,
        release: &Release,
    ) -> Result<(), AdmissionError> {
        // An earlier owner may have stored another release for the same request, without a quorum.
        let version = self.shared.scheduler.latest_version(project);
        let digest = Digest::of(format!("{} {version:?}", release.request).as_bytes());
        let record = u128::from_be_bytes(*digest.as_bytes().first_chunk().expect("32 bytes"));
        let id = ReleaseId { number: release.number, record: RequestId::from_u128(record) };

        self.shared.step_scheduler(SchedulerInput::Release { project: project.clone(), id });
        let written =
            self.try_set_object(id.record, &rollout_name(project, id.record), release).map_err(
                |error| AdmissionError::Malformed(CommandRejection::from(error).to_string()),
            )?;
        self.apply_written(written);
        Ok(())
    }
}

/// Returns the spec of a scale request if it has been unloaded meanwhile. The request must not wait
/// then, because a project loses its owner and its assignment along with its last spec.
fn unloaded_spec(shared: &Shared, edit: &OwnerRequest) -> Option<SpecId> {
    match edit {
        OwnerRequest::Scale(scale) if !shared.cluster.is_loaded(&scale.spec) => Some(scale.spec),
        _ => None,
    }
}

fn unreadable(subject: &dyn Display) -> CommandRejection {
    CommandRejection::NodeTooOld(format!(
        "this node cannot read a record of {subject}, so nothing was changed\n\
         upgrade all nodes: conduct cluster upgrade --to RELEASE"
    ))
}

/// Returns whether the checks of the forwarding node still cover the release that an edit creates.
fn is_checked(view: &View, project: &ProjectName, edit: &Edit, release: &Release) -> bool {
    let is_claimed = |spec: &SpecId| {
        view.require_descriptor(*spec).is_ok_and(|descriptor| descriptor.names.is_empty())
            || view.objects.version::<Claim>(&spec.to_string()).is_some()
    };
    let mut started = edit.change.started_specs(release).into_iter();
    started.all(|spec| edit.checked_specs.contains(&spec) && is_claimed(&spec))
        && (!is_preview(project.as_str())
            || release.services.values().all(|service| service.replicas <= 1))
}
