//! Writes or verifies the header fields that execution determines.

use super::serial_runner::BlockExecutionOutput;
use crate::evm::error::{ExecutionError, HeaderMismatch};
use alloy_consensus::Header;
use alloy_hardforks::EthereumHardforks;
use alloy_primitives::{B256, Bloom};
use blockraft_primitives::ChainSpec;

/// The header fields that execution determines, except the state root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HeaderCommitments {
    pub(crate) gas_used: u64,
    pub(crate) receipts_root: B256,
    /// Whether every receipt has an intermediate state root. Receipts before Byzantium need one,
    /// but it is not always computed.
    pub(crate) receipts_have_state_roots: bool,
    pub(crate) logs_bloom: Bloom,
    pub(crate) blob_gas_used: Option<u64>,
    pub(crate) requests_hash: Option<B256>,
    pub(crate) access_list_hash: Option<B256>,
}

impl HeaderCommitments {
    /// Collects the header fields that execution determines from a block's execution output. Fields
    /// that the hardfork does not have are `None`.
    pub(crate) fn new(
        spec: &ChainSpec,
        timestamp: u64,
        output: &BlockExecutionOutput,
        receipts_root: B256,
        logs_bloom: Bloom,
        access_list_hash: Option<B256>,
    ) -> Self {
        let is_cancun = spec.is_cancun_active_at_timestamp(timestamp);
        let is_prague = spec.is_prague_active_at_timestamp(timestamp);
        let mut statuses = output.receipts.iter().map(|receipt| &receipt.status);
        Self {
            gas_used: output.gas_used,
            receipts_root,
            receipts_have_state_roots: statuses.all(|status| status.is_post_state()),
            logs_bloom,
            blob_gas_used: is_cancun.then_some(output.blob_gas_used),
            requests_hash: is_prague.then(|| output.requests.requests_hash()),
            access_list_hash,
        }
    }

    /// Writes the fields that execution determined (gas used, receipts root, bloom and others) into
    /// a header.
    pub(crate) fn write_to_header(self, header: &mut Header) {
        header.gas_used = self.gas_used;
        header.receipts_root = self.receipts_root;
        header.logs_bloom = self.logs_bloom;
        header.blob_gas_used = self.blob_gas_used;
        header.requests_hash = self.requests_hash;
        header.block_access_list_hash = self.access_list_hash;
    }

    /// Returns an error for the first field of `header` that differs from the result of execution.
    /// The receipts root is unknown if receipts before Byzantium have no state roots.
    pub(crate) fn verify_header(
        self,
        spec: &ChainSpec,
        header: &Header,
    ) -> Result<(), ExecutionError> {
        let mismatch = if header.gas_used != self.gas_used {
            HeaderMismatch::GasUsed { got: header.gas_used, expected: self.gas_used }
        } else if header.receipts_root != self.receipts_root
            && (self.receipts_have_state_roots || spec.is_byzantium_active_at_block(header.number))
        {
            HeaderMismatch::ReceiptsRoot { got: header.receipts_root, expected: self.receipts_root }
        } else if header.logs_bloom != self.logs_bloom {
            HeaderMismatch::LogsBloom {
                got: Box::new(header.logs_bloom),
                expected: Box::new(self.logs_bloom),
            }
        } else if header.blob_gas_used != self.blob_gas_used {
            HeaderMismatch::BlobGasUsed { got: header.blob_gas_used, expected: self.blob_gas_used }
        } else if header.requests_hash != self.requests_hash
            // A foreign header without a beacon root ends before this field.
            && (header.requests_hash.is_some() || header.parent_beacon_block_root.is_some())
        {
            HeaderMismatch::RequestsHash { got: header.requests_hash, expected: self.requests_hash }
        } else if header.block_access_list_hash != self.access_list_hash {
            let got = header.block_access_list_hash;
            let expected = self.access_list_hash;
            HeaderMismatch::AccessListHash { got, expected }
        } else {
            return Ok(());
        };
        Err(mismatch.into_execution_error(header))
    }
}
