//! Chains to import: read from a file, or generated from a seed.

use crate::{
    generate::{GenArgs, Kind, generate},
    genesis,
};
use alloy_consensus::{
    Block, Header, Sealed, Transaction as _, TxEnvelope,
    transaction::{Recovered, SignerRecoverable},
};
use alloy_eips::{Decodable2718, eip4895::Withdrawals};
use alloy_primitives::{B256, U256, hex};
use alloy_rlp::Decodable;
use anyhow::{Context, ensure};
use blockraft_ecrecover::Recoverer;
use blockraft_execution::{BlockAttributes, build_block};
use blockraft_primitives::{ClusterGenesis, MemoryState, Transaction};
use blockraft_trie::StateTrie;
use blockraft_validation::recover;
use rayon::prelude::*;
use serde_json::json;
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The kinds of transactions in generated chains.
pub(super) const KINDS: [Kind; 2] = [Kind::Transfer, Kind::Erc20];
/// Number of senders in a generated chain.
const SENDER_COUNT: usize = 1000;
/// The lowest gas limit of a transaction in a generated chain.
const GAS_PER_TX_MIN: u64 = 21_000;

/// A chain and the files that hold it.
pub(super) struct ChainFile {
    pub(super) name: String,
    pub(super) genesis: ClusterGenesis,
    pub(super) genesis_file: PathBuf,
    pub(super) file: PathBuf,
    pub(super) blocks: Vec<BlockParts>,
}

/// A block whose transactions have their senders recovered.
pub(super) struct BlockParts {
    pub(super) header: Sealed<Header>,
    pub(super) transactions: Vec<Transaction>,
    pub(super) ommers: Vec<Header>,
    pub(super) withdrawals: Option<Withdrawals>,
}

impl ChainFile {
    /// Reads a chain file and recovers its senders.
    pub(super) fn read(genesis_file: &Path, file: &Path) -> anyhow::Result<Self> {
        let genesis = fs::read(genesis_file).with_context(|| genesis_file.display().to_string())?;
        let genesis = ClusterGenesis::from_file(genesis.as_slice())?;
        let bytes = fs::read(file).with_context(|| file.display().to_string())?;
        let mut rest = bytes.as_slice();
        let mut blocks = Vec::new();
        while !rest.is_empty() {
            blocks.push(Block::<TxEnvelope>::decode(&mut rest)?);
        }
        let recoverer = Recoverer::new(B256::ZERO);
        let blocks = blocks.into_par_iter().map(|block| parts(&genesis, &recoverer, block));
        Ok(Self {
            name: file.display().to_string(),
            blocks: blocks.collect::<anyhow::Result<_>>()?,
            genesis,
            genesis_file: genesis_file.to_owned(),
            file: file.to_owned(),
        })
    }

    /// Generates a chain of full blocks with one kind of transaction, and writes its files into
    /// `dir`.
    pub(super) fn generate(
        kind: Kind,
        count: u64,
        gas_limit: u64,
        dir: &Path,
    ) -> anyhow::Result<Self> {
        let [.., (_, text)] = genesis::files();
        let mut text: serde_json::Value = serde_json::from_str(&text)?;
        text["gasLimit"] = json!(format!("{gas_limit:#x}"));
        let text = text.to_string();
        let genesis = ClusterGenesis::from_json(&text)?;
        let name = format!("{count} blocks of {kind:?}");
        let genesis_file = dir.join(format!("{kind:?}.json"));
        fs::write(&genesis_file, text)?;
        let (blocks, bytes) = build(&genesis, candidates(kind, count * gas_limit)?, count)?;
        let file = dir.join(format!("{kind:?}.rlp"));
        fs::write(&file, bytes)?;
        Ok(Self { name, genesis, genesis_file, file, blocks })
    }

    pub(super) fn gas(&self) -> u64 {
        self.blocks.iter().map(|block| block.header.gas_used).sum()
    }

    pub(super) fn transaction_count(&self) -> usize {
        self.blocks.iter().map(|block| block.transactions.len()).sum()
    }
}

