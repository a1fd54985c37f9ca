//! Lets a fork avoid fetching from its upstream the ring buffer slots of system contracts that
//! every block overwrites.

use crate::BlockBuildInput;
use alloy_consensus::Header;
use alloy_eips::{eip2935, eip4788};
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{Address, B256, Bytes, U256, map::U256Set};
use blockraft_primitives::{Account, ChainSpec, StateReadError, StateReader};

/// Number of slots in the ring buffer of each system contract (EIP-2935, EIP-4788).
const RING_BUFFER_LEN: u64 = 8191;

/// A state wrapper that skips reading the slots that a block's system calls overwrite (EIP-2935,
/// EIP-4788). It returns a value that no call writes, so every write is a change. The calls run
/// first and their gas is not counted, so no result depends on that value.
#[derive(Debug)]
pub struct SystemSlotSkippingReader<S> {
    state: S,
    overwritten_slots: Vec<(Address, U256)>,
}

impl<S: StateReader> SystemSlotSkippingReader<S> {
    /// Wraps the parent state of a block that is built on a forked chain. If `block` is `None`, all
    /// reads pass through.
    pub fn new(state: S, block: Option<&BlockBuildInput<'_>>) -> Self {
        let overwritten_slots = block.map_or_else(Vec::new, |input| {
            slots_overwritten_by_system_calls(
                &state,
                input.spec,
                input.parent.number,
                input.attributes.timestamp,
            )
        });
        Self { state, overwritten_slots }
    }

    /// Wraps the parent state of an existing block of a forked chain.
    pub fn for_header(state: S, spec: &ChainSpec, header: &Header) -> Self {
        let parent_number = header.number.saturating_sub(1);
        let overwritten_slots =
            slots_overwritten_by_system_calls(&state, spec, parent_number, header.timestamp);
        Self { state, overwritten_slots }
    }
}

/// Returns the ring buffer slots that the pre-execution system calls overwrite in the block at
/// `timestamp` whose parent is block `parent_number`.
pub fn slots_overwritten_by_system_calls(
    state: &impl StateReader,
    spec: &ChainSpec,
    parent_number: u64,
    timestamp: u64,
) -> Vec<(Address, U256)> {
    let has_code = |address, code: &Bytes| {
        state.account(address).is_ok_and(|account| {
            account.is_some_and(|account| account.code_hash == alloy_primitives::keccak256(code))
        })
    };
    let mut overwritten = Vec::new();
    if spec.is_cancun_active_at_timestamp(timestamp)
        && has_code(eip4788::BEACON_ROOTS_ADDRESS, &eip4788::BEACON_ROOTS_CODE)
    {
        overwritten.extend([0, RING_BUFFER_LEN].map(|offset| {
            (eip4788::BEACON_ROOTS_ADDRESS, U256::from(timestamp % RING_BUFFER_LEN + offset))
        }));
    }
    if spec.is_prague_active_at_timestamp(timestamp)
        && has_code(eip2935::HISTORY_STORAGE_ADDRESS, &eip2935::HISTORY_STORAGE_CODE)
    {
        overwritten
            .push((eip2935::HISTORY_STORAGE_ADDRESS, U256::from(parent_number % RING_BUFFER_LEN)));
    }
    overwritten
}

impl<S: StateReader> StateReader for SystemSlotSkippingReader<S> {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.state.account(address)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        if self.overwritten_slots.contains(&(address, slot)) {
            Ok(U256::MAX)
        } else {
            self.state.storage(address, slot)
        }
    }

    fn has_storage_except(
        &self,
        address: Address,
        cleared: &U256Set,
    ) -> Result<bool, StateReadError> {
        self.state.has_storage_except(address, cleared)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.state.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.state.block_hash(number)
    }
}
