//! Chains to import: read from a file, or generated from a seed.

use crate::{
    genesis,
    workload_generator::{GenerateWorkloadArgs, WorkloadKind, generate_workload},
};
use alloy_consensus::{
    Block, Header, Sealed, Transaction as _, TxEnvelope,
    transaction::{Recovered, SignerRecoverable},
};
use alloy_eips::{Decodable2718, eip4895::Withdrawals};
use alloy_primitives::{B256, U256, hex};
use alloy_rlp::Decodable;
use anyhow::{Context, ensure};
use blockraft_ecrecover::SignatureRecoverer;
use blockraft_execution::{BlockAttributes, build_block};
use blockraft_primitives::{ClusterGenesis, DecompressingReader, MemoryState, Transaction};
use blockraft_trie::StateTrie;
use blockraft_validation::recover_block_senders;
use rayon::prelude::*;
use serde_json::json;
use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The kinds of transactions in generated chains.
pub(super) const GENERATED_WORKLOAD_KINDS: [WorkloadKind; 2] =
    [WorkloadKind::Transfer, WorkloadKind::Erc20];
/// Number of senders in a generated chain.
const SENDER_COUNT: usize = 1000;
/// The lowest gas limit of a transaction in a generated chain.
const GAS_PER_TX_MIN: u64 = 21_000;

/// A chain for the import benchmark, with its genesis file and its file of RLP-encoded blocks.
pub(super) struct ChainFile {
    pub(super) name: String,
    pub(super) genesis: ClusterGenesis,
    pub(super) genesis_file: PathBuf,
    pub(super) blocks_file: PathBuf,
    pub(super) blocks: Vec<BlockWithSenders>,
}

/// A block whose transactions have their senders recovered.
pub(super) struct BlockWithSenders {
    pub(super) header: Sealed<Header>,
    pub(super) transactions: Vec<Transaction>,
    pub(super) ommers: Vec<Header>,
    pub(super) withdrawals: Option<Withdrawals>,
}

impl ChainFile {
    /// Reads a chain file and recovers its senders.
    pub(super) fn read(genesis_file: &Path, file: &Path) -> anyhow::Result<Self> {
        let genesis = fs::read(genesis_file)
            .with_context(|| format!("cannot read {}", genesis_file.display()))?;
        let genesis = ClusterGenesis::from_file(genesis.as_slice())
            .with_context(|| genesis_file.display().to_string())?;
        let mut bytes = Vec::new();
        fs::File::open(file)
            .and_then(DecompressingReader::new)
            .and_then(|mut content| content.read_to_end(&mut bytes))
            .with_context(|| format!("cannot read {}", file.display()))?;
        let mut rest = bytes.as_slice();
        let mut blocks = Vec::new();
        while !rest.is_empty() {
            blocks.push(Block::<TxEnvelope>::decode(&mut rest)?);
        }
        let recoverer = SignatureRecoverer::new(B256::ZERO);
        let blocks =
            blocks.into_par_iter().map(|block| with_recovered_senders(&genesis, &recoverer, block));
        Ok(Self {
            name: file.display().to_string(),
            blocks: blocks.collect::<anyhow::Result<_>>()?,
            genesis,
            genesis_file: genesis_file.to_owned(),
            blocks_file: file.to_owned(),
        })
    }

    /// Generates a chain of full blocks with one kind of transaction, and writes its files into
    /// `dir`.
    pub(super) fn generate(
        kind: WorkloadKind,
        count: u64,
        gas_limit: u64,
        dir: &Path,
    ) -> anyhow::Result<Self> {
        let [.., (_, text)] = genesis::genesis_files();
        let mut text: serde_json::Value = serde_json::from_str(&text)?;
        text["gasLimit"] = json!(format!("{gas_limit:#x}"));
        let text = text.to_string();
        let genesis = ClusterGenesis::from_json(&text)?;
        let name = format!("{count} blocks of {kind:?}");
        let genesis_file = dir.join(format!("{kind:?}.json"));
        fs::write(&genesis_file, text)?;
        let (blocks, bytes) =
            build_full_blocks(&genesis, generate_candidates(kind, count * gas_limit)?, count)?;
        let blocks_file = dir.join(format!("{kind:?}.rlp"));
        fs::write(&blocks_file, bytes)?;
        Ok(Self { name, genesis, genesis_file, blocks_file, blocks })
    }

