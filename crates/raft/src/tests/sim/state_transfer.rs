//! The simulated receiver of a state transfer: it pulls the list of entries in ranges, as the
//! `cluster` crate pulls the state.

use super::{
    application::{SimAppliedState, SimStateMachine, StatePullRequest},
    history::{self, SimAppliedEntry},
    rng,
};
use crate::{
    DownloadedStateSnapshot, PeerTransport, StateTransferHandle,
    codec::{decode_postcard, encode_postcard},
    pull_state_from,
    runtime_abstraction::{sleep, timeout},
};
use blockraft_primitives::{AppliedLogPosition, NodeId, RaftLogPosition, node_number_from_raft_id};
use serde::de::DeserializeOwned;
use std::{cell::Cell, sync::Arc, time::Duration};

const HOLD_RENEWAL_INTERVAL: Duration = Duration::from_millis(300);

thread_local! {
    static CHECK_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Sets how long the verification of pulled state takes. The log may be compacted meanwhile.
pub(super) fn set_verification_time(time: Duration) {
    CHECK_TIME.set(time);
}

pub(super) struct SimStateReceiver {
    pub(super) transfer: StateTransferHandle,
    pub(super) transport: PeerTransport,
    pub(super) state_machine: Arc<SimStateMachine>,
}

impl SimStateReceiver {
    pub(super) async fn run(self) {
        loop {
            self.transfer.wait_until_needed().await;
            if self.try_transfer_from(rng::pick(&self.transfer.donors())).await.is_none() {
                sleep(rng::millis(10..=100)).await;
            }
            self.state_machine.set_donor(None);
        }
    }

    async fn try_transfer_from(&self, donor: NodeId) -> Option<()> {
        let applied: AppliedLogPosition = self.request(donor, StatePullRequest::Position).await?;
        let position = applied.position.filter(|at| self.transfer.is_position_usable(*at))?;
        let kind = if self.state_machine.downloaded_len() > 0 {
            "transfer resumed"
        } else {
            "transfer begun"
        };
        history::record_event(
            kind,
            format_args!("up to {} from n{}", position.index, node_number_from_raft_id(donor)),
        );
        self.state_machine.set_donor(Some(node_number_from_raft_id(donor)));
        tokio::select! {
            biased;
            never = self.renew_log_hold(position) => never,
            done = self.fetch(donor, applied, position.index as usize + 1) => done,
        }
    }

    async fn renew_log_hold(&self, position: RaftLogPosition) -> Option<()> {
        loop {
            let _ =
                timeout(HOLD_RENEWAL_INTERVAL, self.transfer.renew_log_retention_lease(position))
                    .await;
            sleep(HOLD_RENEWAL_INTERVAL).await;
        }
    }

    async fn fetch(
        &self,
        donor: NodeId,
        applied_position: AppliedLogPosition,
        len: usize,
    ) -> Option<()> {
        while self.state_machine.downloaded_len() < len {
            let range: Vec<SimAppliedEntry> = self
                .request(donor, StatePullRequest::Items(self.state_machine.downloaded_len()))
                .await?;
            self.state_machine.append_downloaded(range);
        }
        sleep(CHECK_TIME.get()).await;
        let state = SimAppliedState {
            applied: applied_position.clone(),
            items: self.state_machine.downloaded_prefix(len),
        };
        let ledger = Arc::clone(&self.state_machine);
        let install = Box::new(move || {
            ledger.install(state);
            Ok(())
        });
        self.transfer
            .deliver_pulled_state(DownloadedStateSnapshot { applied_position, install })
            .await
            .then_some(())
    }

    async fn request<T: DeserializeOwned>(
        &self,
        donor: NodeId,
        request: StatePullRequest,
    ) -> Option<T> {
        let response = pull_state_from(
            &self.transport,
            donor,
            encode_postcard(&request).into(),
            Duration::from_secs(1),
        );
        Some(decode_postcard(&response.await.ok()?).unwrap())
    }
}
