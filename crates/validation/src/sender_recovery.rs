//! Sender recovery under the signature rules of a block's hardfork.

use crate::ConsensusError;
use alloy_consensus::{Transaction as _, TxEnvelope, transaction::Recovered};
use alloy_hardforks::EthereumHardforks;
use blockraft_ecrecover::{SignatureRecoverer, SignedHash};
use blockraft_primitives::{ChainSpec, Transaction};
use std::sync::Arc;

/// Recovers the senders of transactions of block `number` in one batch. Each transaction comes with
/// its index in the block. From Homestead on, `s` must be low (EIP-2); before Spurious Dragon,
/// replay protection is not allowed (EIP-155).
pub fn recover_block_senders(
    recoverer: &SignatureRecoverer,
    spec: &ChainSpec,
    number: u64,
    transactions: &[(usize, &TxEnvelope)],
) -> Vec<Result<Transaction, ConsensusError>> {
    let checked =
        transactions.iter().map(|(index, tx)| validated_signed_hash(spec, number, *index, tx));
    let checked: Vec<Result<SignedHash, ConsensusError>> = checked.collect();
    let signed: Vec<SignedHash> = checked.iter().flatten().copied().collect();
    let mut senders = recoverer.recover_addresses(&signed).into_iter();
    let with_sender = |(checked, (index, tx)): (Result<_, _>, &(usize, &TxEnvelope))| {
        checked?;
        let sender = senders.next().flatten();
        let sender = sender.ok_or(ConsensusError::InvalidSignature { index: *index })?;
        Ok(Arc::new(Recovered::new_unchecked((*tx).clone(), sender)))
    };
    checked.into_iter().zip(transactions).map(with_sender).collect()
}

fn validated_signed_hash(
    spec: &ChainSpec,
    number: u64,
    index: usize,
    tx: &TxEnvelope,
) -> Result<SignedHash, ConsensusError> {
    if tx.is_legacy() && tx.chain_id().is_some() && !spec.is_spurious_dragon_active_at_block(number)
    {
        return Err(ConsensusError::ReplayProtectionBeforeEip155 { index });
    }
    let signature = tx.signature();
    if spec.is_homestead_active_at_block(number) && signature.normalize_s().is_some() {
        return Err(ConsensusError::InvalidSignature { index });
    }
    Ok(SignedHash::new(signature, tx.signature_hash()))
}
