//! State transfer: a member that is behind the compacted log pulls the state from any other member.
//! All members retain their logs while that is in progress.

use crate::{
    chain::Failure,
    invariants::Fact,
    members::Members,
    node::{Context, Effect, Node, Packet},
    raft::MACHINE_COUNT_MAX,
    store::Disk,
};
use blockraft_primitives::NodeId;
use std::{collections::BTreeMap, rc::Rc};

/// How long a member retains its log after a request to hold it for a state transfer.
const HOLD_MS: u64 = 800;
/// How long a member waits for a donor's state before it requests it again.
const PULL_TIMEOUT_MS: u64 = 100;

/// A message of a state transfer. The leader's offer, which starts the transfer, is a Raft message.
#[derive(Clone, Debug)]
pub(crate) enum TransferMessage {
    Pull,
    State {
        stored: Rc<Disk>,
        members: Rc<Members>,
    },
    /// Requests that the receiver retain the log after this index.
    Hold(u64),
}

/// A simulated node's download of another member's state, and the log holds that it has granted.
#[derive(Debug, Default)]
pub(crate) struct Transfer {
    /// The download in progress, which survives a crash.
    download: Option<Download>,
    pull_at: u64,
    /// Log holds by member, as index and expiry time. They are lost in a crash.
    holds: BTreeMap<NodeId, (u64, u64)>,
}

#[derive(Debug)]
struct Download {
    stored: Rc<Disk>,
    members: Rc<Members>,
    /// The time at which the download is complete and verified.
    ready_at: u64,
}

impl Transfer {
    /// Drops the volatile state.
    pub(crate) fn crash(&mut self) {
        self.holds.clear();
    }
}

impl Node {
    /// Handles the leader's notice that its log is compacted up to `index`.
    pub(crate) fn on_offer(&mut self, index: u64, ctx: &mut Context<'_>) -> Result<(), Failure> {
        if self.chain.index() >= index {
            self.transfer.download = None;
            self.raft.mark_applied(index);
            return Ok(());
        }
        let now = ctx.now;
        let term = self.raft.term();
        self.transfer.download.take_if(|download| download.stored.ledger.position().0 < index);
        let is_ready =
            |it: &mut Download| it.ready_at <= now && it.stored.ledger.position().1 <= term;
        if let Some(Download { stored: disk, members, .. }) =
            self.transfer.download.take_if(is_ready)
        {
            return self.install(&disk, members, ctx);
        }
        if self.transfer.download.is_none() && self.transfer.pull_at <= now {
            self.transfer.pull_at = now + PULL_TIMEOUT_MS;
            let to = ctx.rng.below(MACHINE_COUNT_MAX);
            ctx.out.push(Effect::Send { to, packet: Packet::Transfer(TransferMessage::Pull) });
        }
        self.renew_hold(ctx);
        Ok(())
    }

    pub(crate) fn on_transfer(
        &mut self,
        from: NodeId,
        message: TransferMessage,
        ctx: &mut Context<'_>,
    ) {
        match message {
            TransferMessage::Pull => {
                let disk = Rc::new(self.chain.disk.clone());
                let members = self.raft.members_at(disk.ledger.position().0);
                let packet = Packet::Transfer(TransferMessage::State { stored: disk, members });
                ctx.out.push(Effect::Send { to: from, packet });
            }
            TransferMessage::State { stored: disk, members }
                if self.transfer.download.is_none() =>
            {
                let duration_ms_max = [0, 100, 1500][ctx.rng.index(3)];
                let ready_at = ctx.now + ctx.rng.within(0..=duration_ms_max);
                self.transfer.download = Some(Download { stored: disk, members, ready_at });
                self.renew_hold(ctx);
            }
            TransferMessage::Hold(index) if index >= self.raft.base_index() => {
                let process = (self.id, self.incarnation);
                let expires_at = ctx.now + HOLD_MS;
                ctx.observer.observe(&Fact::Held {
                    process,
                    member: from,
                    index,
                    until: expires_at,
                });
                self.transfer.holds.insert(from, (index, expires_at));
            }
            TransferMessage::State { .. } | TransferMessage::Hold(_) => {}
        }
    }

    /// Compacts the log up to `target_index`, but not past an active hold.
    pub(crate) fn cut_log(&mut self, target_index: u64, ctx: &mut Context<'_>) {
        let holds = self.transfer.holds.values().filter(|(_, expires_at)| *expires_at > ctx.now);
        let index = holds.map(|(index, _)| *index).fold(target_index, u64::min);
        ctx.observer.observe(&Fact::Cut {
            process: (self.id, self.incarnation),
            index,
            now: ctx.now,
        });
        self.raft.compact(index);
    }

    fn renew_hold(&self, ctx: &mut Context<'_>) {
        let Some(download) = &self.transfer.download else { return };
        let packet = Packet::Transfer(TransferMessage::Hold(download.stored.ledger.position().0));
        ctx.out
            .extend((0..MACHINE_COUNT_MAX).map(|to| Effect::Send { to, packet: packet.clone() }));
    }
}
