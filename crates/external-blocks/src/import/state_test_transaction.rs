//! Executes a single transaction outside a block, for the public state tests.

use super::BlockImportError;
use alloy_consensus::{Header, TxEnvelope};
use alloy_eips::eip2718::Decodable2718;
use alloy_primitives::B256;
use blockraft_execution::{execute_transaction, execute_transaction_speculatively};
use blockraft_pipeline::accept::recover_senders_in_parallel;
use blockraft_primitives::{ChainSpec, Receipt, StateReader};
use blockraft_trie::StateTrie;

/// Decodes, validates and runs one transaction in the block that `header` describes, without the
/// block's pre- and post-execution steps. With several executors it goes through a worker and the
/// committer. Returns the receipt and the resulting state root. `trie` must match `state`, and is
/// updated with the changes.
pub fn execute_single_transaction<S: StateReader>(
    spec: &ChainSpec,
    header: &Header,
    mut tx: &[u8],
    state: S,
    trie: &mut StateTrie,
    executors: usize,
) -> Result<(Receipt, B256), BlockImportError> {
    let decoded = TxEnvelope::decode_2718(&mut tx)?;
    if !tx.is_empty() {
        return Err(alloy_rlp::Error::UnexpectedLength.into());
    }
    let tx = recover_senders_in_parallel(spec, header.number, &[(0, &decoded)]).remove(0)?;
    let shared = match executors {
        0 | 1 => None,
        _ => execute_transaction_speculatively(spec, &state, header, &tx)?,
    };
    let (receipt, diff) = match shared {
        Some(result) => result,
        None => execute_transaction(spec, &state, header, &tx)?,
    };
    trie.update(&diff);
    Ok((receipt, trie.root()))
}
