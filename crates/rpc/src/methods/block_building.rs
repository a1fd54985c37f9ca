//! `testing_buildBlockV1`: builds a block to the caller's specification, for test generators. The
//! block is not added to the chain.

use crate::{
    context::{RpcApi, workers::CancelToken},
    error::{RpcError, RpcResult},
    methods::{
        engine::encode_payload_in_newest_version,
        method_metadata::{
            PoolReadCondition, RpcMethodCredential, RpcMethodProperties, state_read_at_param,
        },
        param_array_limits::check_transaction_count,
        params::decode_transaction,
        registry::{MethodRegistry, RpcMethodThreadPolicy},
    },
};
use alloy_consensus::{Block, BlockBody, Typed2718};
use alloy_primitives::{B256, Bytes};
use alloy_rpc_types_engine::PayloadAttributes;
use blockraft_api::BuiltPayload;
use blockraft_execution::{BlockAttributes, build_block, execute_block, next_block_header};
use blockraft_primitives::Transaction;
use serde_json::value::RawValue;

/// Registers `testing_buildBlockV1`. It is only for development nodes, because it lets any caller
/// make the node build blocks.
pub(crate) fn register(module: &mut MethodRegistry) {
    let declaration = RpcMethodProperties {
        access: RpcMethodCredential::TestKey,
        pool_read_condition: PoolReadCondition::Always,
        ..state_read_at_param(0)
    };
    module.add_cancellable(
        RpcMethodThreadPolicy::EvmCall,
        "testing_buildBlockV1",
        declaration,
        build_test_block,
    );
}

fn build_test_block(
    api: &RpcApi,
    (parent, payload_attributes, raw_transactions, extra_data): (
        B256,
        PayloadAttributes,
        Option<Vec<Bytes>>,
        Option<Bytes>,
    ),
    cancel: &CancelToken,
) -> RpcResult<Box<RawValue>> {
    let parent = api.state_at(parent.into())?;
    let attributes = BlockAttributes {
        timestamp: payload_attributes.timestamp,
        fee_recipient: payload_attributes.suggested_fee_recipient,
        gas_limit: payload_attributes.target_gas_limit.unwrap_or_else(|| api.block_gas_limit()),
        prev_randao: payload_attributes.prev_randao,
        extra_data: extra_data.unwrap_or_default(),
        parent_beacon_block_root: payload_attributes.parent_beacon_block_root,
        withdrawals: payload_attributes.withdrawals.unwrap_or_default(),
        slot_number: payload_attributes.slot_number,
        gasless: api.is_gasless(),
        base_fee: None,
        use_exact_gas_limit: false,
        difficulty: None,
    };
    let spec = api.chain_spec();
    let withdrawals = &attributes.withdrawals;
    let candidates = match &raw_transactions {
        Some(raw) => {
            check_transaction_count(2, raw.len(), raw.iter().map(|tx| tx.len()).sum())?;
            raw.iter().map(decode_transaction).collect::<RpcResult<_>>()?
        }
        None => pool_candidates(api),
    };
    let mut built = build_block(&spec, &parent.view, &parent.header, &attributes, &candidates)
        .map_err(RpcError::server)?;
    if raw_transactions.is_some() && built.included_indices.len() < candidates.len() {
        // Executing them as a fixed block names the transaction and the rule that it breaks.
        let header = next_block_header(&spec, &parent.header, &attributes);
        execute_block(&spec, &parent.view, &header, &candidates, &[], withdrawals)
            .map_err(RpcError::server)?;
        return Err(RpcError::server("the transactions do not all fit into one block: send fewer"));
    }
    built.header.state_root =
        api.backend
            .state_root_with_changes(parent.header.number, &built.diff, &|| cancel.should_stop())?;
    let transactions = built.transactions.iter().map(|tx| tx.inner().clone()).collect();
    let body =
        BlockBody { transactions, ommers: Vec::new(), withdrawals: built.withdrawals.clone() };
    let payload = BuiltPayload {
        hash: built.header.hash_slow(),
        block_value: built.total_priority_fees(),
        access_list: built.access_list,
        requests: built.requests,
        block: Block { header: built.header, body },
        blob_sidecars: Vec::new(),
    };
    encode_payload_in_newest_version(&payload, &spec).map_err(RpcError::internal)
}

/// Returns the pool's executable transactions, without blob transactions.
fn pool_candidates(api: &RpcApi) -> Vec<Transaction> {
    let content = api.pool.read().content();
    let executable = content.into_values().flat_map(|sender| sender.executable);
    executable.filter(|tx| !tx.is_eip4844()).collect()
}
