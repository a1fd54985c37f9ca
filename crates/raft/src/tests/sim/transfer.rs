//! The simulated receiver of a state transfer: it pulls the list of entries in ranges, as the
//! `node` crate pulls the state.

use super::{
    application::{Ledger, Pull, State},
    history::{self, Item},
    rng,
};
use crate::{
    PulledState, StateTransfer, Transport,
    codec::{decode, encode},
    pull,
    runtime::{sleep, timeout},
};
use blockraft_primitives::{AppliedPosition, LogPosition, NodeId, node_number};
use serde::de::DeserializeOwned;
use std::{cell::Cell, sync::Arc, time::Duration};

const RENEWAL_PAUSE: Duration = Duration::from_millis(300);

thread_local! {
    static CHECK_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Sets how long the verification of pulled state takes. The log may be compacted meanwhile.
pub(super) fn set_check_time(time: Duration) {
    CHECK_TIME.set(time);
}

pub(super) struct Receiver {
    pub(super) transfer: StateTransfer,
    pub(super) transport: Transport,
    pub(super) ledger: Arc<Ledger>,
}

impl Receiver {
    pub(super) async fn run(self) {
        loop {
            self.transfer.needed().await;
            if self.attempt(rng::pick(&self.transfer.donors())).await.is_none() {
                sleep(rng::millis(10..=100)).await;
            }
            self.ledger.set_donor(None);
        }
    }

    async fn attempt(&self, donor: NodeId) -> Option<()> {
        let applied: AppliedPosition = self.ask(donor, Pull::Position).await?;
        let position = applied.position.filter(|at| self.transfer.is_of_use(*at))?;
        let kind = if self.ledger.downloaded() > 0 { "transfer resumed" } else { "transfer begun" };
        history::event(kind, format_args!("up to {} from n{}", position.index, node_number(donor)));
        self.ledger.set_donor(Some(node_number(donor)));
        tokio::select! {
            biased;
            never = self.renew(position) => never,
            done = self.fetch(donor, applied, position.index as usize + 1) => done,
        }
    }

    async fn renew(&self, position: LogPosition) -> Option<()> {
        loop {
            let _ = timeout(RENEWAL_PAUSE, self.transfer.hold(position)).await;
            sleep(RENEWAL_PAUSE).await;
        }
    }

    async fn fetch(&self, donor: NodeId, applied: AppliedPosition, len: usize) -> Option<()> {
        while self.ledger.downloaded() < len {
            let range: Vec<Item> = self.ask(donor, Pull::Items(self.ledger.downloaded())).await?;
            self.ledger.download(range);
        }
        sleep(CHECK_TIME.get()).await;
        let state = State { applied: applied.clone(), items: self.ledger.download_prefix(len) };
        let ledger = Arc::clone(&self.ledger);
        let install = Box::new(move || {
            ledger.install(state);
            Ok(())
        });
        self.transfer.deliver(PulledState { applied, install }).await.then_some(())
    }

    async fn ask<T: DeserializeOwned>(&self, donor: NodeId, request: Pull) -> Option<T> {
        let response =
            pull(&self.transport, donor, encode(&request).into(), Duration::from_secs(1));
        Some(decode(&response.await.ok()?).unwrap())
    }
}