    pub(super) fn total_gas_used(&self) -> u64 {
        self.blocks.iter().map(|block| block.header.gas_used).sum()
    }

    pub(super) fn transaction_count(&self) -> usize {
        self.blocks.iter().map(|block| block.transactions.len()).sum()
    }
}

fn with_recovered_senders(
    genesis: &ClusterGenesis,
    recoverer: &SignatureRecoverer,
    block: Block<TxEnvelope>,
) -> anyhow::Result<BlockWithSenders> {
    let Block { header, body } = block;
    let transactions: Vec<_> = body.transactions.iter().enumerate().collect();
    let transactions =
        recover_block_senders(recoverer, &genesis.spec, header.number, &transactions);
    Ok(BlockWithSenders {
        transactions: transactions.into_iter().collect::<Result<_, _>>()?,
        header: Sealed::new(header),
        ommers: body.ommers,
        withdrawals: body.withdrawals,
    })
}

/// Returns enough signed transactions to fill `gas`, in nonce order.
fn generate_candidates(kind: WorkloadKind, gas: u64) -> anyhow::Result<Vec<Transaction>> {
    let per_tx = if kind == WorkloadKind::Transfer { GAS_PER_TX_MIN } else { 2 * GAS_PER_TX_MIN };
    let args = GenerateWorkloadArgs {
        count: gas / per_tx,
        accounts: SENDER_COUNT,
        ..GenerateWorkloadArgs::with_defaults(kind)
    };
    let workload = generate_workload(&args)?;
    let lines: Vec<_> = workload.transactions().collect();
    let decoded = lines.par_iter().map(|line| {
        let raw = hex::decode(&line.raw)?;
        let tx = TxEnvelope::decode_2718(&mut raw.as_slice())?;
        let signer = tx.recover_signer()?;
        Ok(Arc::new(Recovered::new_unchecked(tx, signer)))
    });
    decoded.collect()
}

/// Builds `count` full blocks from the candidate transactions, in order. Returns the blocks and
/// their concatenated RLP.
fn build_full_blocks(
    genesis: &ClusterGenesis,
    mut candidates: Vec<Transaction>,
    count: u64,
) -> anyhow::Result<(Vec<BlockWithSenders>, Vec<u8>)> {
    let mut state = MemoryState::default();
    state.apply(&genesis.to_state_diff());
    state.block_hashes.insert(0, genesis.hash());
    let mut trie = StateTrie::new();
    trie.update(&genesis.to_state_diff());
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
            "cannot generate the chain to import: no remaining transaction fits into the next block; try other values of --blocks and --mgas"
        );
        let built = build_block(&genesis.spec, &state, &parent, &attributes, &taken)?;
        ensure!(
            built.included_indices.len() == taken.len(),
            "a generated transaction did not fit into its block"
        );
        trie.update(&built.diff);
        let committed = built.seal(trie.root());
        state.apply(&committed.diff);
        let block = committed.block;
        ensure!(
            block.header.base_fee_per_gas < Some(BASE_FEE_WEI_MAX),
            "the base fee rose to the generated transactions' fee cap, because too many blocks \
             were full: lower --blocks or --mgas"
        );
        state.block_hashes.insert(block.number(), block.hash());
        parent = block.header.clone();
        bytes.extend(block.to_rlp());
        blocks.push(BlockWithSenders {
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
const BASE_FEE_WEI_MAX: u64 = 99_000_000_000;
