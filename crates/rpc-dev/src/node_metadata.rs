//! Test methods that describe the node, and those that are no-ops here.

use alloy_primitives::{U256, keccak256};
use alloy_rpc_types_anvil::{ForkedNetwork, Metadata, NodeEnvironment, NodeForkConfig, NodeInfo};
use blockraft_api::Quantity;
use blockraft_rpc::extension::{
    IgnoredParam, LOCAL_READ, MethodRegistry, RpcApi, RpcError, RpcMethodThreadPolicy, RpcResult,
    TEST_COMMAND,
};

pub(super) fn register(module: &mut MethodRegistry) {
    module.add(RpcMethodThreadPolicy::Read, "anvil_nodeInfo", LOCAL_READ, |api, ()| {
        node_info(api, u128::from(api.next_base_fee().unwrap_or(0)) + api.suggested_tip()?)
    });
    module.add(
        RpcMethodThreadPolicy::Inline,
        ["anvil_metadata", "hardhat_metadata"],
        LOCAL_READ,
        |api, ()| metadata(api),
    );
    // Only the operator configures the node's logging.
    let names = ["anvil_setLoggingEnabled", "hardhat_setLoggingEnabled"];
    module.add(RpcMethodThreadPolicy::Inline, names, TEST_COMMAND, |_, _: (bool,)| Ok(()));
    for name in ["anvil_setMinGasPrice", "hardhat_setMinGasPrice"] {
        module.add(
            RpcMethodThreadPolicy::Inline,
            name,
            TEST_COMMAND,
            move |_, _: (IgnoredParam,)| -> RpcResult<()> {
                let text = format!("{name} is not supported when EIP-1559 is active");
                Err(RpcError::invalid_params(text))
            },
        );
    }
    let names = ["anvil_setChainId", "hardhat_setChainId"];
    module.add(
        RpcMethodThreadPolicy::Inline,
        names,
        TEST_COMMAND,
        |api, (Quantity(id),): (Quantity,)| {
            let text = "the chain id cannot be changed, because it is part of the genesis: start a \
                        new chain with --chain-id";
            if id == api.chain_spec().chain_id {
                Ok(())
            } else {
                Err(RpcError::invalid_params(text))
            }
        },
    );
}

/// Returns the result of `anvil_nodeInfo`, with this suggested gas price.
pub(crate) fn node_info(api: &RpcApi, gas_price: u128) -> RpcResult<NodeInfo> {
    let head = api.store.head();
    let spec = api.chain_spec();
    let base_fee = api.next_base_fee().unwrap_or(0).into();
    let order = if api.store.development_state().controls.orders_by_tip { "fees" } else { "fifo" };
    Ok(NodeInfo {
        current_block_number: head.number,
        current_block_timestamp: head.timestamp,
        current_block_hash: head.hash(),
        hard_fork: format!("{:?}", spec.active_hardfork(&head)),
        transaction_order: order.to_owned(),
        environment: NodeEnvironment {
            base_fee,
            chain_id: spec.chain_id,
            gas_limit: api.block_gas_limit(),
            gas_price,
        },
        fork_config: api.fork_backend().map_or_else(NodeForkConfig::default, |base| {
            NodeForkConfig {
                fork_url: Some(base.upstream().host()),
                fork_block_number: Some(base.origin().number),
                fork_retry_backoff: Some(base.upstream().options().initial_backoff.as_millis()),
            }
        }),
        network: None,
    })
}

fn metadata(api: &RpcApi) -> RpcResult<Metadata> {
    let head = api.store.head();
    let development = api.store.development_state();
    // Deployment tools forget their records when this changes: with a new chain, and with a reset.
    let instance = [api.development_backend()?.chain_instance_id(), development.reset_log_index];
    Ok(Metadata {
        client_version: api.client_version.clone(),
        client_semver: Some(env!("CARGO_PKG_VERSION").to_owned()),
        client_commit_sha: None,
        chain_id: api.chain_spec().chain_id,
        instance_id: keccak256(instance.map(u64::to_be_bytes).as_flattened()),
        latest_block_number: head.number,
        latest_block_hash: head.hash(),
        forked_network: api.fork_backend().map(|base| ForkedNetwork {
            chain_id: base.origin().chain_id,
            fork_block_number: base.origin().number,
            fork_block_hash: base.origin().hash,
        }),
        snapshots: development
            .snapshots()
            .map(|(id, moment)| (U256::from(id), moment.head_block))
            .collect(),
    })
}
