//! Trial runs of calls in the pool, which find the slots that the calls will need. Their results
//! are discarded.

use super::ReadAheadJob;
use alloy_consensus::Transaction as _;
use alloy_primitives::{Address, B256, Bytes, U256};
use blockraft_execution::{
    BlockAttributes, BlockExecutionInput, CodeCache, ExecutionOptions, execute_tx_subset,
    next_block_header,
};
use blockraft_primitives::{Account, StateReadError, StateReader, Transaction};
use blockraft_storage::{StateView, Store};
use parking_lot::Mutex;

/// The highest gas limit of a call that gets a trial run, which finds the storage slots to
/// prefetch. It bounds the time and the memory of one run.
pub(super) const TRIAL_RUN_GAS_LIMIT_MAX: u64 = 1 << 25;

/// How a call that is executed only to find the storage slots to prefetch reads those slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrefetchSlotReadMode {
    /// Assumes that every slot is zero without waiting for the disk, so that all of them can be
    /// read at once afterwards.
    AssumeZeroSlots,
    /// Follows [`Self::AssumeZeroSlots`], and finds the slots that depend on other slots.
    RepeatAfterReads,
    /// Reads the stored values in a single run.
    ReadStoredSlots,
}

/// Runs calls on the head's state to find the storage slots to prefetch. Returns the follow-up
/// jobs, and the gas to charge for the run.
pub(super) fn execute_trial_run(
    store: &Store,
    code_cache: &CodeCache,
    mut calls: Vec<Transaction>,
    mode: PrefetchSlotReadMode,
) -> (Vec<ReadAheadJob>, u64) {
    let head = store.head_arc();
    let settings = store.settings();
    // A fork has its own trial runs, which fetch from the other chain.
    let view = store.state_view(head.number).ok().filter(|view| view.fork_block_hash().is_none());
    let Some(view) = view else { return (Vec::new(), 0) };
    calls.retain(|tx| {
        view.account(tx.signer()).is_ok_and(|sender| sender.unwrap_or_default().nonce <= tx.nonce())
    });
    if calls.is_empty() {
        return (Vec::new(), 0);
    }

    let attributes = BlockAttributes {
        timestamp: head.timestamp.saturating_add(1),
        gas_limit: head.gas_limit.max(TRIAL_RUN_GAS_LIMIT_MAX),
        use_exact_gas_limit: true,
        base_fee: Some(0),
        ..BlockAttributes::default()
    };
    let header = next_block_header(settings.spec(), &head, &attributes);
    let input = BlockExecutionInput {
        spec: settings.spec(),
        header: &header,
        transactions: &calls,
        ommers: &[],
        withdrawals: &[],
    };
    let deferred_reads = (mode == PrefetchSlotReadMode::AssumeZeroSlots).then(Mutex::default);
    let state = PrefetchExecutionStateReader { view, deferred_reads };
    let options =
        ExecutionOptions { code_cache: Some(code_cache.clone()), ..ExecutionOptions::default() };
    let indices = Vec::from_iter(0..calls.len());
    let outcomes = execute_tx_subset(&input, &state, &indices, options).unwrap_or_default();

    // A call without an outcome is charged its gas limit.
    let unused_gas = outcomes.iter().map(|(index, it)| calls[*index].gas_limit() - it.paid_gas());
    let gas = calls.iter().map(|tx| tx.gas_limit()).sum::<u64>() - unused_gas.sum::<u64>();
    match state.deferred_reads.map(Mutex::into_inner) {
        Some(reads) if reads.is_empty() => (reads, gas),
        Some(mut reads) => {
            // Charging now could use up the budget before the reads have added to it.
            reads.push(ReadAheadJob::TrialRun(calls, PrefetchSlotReadMode::RepeatAfterReads));
            (reads, 0)
        }
        None => {
            let written = outcomes.iter().flat_map(|(_, outcome)| outcome.written_locations());
            let reads = written
                .filter_map(|(address, slot)| Some(ReadAheadJob::ReadTrieNodes(address, slot?)));
            let run_count = if mode == PrefetchSlotReadMode::RepeatAfterReads { 2 } else { 1 };
            (reads.collect(), run_count * gas)
        }
    }
}

/// The head's state for a prefetching trial run.
struct PrefetchExecutionStateReader {
    view: StateView,
    /// A read job for each slot that was assumed to be zero; `None` if stored slots are read.
    deferred_reads: Option<Mutex<Vec<ReadAheadJob>>>,
}

