//! Fills a data directory without a node: blocks are executed and hashed as usual, but their
//! transactions carry random bytes for signatures, and no Raft log is written.

use crate::{
    generate::recipient,
    genesis::{self, CHAIN_ID},
    output::Format,
};
use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope, transaction::Recovered};
use alloy_primitives::{Address, B256, Bytes, Signature, TxKind, U256, keccak256};
use anyhow::ensure;
use blockraft_execution::{BlockAttributes, build_block};
use blockraft_primitives::{ClusterGenesis, Transaction};
use blockraft_storage::{AppliedStep, Maintenance, Sealing, Store, StoreOptions};
use blockraft_trie::StateTrie;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use serde_json::{Value, json};
use std::{ops::Range, path::Path, sync::Arc};

/// A contract that sets [`SLOTS_PER_CALL`] consecutive storage slots, starting from the number in
/// the calldata.
pub(super) const BUSY_CONTRACT: Address = Address::repeat_byte(0x70);
const BUSY_CODE: &str = "0x60003560c85b8181018055600190038060055700";
pub(super) const SLOTS_PER_CALL: u64 = 200;
pub(super) const BUSY_CALL_GAS: u64 = 5_000_000;
/// A contract that emits one log.
pub(super) const RARE_CONTRACT: Address = Address::repeat_byte(0x71);
const RARE_CODE: &str = "0x5f5fa000";

/// Number of senders, which equals the default of `gen`.
const SENDER_COUNT: u64 = 20;
const TRANSFERS_PER_BLOCK: usize = 1_000;
const CALLS_PER_BLOCK: usize = 50;
/// Number of changed state keys in memory at which blocks are persisted.
const PERSIST_KEYS: usize = 20_000;

/// Returns the text of the genesis file: the stress chain, with the senders and contracts that the
/// pre-filled blocks use.
pub(super) fn genesis_text() -> anyhow::Result<String> {
    let [.., (_, text)] = genesis::files();
    let mut genesis: Value = serde_json::from_str(&text)?;
    for index in 0..SENDER_COUNT {
        genesis["alloc"][sender(index).to_string()] = json!({"balance": U256::from(u128::MAX)});
    }
    for (address, code) in [(BUSY_CONTRACT, BUSY_CODE), (RARE_CONTRACT, RARE_CODE)] {
        genesis["alloc"][address.to_string()] = json!({"balance": "0x0", "code": code});
    }
    Ok(genesis.to_string())
}

/// Returns the bytes of the chain, and of the state with its history, without free pages.
pub(super) fn stored_bytes(datadir: &Path) -> anyhow::Result<(u64, u64)> {
    let sizes = Maintenance::open(datadir, StoreOptions::default())?.sizes();
    let sum = |prefix: &str| {
        let environments = sizes.iter().filter(|size| size.name.starts_with(prefix));
        environments.flat_map(|size| &size.tables).map(|table| table.bytes).sum()
    };
    Ok((sum("chain"), sum("state")))
}

/// Appends blocks to a new data directory.
pub(super) struct Filler {
    trie: StateTrie,
    rng: SmallRng,
    sent: u64,
    format: Format,
}

impl Filler {
    pub(super) fn new(genesis: &ClusterGenesis, format: Format) -> Self {
        let mut trie = StateTrie::new();
        trie.update(&genesis.state());
        Self { trie, rng: SmallRng::seed_from_u64(1), sent: 0, format }
    }

    /// Appends the only call of [`RARE_CONTRACT`], and returns its hash.
    pub(super) fn rare_log(&mut self, datadir: &Path) -> anyhow::Result<B256> {
        let call = self.transaction(RARE_CONTRACT, Bytes::new(), 30_000);
        self.fill(datadir, 1, |_| vec![call.clone()])?;
        Ok(*call.tx_hash())
    }

