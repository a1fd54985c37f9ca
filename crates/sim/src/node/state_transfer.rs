//! State transfer: a member that is behind the compacted log pulls the state from any other member.
//! All members retain their logs while that is in progress.

use super::{NodeEventContext, SimulatedNode, SimulatedPeerPacket};
use crate::{
    invariants::SimulationObservation, raft::MACHINE_COUNT_MAX,
    raft_membership::SimulatedRaftMembership, simulated_chain::FatalNodeError,
    simulated_storage::SimulatedDisk,
};
use blockraft_primitives::NodeId;
use std::{collections::BTreeMap, rc::Rc};

/// How long a member retains its log after a request to hold it for a state transfer.
const LOG_HOLD_DURATION_MS: u64 = 800;
/// How long a member waits for another member's state in a state transfer before it requests it
/// again.
const STATE_PULL_TIMEOUT_MS: u64 = 100;

/// A message of a state transfer. The leader's offer, which starts the transfer, is a Raft message.
#[derive(Clone, Debug)]
pub(crate) enum SimulatedStateTransferMessage {
    PullState,
    State {
        disk: Rc<SimulatedDisk>,
        members: Rc<SimulatedRaftMembership>,
    },
    /// Requests that the receiver retain the log after this index.
    HoldLog(u64),
}

/// A simulated node's download of another member's state, and its promises to retain its own log
/// for others' downloads.
#[derive(Debug, Default)]
pub(crate) struct SimulatedStateTransfer {
    /// The download in progress, which survives a crash.
    download: Option<SimulatedStateDownload>,
    next_pull_at: u64,
    /// This node's promises not to compact its log, by requesting member, as log index and expiry
    /// time. They are lost in a crash.
    log_holds: BTreeMap<NodeId, (u64, u64)>,
}

#[derive(Debug)]
struct SimulatedStateDownload {
    disk: Rc<SimulatedDisk>,
    members: Rc<SimulatedRaftMembership>,
    /// The time at which the state download is complete and verified.
    ready_at: u64,
}

impl SimulatedStateTransfer {
    /// Simulates a crash, which drops the part of the state transfer that is only in memory.
    pub(crate) fn crash(&mut self) {
        self.log_holds.clear();
    }
}

impl SimulatedNode {
    /// Handles the leader's notice that its log is compacted up to `index`.
    pub(crate) fn on_state_transfer_offer(
        &mut self,
        index: u64,
        ctx: &mut NodeEventContext<'_>,
    ) -> Result<(), FatalNodeError> {
        if self.chain.applied_index() >= index {
            self.state_transfer.download = None;
            self.raft.mark_applied(index);
            return Ok(());
        }
        let now = ctx.now;
        let term = self.raft.term();
        self.state_transfer
            .download
            .take_if(|download| download.disk.ledger.applied_index_and_term().0 < index);
        let is_ready = |it: &mut SimulatedStateDownload| {
            it.ready_at <= now && it.disk.ledger.applied_index_and_term().1 <= term
        };
        if let Some(SimulatedStateDownload { disk, members, .. }) =
            self.state_transfer.download.take_if(is_ready)
        {
            return self.install_transferred_state(&disk, members, ctx);
        }
        if self.state_transfer.download.is_none() && self.state_transfer.next_pull_at <= now {
            self.state_transfer.next_pull_at = now + STATE_PULL_TIMEOUT_MS;
            let to = ctx.rng.next_below(MACHINE_COUNT_MAX);
            ctx.send(
                to,
                SimulatedPeerPacket::StateTransfer(SimulatedStateTransferMessage::PullState),
            );
        }
        self.renew_log_hold(ctx);
        Ok(())
    }

    pub(crate) fn on_state_transfer_message(
        &mut self,
        from: NodeId,
        message: SimulatedStateTransferMessage,
        ctx: &mut NodeEventContext<'_>,
    ) {
        match message {
            SimulatedStateTransferMessage::PullState => {
                let disk = Rc::new(self.chain.disk.clone());
                let members = self.raft.members_at(disk.ledger.applied_index_and_term().0);
                let packet =
                    SimulatedPeerPacket::StateTransfer(SimulatedStateTransferMessage::State {
                        disk,
                        members,
                    });
                ctx.send(from, packet);
            }
            SimulatedStateTransferMessage::State { disk, members }
                if self.state_transfer.download.is_none() =>
            {
                let duration_ms_max = [0, 100, 1500][ctx.rng.next_index(3)];
                let ready_at = ctx.now + ctx.rng.next_in_range(0..=duration_ms_max);
                self.state_transfer.download =
                    Some(SimulatedStateDownload { disk, members, ready_at });
                self.renew_log_hold(ctx);
            }
            SimulatedStateTransferMessage::HoldLog(index)
                if index >= self.raft.last_purged_index() =>
            {
                let process = (self.id, self.incarnation);
                let expires_at = ctx.now + LOG_HOLD_DURATION_MS;
                ctx.observer.observe(&SimulationObservation::LogHoldGranted {
                    process,
                    member: from,
                    index,
                    expires_at,
                });
                self.state_transfer.log_holds.insert(from, (index, expires_at));
            }
            SimulatedStateTransferMessage::State { .. }
            | SimulatedStateTransferMessage::HoldLog(_) => {}
        }
    }

    /// Compacts the log up to `target_index`, but not past an index that is retained for a state
    /// transfer.
    pub(crate) fn compact_log(&mut self, target_index: u64, ctx: &mut NodeEventContext<'_>) {
        let holds =
            self.state_transfer.log_holds.values().filter(|(_, expires_at)| *expires_at > ctx.now);
        let index = holds.map(|(index, _)| *index).fold(target_index, u64::min);
        ctx.observer.observe(&SimulationObservation::LogCompacted {
            process: (self.id, self.incarnation),
            index,
            now: ctx.now,
        });
        self.raft.compact(index);
    }

    fn renew_log_hold(&self, ctx: &mut NodeEventContext<'_>) {
        let Some(download) = &self.state_transfer.download else { return };
        let packet = SimulatedPeerPacket::StateTransfer(SimulatedStateTransferMessage::HoldLog(
            download.disk.ledger.applied_index_and_term().0,
        ));
        for to in 0..MACHINE_COUNT_MAX {
            ctx.send(to, packet.clone());
        }
    }
}