impl StateReader for PrefetchExecutionStateReader {
    fn account(&self, address: Address) -> Result<Option<Account>, StateReadError> {
        self.view.account(address)
    }

    fn storage(&self, address: Address, slot: U256) -> Result<U256, StateReadError> {
        let Some(deferred_reads) = &self.deferred_reads else {
            return self.view.storage(address, slot);
        };
        deferred_reads.lock().push(ReadAheadJob::ReadKey((address, Some(slot))));
        Ok(U256::ZERO)
    }

    fn has_storage(&self, address: Address) -> Result<bool, StateReadError> {
        self.view.has_storage(address)
    }

    fn code(&self, code_hash: B256) -> Result<Bytes, StateReadError> {
        self.view.code(code_hash)
    }

    fn block_hash(&self, number: u64) -> Result<B256, StateReadError> {
        self.view.block_hash(number)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use alloy_consensus::{SignableTransaction, TxEip1559, transaction::Recovered};
    use alloy_primitives::Signature;
    use blockraft_primitives::{ClusterGenesis, fixture_network_config};
    use blockraft_storage::NodeIdentity;
    use std::sync::Arc;

    const SENDER: Address = Address::repeat_byte(0x51);
    const CONTRACT: Address = Address::repeat_byte(0xc0);

    /// Opens a chain whose contract reads slot 1, and adds one to the slot whose number is in
    /// slot 2.
    pub(crate) fn store_with_contract(dir: &tempfile::TempDir) -> Store {
        let word = |number| B256::with_last_byte(number).to_string();
        let genesis = serde_json::json!({
            "config": fixture_network_config("Shanghai", 7).unwrap(), "gasLimit": "0x1c9c380", "difficulty": "0x0",
            "alloc": {
                SENDER.to_string(): { "balance": "0xffffffffffff", "nonce": "0x3" },
                CONTRACT.to_string(): {
                    "balance": "0x0",
                    "code": "0x600154506002548054600101905500",
                    "storage": { word(2): word(9) },
                },
            },
        });
        let genesis = ClusterGenesis::new(serde_json::from_value(genesis).unwrap()).unwrap();
        let identity = NodeIdentity { cluster_id: B256::ZERO, node_id: 1 };
        blockraft_storage::init_datadir(dir.path(), &genesis, &identity).unwrap();
        Store::open(dir.path()).unwrap()
    }

    pub(crate) fn contract_call(nonce: u64, gas_limit: u64) -> Transaction {
        let to = CONTRACT.into();
        let tx = TxEip1559 { chain_id: 7, nonce, gas_limit, to, ..Default::default() };
        let tx = tx.into_signed(Signature::test_signature());
        Arc::new(Recovered::new_unchecked(tx.into(), SENDER))
    }

    #[test]
    fn prewarming_a_call_twice_finds_dependent_storage_slots_without_changing_state() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_with_contract(&dir);
        let read = |slot: u64| ReadAheadJob::ReadKey((CONTRACT, Some(U256::from(slot))));
        // The second call waits behind others of its sender.
        for tx in [contract_call(3, 100_000), contract_call(8, 100_000)] {
            let expected = vec![
                read(1),
                read(2),
                read(0),
                ReadAheadJob::TrialRun(vec![tx.clone()], PrefetchSlotReadMode::RepeatAfterReads),
            ];
            assert_eq!(
                execute_trial_run(
                    &store,
                    &CodeCache::default(),
                    vec![tx.clone()],
                    PrefetchSlotReadMode::AssumeZeroSlots
                ),
                (expected, 0)
            );
            let (jobs, gas) = execute_trial_run(
                &store,
                &CodeCache::default(),
                vec![tx.clone()],
                PrefetchSlotReadMode::RepeatAfterReads,
            );
            assert_eq!(jobs, [ReadAheadJob::ReadTrieNodes(CONTRACT, U256::from(9))]);
            assert!((80_000..200_000).contains(&gas), "{gas}");
        }
        assert_eq!(
            store.state_view(0).unwrap().storage(CONTRACT, U256::from(9)).unwrap(),
            U256::ZERO
        );
        assert_eq!(
            execute_trial_run(
                &store,
                &CodeCache::default(),
                vec![contract_call(2, 100_000)],
                PrefetchSlotReadMode::AssumeZeroSlots
            ),
            (Vec::new(), 0),
            "it is included"
        );
    }
}
