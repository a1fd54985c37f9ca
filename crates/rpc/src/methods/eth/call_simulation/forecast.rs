//! Forecasts: simulations in the block that the leader would build next, after its system calls.

use super::{CallSimulation, pricing::request_fee_cap};
use crate::{
    context::{RpcApi, call_database::system_calls::DeferredSystemCalls, workers::CancelToken},
    error::RpcResult,
    methods::eth::state_overrides::StateOverrides,
};
use alloy_consensus::{Header, Sealed};
use alloy_eips::BlockId;
use alloy_primitives::{B256, U256};
use alloy_rpc_types_eth::{BlockOverrides, TransactionRequest};
use blockraft_execution::{RING_BUFFER_CONTRACTS, evm_env};
use revm::context::TxEnv;
use std::{mem::replace, sync::Arc};

/// A stand-in for the pending block's hash. It is not zero, which would be cheaper to store.
const PENDING_BLOCK_HASH: B256 = B256::repeat_byte(0xff);

/// The step that takes a block's environment past the last block in the state of a forecast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockAdvance {
    /// The state is the head's, and the clock has not passed the head's timestamp.
    OneSecond,
    /// The state includes the pending block.
    OneSecondAndBlock,
}

impl<'a> CallSimulation<'a> {
    /// Creates a simulation in the next block, without overrides. At `pending` it follows the
    /// pool's transactions, and at `latest` it has the head's state.
    pub(super) fn in_next_block(
        api: &RpcApi,
        id: BlockId,
        cancel: &'a CancelToken,
    ) -> RpcResult<Self> {
        if let Some((view, header)) = api.pending_state_for_call(id, cancel)? {
            let advance = Some(BlockAdvance::OneSecondAndBlock);
            return Ok(Self {
                is_forecast: true,
                advance,
                ..Self::new(api, view, &header, cancel)
            });
        }

        let head = api.state_at(BlockId::latest())?;
        let header = api.next_header(&head.header);
        let mut simulation = Self::new(api, head.view, &header, cancel);
        simulation.is_forecast = true;
        if header.timestamp <= head.header.timestamp {
            simulation.advance = Some(BlockAdvance::OneSecond);
        }
        let system_calls = simulation.defer_system_calls(header)?;
        simulation.state.db.system_calls = Some(system_calls);
        Ok(simulation)
    }

    /// Creates a simulation for a transaction that its client prepares to send. Unlike in
    /// [`Self::at_block`], `latest` also runs in the next block.
    pub(crate) fn for_transaction(
        api: &RpcApi,
        id: BlockId,
        request: &TransactionRequest,
        overrides: (Option<StateOverrides>, Option<BlockOverrides>),
        cancel: &'a CancelToken,
    ) -> RpcResult<Self> {
        if !id.is_latest() && !id.is_pending() {
            return Self::at_block(api, id, overrides, cancel);
        }

        let (state_overrides, block_overrides) = overrides;
        let has_block_overrides = block_overrides.as_ref().is_some_and(|set| !set.is_empty());
        let mut simulation = Self::in_next_block(api, id, cancel)?;
        if has_block_overrides {
            simulation.advance = None;
        }

        // A transaction may wait in the pool until the base fee has fallen.
        let fee_cap: u64 = request_fee_cap(request).saturating_to();
        let base_fee = &mut simulation.env.block_env.basefee;
        if (1..*base_fee).contains(&fee_cap) && id.is_latest() && !api.has_test_methods() {
            // geth checks against the head's base fee.
            *base_fee = api.store.head_arc().base_fee_per_gas.unwrap_or(*base_fee);
        }
        if (1..*base_fee).contains(&fee_cap)
            && !has_block_overrides
            && api.backend.minimum_admission_fee().is_some_and(|minimum| fee_cap >= minimum)
        {
            *base_fee = fee_cap;
        }

        simulation.prepare_for_calls(state_overrides, block_overrides)?;
        Ok(simulation)
    }

