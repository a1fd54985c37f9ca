//! Methods that test suites set a scene with (`evm_…`, `anvil_…`, `hardhat_…`). Only development chains have them. Arguments and
//! answers are anvil's; where Hardhat's differ, both are taken.

mod dump;
mod tokens;

use crate::{
    DevelopmentError, DevelopmentSource,
    context::{api::Api, convert},
    error::{INTERNAL, INVALID_PARAMS, RpcError, RpcResult, UNAVAILABLE},
    methods::{args::Args, eth::state::parse_slot, registry::Registry},
};
use alloy_primitives::{Address, B256, Bytes, U64, U256};
use blockraft_primitives::{
    AccountEdit, Control, DevelopmentCommand as Command, DevelopmentOutcome as Outcome,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{future::Future, sync::Arc};

pub(crate) fn register(registry: &mut Registry) {
    register_accounts(registry);
    register_blocks(registry);
    register_time(registry);
    register_pool(registry);
    register_node(registry);
    dump::register(registry);
    tokens::register(registry);
}

/// One method under several names.
fn register_aliases<T, F, Fut>(
    registry: &mut Registry,
    names: &[&'static str],
    arg_count_max: usize,
    method: F,
) where
    T: serde::Serialize,
    F: Fn(Arc<Api>, Args) -> Fut + Copy + Send + Sync + 'static,
    Fut: Future<Output = RpcResult<T>> + Send + 'static,
{
    for &name in names {
        registry.wait(name, arg_count_max, method);
    }
}

fn register_accounts(registry: &mut Registry) {
    register_aliases(
        registry,
        &["anvil_setBalance", "hardhat_setBalance", "evm_setAccountBalance", "tenderly_setBalance"],
        2,
        |api, args| async move {
            let balance = Some(args.required(1)?);
            let edit = |address| AccountEdit { address, balance, ..AccountEdit::default() };
            api.edit(addresses(&args, 0)?.into_iter().map(edit).collect()).await
        },
    );
    register_aliases(
        registry,
        &["anvil_addBalance", "hardhat_addBalance", "tenderly_addBalance"],
        2,
        |api, args| async move {
            let earned = args.required(1)?;
            let edit = |address| AccountEdit { address, earned, ..AccountEdit::default() };
            api.edit(addresses(&args, 0)?.into_iter().map(edit).collect()).await
        },
    );
    let nonce = &["anvil_setNonce", "hardhat_setNonce", "evm_setAccountNonce"];
    register_aliases(registry, nonce, 2, |api, args| async move {
        let (address, nonce) = (args.required(0)?, Some(args.quantity(1)?));
        api.edit(vec![AccountEdit { address, nonce, ..AccountEdit::default() }]).await
    });
    let code = &["anvil_setCode", "hardhat_setCode", "evm_setAccountCode"];
    register_aliases(registry, code, 2, |api, args| async move {
        let text: String = args.required(1)?;
        let code = text.parse::<Bytes>().map_err(|error| RpcError::invalid_argument(1, error))?;
        let (address, code) = (args.required(0)?, Some(code));
        api.edit(vec![AccountEdit { address, code, ..AccountEdit::default() }]).await
    });
    register_aliases(
        registry,
        &[
            "anvil_setStorageAt",
            "hardhat_setStorageAt",
            "evm_setAccountStorageAt",
            "tenderly_setStorageAt",
        ],
        3,
        |api, args| async move {
            let [slot, value] = [1, 2].map(|at| parse_slot(&args.required::<String>(at)?));
            let (address, storage) = (args.required(0)?, vec![(slot?, value?)]);
            api.edit(vec![AccountEdit { address, storage, ..AccountEdit::default() }]).await?;
            Ok(true)
        },
    );
    let start = &["anvil_impersonateAccount", "hardhat_impersonateAccount"];
    register_aliases(registry, start, 1, |api, args| async move {
        api.set(Control::Impersonation(args.required(0)?, true)).await
    });
    let stop = &["anvil_stopImpersonatingAccount", "hardhat_stopImpersonatingAccount"];
    register_aliases(registry, stop, 1, |api, args| async move {
        api.set(Control::Impersonation(args.required(0)?, false)).await
    });
    registry.wait("eth_sendUnsignedTransaction", 1, |api, args| async move {
        api.send(args, true).await
    });
    let all = &["anvil_autoImpersonateAccount", "hardhat_autoImpersonateAccount"];
    register_aliases(registry, all, 1, |api, args| async move {
        api.set(Control::ImpersonateAll(args.required(0)?)).await
    });
}

fn register_blocks(registry: &mut Registry) {
    register_aliases(registry, &["evm_mine"], 1, |api, args| async move {
        api.mine_with(&args).await?;
        Ok("0x0")
    });
    let detailed = &["anvil_mine_detailed", "evm_mine_detailed"];
    register_aliases(registry, detailed, 1, |api, args| async move {
        let numbers = api.mine_with(&args).await?;
        let reader = api.clone();
        api.workers
            .read(move || {
                let block = |number: u64| {
                    let block = reader.store.block(number)?;
                    Ok(block.map(|block| convert::block(&block, true)))
                };
                numbers.map(block).collect::<RpcResult<Vec<_>>>()
            })
            .await
    });
    registry.wait("anvil_mine", 2, |api, args| async move {
        let interval = args.optional_quantity(1)?.filter(|interval| *interval > 0);
        let blocks = args.optional_quantity(0)?.unwrap_or(1);
        if let Some(interval) = interval.filter(|_| blocks > 0) {
            // The first block is so much later as well.
            api.set(Control::IncreaseTime(interval)).await?;
        }
        api.mine(blocks, interval).await.map(drop)
    });
    registry.wait("hardhat_mine", 2, |api, args| async move {
        let interval = args.optional_quantity(1)?.unwrap_or(1);
        let blocks = args.optional_quantity(0)?.unwrap_or(1);
        api.mine(blocks, (interval > 0).then_some(interval)).await.map(drop)
    });
    register_aliases(registry, &["evm_snapshot", "anvil_snapshot"], 0, |api, _| async move {
        match api.develop(Command::Snapshot).await? {
            Outcome::Snapshot(id) => Ok(U64::from(id)),
            other => Err(outcome_error(&other)),
        }
    });
    register_aliases(registry, &["evm_revert", "anvil_revert"], 1, |api, args| async move {
        let id = args.quantity(0)?;
        Ok(api.develop(Command::Revert(id)).await? != Outcome::NoSnapshot)
    });
    register_aliases(
        registry,
        &["anvil_rollback", "hardhat_rollback"],
        1,
        |api, args| async move {
            let depth = args.optional_quantity(0)?.unwrap_or(1);
            api.develop(Command::Rollback { depth }).await.map(drop)
        },
    );
    register_aliases(registry, &["anvil_reorg", "hardhat_reorg"], 2, reorganise);
    // anvil keeps what clients have set; Hardhat returns to its configuration.
    registry.wait("anvil_reset", 1, |api, args| reset(api, args, Command::ResetChain));
    registry.wait("hardhat_reset", 1, |api, args| reset(api, args, Command::Reset));
    registry.wait("blockraft_orderByTip", 1, |api, args| async move {
        api.set(Control::OrderByTip(args.required(0)?)).await
    });
    registry.wait("blockraft_markStart", 0, |api, _| async move {
        api.develop(Command::MarkStart).await.map(drop)
    });
    register_aliases(
        registry,
        &["evm_setAutomine", "anvil_setAutomine"],
        1,
        |api, args| async move { api.set(Control::Automine(args.required(0)?)).await },
    );
    let interval = &["evm_setIntervalMining", "anvil_setIntervalMining"];
    register_aliases(registry, interval, 1, |api, args| async move {
        let block_time_ms = interval_ms(args.required(0)?)?;
        if block_time_ms == 0 {
            // As on anvil, mining stops. Block time 0 alone would mean instant blocks.
            api.set(Control::Automine(false)).await?;
        }
        api.set(Control::BlockTimeMs(block_time_ms)).await
    });
    for name in ["anvil_getAutomine", "hardhat_getAutomine"] {
        registry.quick(name, 0, |api, _| Ok(api.makes_instant_blocks()));
    }
    for name in ["anvil_getIntervalMining", "hardhat_getIntervalMining"] {
        registry.quick(name, 0, |api, _| {
            let block_time_ms = (api.development()?.pace)().block_time_ms;
            Ok((block_time_ms > 0).then(|| block_time_ms.div_ceil(1000)))
        });
    }
    let base_fee = &["anvil_setNextBlockBaseFeePerGas", "hardhat_setNextBlockBaseFeePerGas"];
    register_aliases(registry, base_fee, 1, |api, args| async move {
        api.set(Control::NextBaseFee(args.quantity(0)?)).await
    });
    let randao = &["hardhat_setPrevRandao", "anvil_setPrevRandao", "anvil_setNextBlockPrevRandao"];
    register_aliases(registry, randao, 1, |api, args| async move {
        let value = parse_slot(&args.required::<String>(0)?)?;
        api.set(Control::NextPrevRandao(value.into())).await
    });
    registry.wait("anvil_setNextBlockParentBeaconBlockRoot", 1, |api, args| async move {
        api.set(Control::NextBeaconRoot(args.required(0)?)).await
    });
    register_aliases(
        registry,
        &["anvil_setCoinbase", "hardhat_setCoinbase"],
        1,
        |api, args| async move { api.set(Control::FeeRecipient(args.required(0)?)).await },
    );
    register_aliases(
        registry,
        &["evm_setBlockGasLimit", "anvil_setBlockGasLimit"],
        1,
        |api, args| async move {
            api.set(Control::GasLimit(args.quantity(0)?)).await?;
            Ok(true)
        },
    );
}

fn register_time(registry: &mut Registry) {
    register_aliases(
        registry,
        &["evm_increaseTime", "anvil_increaseTime"],
        1,
        |api, args| async move {
            api.set(Control::IncreaseTime(args.quantity(0)?)).await?;
            Ok((api.store.development().controls.time_offset_ms + 500).div_euclid(1000))
        },
    );
    let next = &["evm_setNextBlockTimestamp", "anvil_setNextBlockTimestamp"];
    register_aliases(registry, next, 1, |api, args| async move {
        api.set(Control::NextTimestamp(args.quantity(0)?)).await
    });
    register_aliases(registry, &["evm_setTime", "anvil_setTime"], 1, |api, args| async move {
        /// A later time is in milliseconds, as Ganache has it.
        const SECONDS_MAX: u64 = 100_000_000_000;
        let time = args.quantity(0)?;
        let time = if time > SECONDS_MAX { time / 1000 } else { time };
        let before = api.chain_seconds()?;
        api.set(Control::Time(time)).await?;
        Ok(time.saturating_sub(before))
    });
    registry.wait("anvil_setBlockTimestampInterval", 1, |api, args| async move {
        api.set(Control::TimestampInterval(Some(args.quantity(0)?))).await
    });
    registry.wait("anvil_removeBlockTimestampInterval", 0, |api, _| async move {
        let had_one = api.store.development().controls.timestamp_interval.is_some();
        api.set(Control::TimestampInterval(None)).await?;
        Ok(had_one)
    });
    registry.read("anvil_getGenesisTime", 0, |api, _| {
        Ok(api.store.header(0)?.map(|header| header.timestamp))
    });
}

fn register_pool(registry: &mut Registry) {
    registry.wait("anvil_dropTransaction", 1, |api, args| async move {
        Ok(api.drop_pooled(Command::DropTransaction(args.required(0)?)).await?.pop())
    });
    registry.wait("hardhat_dropTransaction", 1, |api, args| async move {
        let dropped = api.drop_pooled(Command::DropTransaction(args.required(0)?)).await?;
        Ok(!dropped.is_empty())
    });
    let all = &["anvil_dropAllTransactions", "hardhat_dropAllTransactions", "debug_clearTxpool"];
    register_aliases(registry, all, 0, |api, _| async move {
        api.drop_pooled(Command::DropTransactions(None)).await.map(|_| ())
    });
    let of_sender = &["anvil_removePoolTransactions", "hardhat_removePoolTransactions"];
    register_aliases(registry, of_sender, 1, |api, args| async move {
        api.drop_pooled(Command::DropTransactions(Some(args.required(0)?))).await.map(|_| ())
    });
}

fn register_node(registry: &mut Registry) {
    registry.read("anvil_nodeInfo", 0, |api, _| {
        let (head, spec) = (api.store.head(), api.spec());
        Ok(json!({
            "currentBlockNumber": U64::from(head.number),
            "currentBlockTimestamp": head.timestamp,
            "currentBlockHash": head.hash(),
            "hardFork": format!("{:?}", spec.fork_of(&head)),
            "transactionOrder": "fifo",
            "environment": {
                "baseFee": U256::from(api.next_base_fee().unwrap_or(0)),
                "chainId": spec.chain_id,
                "gasLimit": U64::from(api.block_gas_limit()),
                "gasPrice": U256::from(u128::from(api.next_base_fee().unwrap_or(0)) + api.suggested_tip()?),
            },
            "forkConfig": { "forkUrl": null, "forkBlockNumber": null, "forkRetryBackoff": null },
        }))
    });
    for name in ["anvil_metadata", "hardhat_metadata"] {
        registry.quick(name, 0, |api, _| {
            let head = api.store.head();
            let development = api.store.development();
            let snapshots = development.moments().map(|(id, moment)| {
                let (number, hash) = moment.block;
                (format!("{id:#x}"), json!([number, hash]))
            });
            Ok(json!({
                "clientVersion": api.client_version,
                "chainId": api.spec().chain_id,
                "instanceId": api.store.identity().cluster_id,
                "latestBlockNumber": head.number,
                "latestBlockHash": head.hash(),
                "forkedNetwork": null,
                "snapshots": snapshots.collect::<serde_json::Map<_, _>>(),
            }))
        });
    }
    for name in ["anvil_setLoggingEnabled", "hardhat_setLoggingEnabled"] {
        // The node's log is its operator's.
        registry.quick(name, 1, |_, args| args.required::<bool>(0).map(|_| ()));
    }
    for name in ["anvil_setMinGasPrice", "hardhat_setMinGasPrice"] {
        registry.quick(name, 1, move |_, _| -> RpcResult<()> {
            let text = format!("{name} is not supported when EIP-1559 is active");
            Err(RpcError::invalid_params(text))
        });
    }
    for name in ["anvil_setChainId", "hardhat_setChainId"] {
        registry.quick(name, 1, |api, args| match args.quantity(0)? {
            id if id == api.spec().chain_id => Ok(()),
            _ => Err(RpcError::invalid_params(
                "the chain id is part of the genesis: start the node with --chain-id",
            )),
        });
    }
    for name in ["anvil_setRpcUrl", "hardhat_setRpcUrl"] {
        registry.quick(name, 1, |_, _| -> RpcResult<()> { Err(fork_error()) });
    }
}

impl Api {
    pub(crate) fn development(&self) -> RpcResult<&DevelopmentSource> {
        let missing = || RpcError::new(INTERNAL, "this chain is not for development");
        self.development.as_ref().ok_or_else(missing)
    }

    /// Has the cluster carry out a command; this node has applied it when this returns.
    async fn develop(&self, command: Command) -> RpcResult<Outcome> {
        match (self.development()?.carry_out)(command).await {
            Ok(Outcome::Refused(reason)) => Err(RpcError::invalid_params(reason)),
            Ok(outcome) => Ok(outcome),
            Err(error) => Err(error.into()),
        }
    }

    async fn set(&self, control: Control) -> RpcResult<()> {
        self.develop(Command::Set(control)).await.map(drop)
    }

    async fn edit(&self, edits: Vec<AccountEdit>) -> RpcResult<()> {
        self.develop(Command::Edit(edits)).await.map(drop)
    }

    /// Makes blocks at once. Returns their numbers.
    async fn mine(&self, blocks: u64, interval: Option<u64>) -> RpcResult<std::ops::Range<u64>> {
        if blocks == 0 {
            return Ok(0..0);
        }
        match self.develop(Command::Mine { blocks, interval }).await? {
            Outcome::Mining { until } => Ok((until + 1).saturating_sub(blocks)..until + 1),
            other => Err(outcome_error(&other)),
        }
    }

    /// `evm_mine`: a time for the first block, or an object with that and a number of blocks.
    async fn mine_with(&self, args: &Args) -> RpcResult<std::ops::Range<u64>> {
        let (mut timestamp, mut blocks) = (None, None);
        match args.optional::<Value>(0)? {
            Some(Value::Object(_)) => {
                let options: MineOptions = args.required(0)?;
                (timestamp, blocks) = (quantity(options.timestamp)?, quantity(options.blocks)?);
            }
            Some(_) => timestamp = args.optional_quantity(0)?,
            None => {}
        }
        if let Some(timestamp) = timestamp.filter(|timestamp| *timestamp > 0) {
            self.set(Control::NextTimestamp(timestamp)).await?;
        }
        self.mine(blocks.unwrap_or(1), None).await
    }

    async fn drop_pooled(&self, command: Command) -> RpcResult<Vec<B256>> {
        match self.develop(command).await? {
            Outcome::Dropped(hashes) => Ok(hashes),
            other => Err(outcome_error(&other)),
        }
    }

    /// The chain's clock, seconds since 1970.
    fn chain_seconds(&self) -> RpcResult<u64> {
        let now_ms = (self.development()?.clock)();
        Ok((self.store.development().controls.time_ms(now_ms) / 1000).max(0) as u64)
    }

    /// Whether a transaction of a development chain makes a block at once.
    pub(crate) fn makes_instant_blocks(&self) -> bool {
        let pace = self.development.as_ref().map(|development| (development.pace)());
        pace.is_some_and(|pace| pace.block_time_ms == 0 && !pace.on_demand)
    }

    /// Whether clients may send transactions of an account without its key.
    pub(crate) fn impersonates(&self, address: &Address) -> bool {
        self.development.is_some() && self.store.development().controls.impersonates(address)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MineOptions {
    timestamp: Option<Value>,
    blocks: Option<Value>,
}

fn quantity(value: Option<Value>) -> RpcResult<Option<u64>> {
    value.map_or(Ok(None), |value| Args::of(vec![value]).optional_quantity(0))
}

/// One address or several.
fn addresses(args: &Args, index: usize) -> RpcResult<Vec<Address>> {
    match args.required::<Value>(index)? {
        Value::Array(_) => args.required(index),
        _ => Ok(vec![args.required(index)?]),
    }
}

/// Goes back to block 0 by `command`, unless the argument asks for a fork.
async fn reset(api: Arc<Api>, args: Args, command: Command) -> RpcResult<()> {
    if asks_for_fork(&args.optional(0)?.unwrap_or_default()) {
        return Err(fork_error());
    }
    api.develop(command).await.map(drop)
}

/// Takes the last blocks back and makes as many others: a number of blocks, and pairs of a transaction and the new block that it
/// goes into, counted from 0.
async fn reorganise(api: Arc<Api>, args: Args) -> RpcResult<()> {
    let (depth, transactions) = match args.required::<Value>(0)? {
        Value::Object(mut options) => {
            let depth = quantity(options.remove("depth"))?.unwrap_or(1);
            (depth, options.remove("txBlockPairs").unwrap_or(json!([])))
        }
        _ => (args.quantity(0)?, args.optional(1)?.unwrap_or(json!([]))),
    };
    let pairs: Vec<(Value, u64)> = serde_json::from_value(transactions)
        .map_err(|error| RpcError::invalid_argument(1, error))?;
    if let Some((_, block)) = pairs.iter().find(|(_, block)| *block >= depth) {
        let text = format!("block {block} is not among the {depth} new ones, counted from 0");
        return Err(RpcError::new(INVALID_PARAMS, text));
    }
    let (head, was_instant) = (api.store.head().hash(), api.makes_instant_blocks());
    api.set(Control::Automine(false)).await?;
    let made = async {
        api.develop(Command::Rollback { depth }).await?;
        // So that the new blocks are others, whatever they hold.
        api.set(Control::NextPrevRandao(head)).await?;
        for block in 0..depth {
            for (transaction, _) in pairs.iter().filter(|(_, at)| *at == block) {
                match transaction {
                    Value::String(_) => {
                        let raw = Args::of(vec![transaction.clone()]).required(0)?;
                        api.submit(raw).await?;
                    }
                    request => drop(api.send(Args::of(vec![request.clone()]), true).await?),
                }
            }
            if !pairs.is_empty() {
                api.mine(1, None).await?;
            }
        }
        if pairs.is_empty() {
            api.mine(depth, None).await?;
        }
        RpcResult::Ok(())
    };
    let made = made.await;
    if was_instant {
        api.set(Control::Automine(true)).await?;
    }
    made
}

/// Milliseconds between blocks. anvil's clients name seconds, Hardhat's milliseconds, which are never so few.
fn interval_ms(value: Value) -> RpcResult<u64> {
    const SECONDS_MAX: u64 = 1000;
    if let Value::Array(range) = &value {
        // Hardhat chooses a time between the two.
        let longest = range.iter().filter_map(Value::as_u64).max();
        return longest.ok_or_else(|| RpcError::invalid_argument(0, "not a range of numbers"));
    }
    let interval = quantity(Some(value))?.unwrap_or(0);
    Ok(if interval < SECONDS_MAX { interval * 1000 } else { interval })
}

/// Whether the argument of a reset names another chain to go on from.
fn asks_for_fork(options: &Value) -> bool {
    let forking = options.get("forking").unwrap_or(options);
    let is_named = |name| forking.get(name).is_some_and(|value: &Value| !value.is_null());
    is_named("jsonRpcUrl") || is_named("blockNumber")
}

fn fork_error() -> RpcError {
    RpcError::invalid_params("this node has a chain of its own: it cannot fork another one")
}

fn outcome_error(outcome: &Outcome) -> RpcError {
    RpcError::new(INTERNAL, format!("unexpected outcome: {outcome:?}"))
}

impl From<DevelopmentError> for RpcError {
    fn from(error: DevelopmentError) -> Self {
        Self::new(UNAVAILABLE, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_seconds_or_milliseconds() {
        let rows = [
            (json!(1), 1000),
            (json!("0x5"), 5000),
            (json!(0), 0),
            (json!(2000), 2000),
            (json!([3000, 6000]), 6000),
        ];
        for (value, expected) in rows {
            assert_eq!(interval_ms(value).expect("a number"), expected);
        }
        assert!(interval_ms(json!([])).is_err() && interval_ms(json!("soon")).is_err());
    }

    #[test]
    fn a_reset_without_a_fork_is_one() {
        let rows = [
            (json!(null), false),
            (json!({ "forking": { "blockNumber": null } }), false),
            (json!({ "forking": { "jsonRpcUrl": "http://127.0.0.1:1" } }), true),
            (json!({ "blockNumber": 7 }), true),
        ];
        for (options, expected) in rows {
            assert_eq!(asks_for_fork(&options), expected, "{options}");
        }
    }
}