    /// Appends a transfer for each number, to the recipient with that number modulo `accounts`.
    pub(super) fn transfers(
        &mut self,
        datadir: &Path,
        mut numbers: Range<u64>,
        accounts: u64,
    ) -> anyhow::Result<()> {
        let blocks = (numbers.end - numbers.start).div_ceil(TRANSFERS_PER_BLOCK as u64);
        self.fill(datadir, blocks, |filler| {
            let recipients = numbers.by_ref().map(|number| recipient(0, number % accounts));
            let transfer = |to| filler.transaction(to, Bytes::new(), 21_000);
            recipients.take(TRANSFERS_PER_BLOCK).map(transfer).collect()
        })
    }

    /// Appends calls that write the storage slots of [`BUSY_CONTRACT`] from 1 to about `slots`.
    pub(super) fn slots(&mut self, datadir: &Path, slots: u64) -> anyhow::Result<()> {
        let mut calls = 0..slots.div_ceil(SLOTS_PER_CALL);
        self.fill(datadir, calls.end.div_ceil(CALLS_PER_BLOCK as u64), |filler| {
            let inputs = calls.by_ref().map(|call| B256::from(U256::from(call * SLOTS_PER_CALL)));
            let call = |input: B256| filler.transaction(BUSY_CONTRACT, input.into(), BUSY_CALL_GAS);
            inputs.take(CALLS_PER_BLOCK).map(call).collect()
        })
    }

    pub(super) fn empty_blocks(&mut self, datadir: &Path, count: u64) -> anyhow::Result<()> {
        self.fill(datadir, count, |_| Vec::new())
    }

    /// Appends blocks, and leaves all of them sealed.
    fn fill(
        &mut self,
        datadir: &Path,
        blocks: u64,
        mut transactions: impl FnMut(&mut Self) -> Vec<Transaction>,
    ) -> anyhow::Result<()> {
        let store = Store::open(datadir)?;
        let write = |sealing| {
            while store.backlog().blocks > 0 {
                store.persist()?;
            }
            while store.maintain_blocks(sealing)? {}
            anyhow::Ok(())
        };
        for block in 0..blocks {
            let parent = store.head();
            let transactions = transactions(self);
            let attributes = BlockAttributes {
                timestamp: parent.timestamp + 1,
                gas_limit: parent.gas_limit,
                prev_randao: B256::from(self.rng.random::<[u8; 32]>()),
                ..Default::default()
            };
            let spec = &store.genesis().spec;
            let state = store.view(parent.number)?;
            let built = build_block(spec, &state, &parent, &attributes, &transactions)?;
            ensure!(
                built.included.len() == transactions.len(),
                "cannot fill the test chain: a generated transaction did not fit into its block"
            );
            self.trie.update(&built.diff);
            let block_and_diff = Some(built.seal(self.trie.root()));
            store.apply(AppliedStep {
                block: block_and_diff,
                ..AppliedStep::blank(store.applied())
            });
            if store.backlog().keys >= PERSIST_KEYS {
                write(Sealing::Full)?;
            }
            if blocks >= 1_000 && (block + 1) % (blocks / 4) == 0 {
                self.format.note(format_args!("  {} of {blocks} blocks", block + 1));
            }
        }
        write(Sealing::All)
    }

    fn transaction(&mut self, to: Address, input: Bytes, gas_limit: u64) -> Transaction {
        let nonce = self.sent / SENDER_COUNT;
        let from = sender(self.sent % SENDER_COUNT);
        self.sent += 1;
        let tx = TxEip1559 {
            chain_id: CHAIN_ID,
            nonce,
            gas_limit,
            max_fee_per_gas: 100_000_000_000,
            max_priority_fee_per_gas: 1_000_000_000,
            to: TxKind::Call(to),
            value: U256::from(1),
            access_list: Default::default(),
            input,
        };
        let [r, s] = [0; 2].map(|_| U256::from_limbs(self.rng.random()));
        let signed = tx.into_signed(Signature::new(r, s >> 2, self.rng.random()));
        Arc::new(Recovered::new_unchecked(TxEnvelope::from(signed), from))
    }
}

fn sender(index: u64) -> Address {
    Address::from_word(keccak256([b"blockraft age", &index.to_be_bytes()[..]].concat()))
}