    /// Lets a transaction without a gas price offer the block's fees, and not pay them. It then
    /// sees the real base fee, and a gas price that is not below it. A price that the request names
    /// stays, even if it is zero.
    pub(super) fn waive_fees_if_unpriced(
        &mut self,
        tx: &mut TxEnv,
        names_price: bool,
    ) -> RpcResult<()> {
        let is_unpriced =
            !names_price && tx.gas_price == 0 && tx.gas_priority_fee.unwrap_or(0) == 0;
        // A waiver also skips the check of the value, whose error must stay geth's.
        let is_waived = is_unpriced
            && self.env.block_env.basefee > 0
            && tx.max_fee_per_blob_gas == 0
            && (tx.value.is_zero() || tx.value <= self.account(tx.caller)?.balance);
        self.env.cfg_env.disable_fee_charge = is_waived;
        if !is_waived {
            return Ok(());
        }

        let block = &self.env.block_env;
        tx.gas_price = block.basefee.into();
        if let Some(blobs) = block.blob_excess_gas_and_price
            && !tx.blob_hashes.is_empty()
        {
            tx.max_fee_per_blob_gas = blobs.blob_gasprice;
        }
        Ok(())
    }

    /// Calls `run` with `tx` in the environment after `advance`, and then restores the present one.
    /// The hardfork stays. No transaction may have run before.
    pub(crate) fn run_later<T>(
        &mut self,
        api: &RpcApi,
        advance: BlockAdvance,
        tx: &TxEnv,
        run: impl FnOnce(&mut Self, &TxEnv) -> T,
    ) -> RpcResult<T> {
        let present_env = self.env.block_env.clone();
        let mut tx = tx.clone();
        let header = match advance {
            BlockAdvance::OneSecond => self.advance_one_second(),
            BlockAdvance::OneSecondAndBlock => self.advance_one_block(api, &mut tx),
        };
        let system_calls = self.defer_system_calls(header)?;
        let present_calls = self.state.db.system_calls.replace(system_calls);
        // So far the cache has only the overrides of these contracts, and none of their slots.
        let accounts = &self.state.cache.accounts;
        let overridden = RING_BUFFER_CONTRACTS.map(|address| accounts.get(&address).cloned());

        let result = run(self, &tx);

        for (address, account) in RING_BUFFER_CONTRACTS.into_iter().zip(overridden) {
            match account {
                Some(account) => self.state.cache.accounts.insert(address, account),
                None => self.state.cache.accounts.remove(&address),
            };
        }
        self.state.db.system_calls = present_calls;
        self.env.block_env = present_env;
        Ok(result)
    }

    /// Moves the block's time one second on, and returns its header.
    fn advance_one_second(&mut self) -> Header {
        self.env.block_env.timestamp += U256::ONE;
        Header {
            timestamp: self.header.timestamp.saturating_add(1),
            // Cancun may begin in that second.
            parent_beacon_block_root: Some(
                self.header.parent_beacon_block_root.unwrap_or_default(),
            ),
            ..self.header.clone()
        }
    }

    /// Switches to the block after the pending one, and returns its header. A fee stays if `tx` may
    /// not cover it in both blocks, because only the present decides whether `tx` is valid.
    fn advance_one_block(&mut self, api: &RpcApi, tx: &mut TxEnv) -> Header {
        let pending = Sealed::new_unchecked(self.header.clone(), PENDING_BLOCK_HASH);
        let header = api.header_after_pending(&pending);
        self.state.cache.block_hashes.insert(U256::from(pending.number), PENDING_BLOCK_HASH);
        let present = replace(&mut self.env.block_env, evm_env(&self.spec, &header).block_env);

        let later = &mut self.env.block_env;
        if self.env.cfg_env.disable_fee_charge {
            tx.gas_price = later.basefee.into();
        } else if tx.gas_price < present.basefee.max(later.basefee).into() {
            later.basefee = present.basefee;
        }
        if !tx.blob_hashes.is_empty() {
            later.blob_excess_gas_and_price = present.blob_excess_gas_and_price;
        }
        header
    }

    /// Prepares the system calls of the block with this header, on the simulation's stored state.
    fn defer_system_calls(&self, header: Header) -> RpcResult<Arc<DeferredSystemCalls>> {
        let calls = DeferredSystemCalls::new(self.spec.clone(), header, self.state.db.reader())?;
        if calls.may_change_any_account() {
            // Even a plain transfer then runs their code.
            self.cancel.ensure_on_worker()?;
        }
        Ok(Arc::new(calls))
    }
}