fn parts(
    genesis: &ClusterGenesis,
    recoverer: &Recoverer,
    block: Block<TxEnvelope>,
) -> anyhow::Result<BlockParts> {
    let Block { header, body } = block;
    let transactions: Vec<_> = body.transactions.iter().enumerate().collect();
    let transactions = recover(recoverer, &genesis.spec, header.number, &transactions);
    Ok(BlockParts {
        transactions: transactions.into_iter().collect::<Result<_, _>>()?,
        header: Sealed::new(header),
        ommers: body.ommers,
        withdrawals: body.withdrawals,
    })
}

/// Returns enough signed transactions to fill `gas`, in nonce order.
fn candidates(kind: Kind, gas: u64) -> anyhow::Result<Vec<Transaction>> {
    let per_tx = if kind == Kind::Transfer { GAS_PER_TX_MIN } else { 2 * GAS_PER_TX_MIN };
    let args = GenArgs { count: gas / per_tx, accounts: SENDER_COUNT, ..GenArgs::of(kind) };
    let workload = generate(&args)?;
    let lines: Vec<_> = workload.lines().collect();
    let decoded = lines.par_iter().map(|line| {
        let raw = hex::decode(&line.raw)?;
        let tx = TxEnvelope::decode_2718(&mut raw.as_slice())?;
        let signer = tx.recover_signer()?;
        Ok(Arc::new(Recovered::new_unchecked(tx, signer)))
    });
    decoded.collect()
}

/// Builds `count` full blocks from the candidates, in order. Returns the blocks and their
/// concatenated RLP.
fn build(
    genesis: &ClusterGenesis,
    mut candidates: Vec<Transaction>,
    count: u64,
) -> anyhow::Result<(Vec<BlockParts>, Vec<u8>)> {
    let mut state = MemoryState::default();
    state.apply(&genesis.state());
    state.block_hashes.insert(0, genesis.hash());
    let mut trie = StateTrie::new();
    trie.update(&genesis.state());
    let mut parent = genesis.header.clone();
    let mut blocks = Vec::new();
    let mut bytes = Vec::new();
    for _ in 0..count {
        let attributes = BlockAttributes {
            timestamp: parent.timestamp + 12,
            gas_limit: parent.gas_limit,
            ..Default::default()
        };
        // The gas limits determine how many transactions fit. The rest wait for the next block.
        let mut gas_left = parent.gas_limit;
        let fits = candidates.iter().take_while(|tx| {
            let fits = tx.gas_limit() <= gas_left;
            gas_left = gas_left.saturating_sub(tx.gas_limit());
            fits
        });
        let fitting = fits.count();
        let taken: Vec<_> = candidates.drain(..fitting).collect();
        ensure!(
            !taken.is_empty(),
            "cannot generate the chain to import: no signed transaction is left that fits into the next block"
        );
        let built = build_block(&genesis.spec, &state, &parent, &attributes, &taken)?;
        ensure!(
            built.included.len() == taken.len(),
            "a generated transaction did not fit into its block"
        );
        trie.update(&built.diff);
        let committed = built.seal(trie.root());
        state.apply(&committed.diff);
        let block = committed.block;
        ensure!(
            block.header.base_fee_per_gas < Some(MAX_BASE_FEE),
            "too many full blocks raised the base fee to the generated transactions' fee cap: generate fewer or smaller blocks"
        );
        state.block_hashes.insert(block.number(), block.hash());
        parent = block.header.clone();
        bytes.extend(block.rlp());
        blocks.push(BlockParts {
            header: block.header.clone(),
            transactions: block.transactions.clone(),
            ommers: Vec::new(),
            withdrawals: block.withdrawals.clone(),
        });
    }
    ensure!(
        parent.difficulty == U256::ZERO,
        "the generated chain must be post-merge, but its difficulty is not zero"
    );
    Ok((blocks, bytes))
}

/// The highest base fee that the generated transactions can pay, in wei.
const MAX_BASE_FEE: u64 = 99_000_000_000;
