//! Test methods that set up chain state (`evm_…`, `anvil_…`, `hardhat_…`). Only development chains
//! have them. Parameters and results follow anvil. Where Hardhat's differ, both forms are accepted.

use super::{
    chain_commands::{
        chain_time_seconds, drop_pooled_transactions, edit_accounts, execute_dev_command,
        mine_blocks, set_dev_control, set_interval_mining, unexpected_outcome_error,
    },
    contract_names, erc20_tokens, faucet, fork_reset,
    load_pause::{PauseProgress, with_instant_blocks_paused},
    node_metadata, state_dump, state_load, tenderly,
};
use crate::chain_commands::OneOrMoreAddresses;
use alloy_primitives::{Address, B256, Bytes, U64, U256};
use blockraft_api::Quantity;
use blockraft_primitives::{
    AccountEdit, DevelopmentCommand as Command, DevelopmentCommandOutcome as Outcome,
    DevelopmentControlChange,
};
use blockraft_rpc::extension::{
    FreeFormParam, FreeTextParam, FromParams, IgnoredParam, LOCAL_READ, MethodRegistry,
    NODE_SIGNED_SUBMISSION, RpcApi, RpcError, RpcMethodNames, RpcMethodThreadPolicy, RpcParam,
    RpcResult, TEST_COMMAND, TEST_READ, TransactionArgs, parse_storage_slot, to_rpc_block,
};
use blockraft_rpc_transport::error_objects::UNAVAILABLE_CODE;
use futures::future::BoxFuture;
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::{Value, value::RawValue};
use std::sync::Arc;

pub(crate) fn register(module: &mut MethodRegistry) {
    register_account_methods(module);
    register_block_methods(module);
    register_time_methods(module);
    register_pool_methods(module);
    node_metadata::register(module);
    module.add(
        RpcMethodThreadPolicy::Scan,
        ["anvil_dumpState", "hardhat_dumpState"],
        TEST_READ,
        |api, _: (IgnoredParam,)| state_dump::dump_state(api),
    );
    module.add_async(
        ["anvil_loadState", "hardhat_loadState"],
        TEST_COMMAND,
        state_load::load_state,
    );
    tenderly::register(module);
    erc20_tokens::register(module);
    contract_names::register(module);
    faucet::register(module);
    register_replay_methods(module);
}

/// Registers a test method that changes one setting of a development chain, and returns `null`.
fn add_control_setter<P: FromParams + 'static>(
    module: &mut MethodRegistry,
    names: impl RpcMethodNames,
    control: fn(P) -> DevelopmentControlChange,
) {
    module.add_async(names, TEST_COMMAND, move |api, params| set_control(api, control(params)));
}

fn register_replay_methods(module: &mut MethodRegistry) {
    module.add(
        RpcMethodThreadPolicy::Scan,
        "blockraft_replayUpload",
        TEST_COMMAND,
        |api, (Quantity(offset), chunk): (Quantity, Bytes)| {
            api.development_backend()?
                .upload_replay_chunk(offset as usize, &chunk)
                .map_err(RpcError::server)
        },
    );
    module.add_async("blockraft_replayBlock", TEST_COMMAND, |api, (hash,): (B256,)| async move {
        api.development_backend()?.replay_uploaded_block(hash).await.map_err(RpcError::server)
    });
}

/// The parameters of the methods that change balances: the accounts, and an amount in wei.
type BalanceParams = (OneOrMoreAddresses, FreeTextParam<U256>);

/// Logs the edits of one call, or of neighbouring calls in a batch.
fn apply_edits(api: Arc<RpcApi>, edits: Vec<AccountEdit>) -> BoxFuture<'static, RpcResult<()>> {
    Box::pin(async move { edit_accounts(&api, edits).await })
}

fn register_account_methods(module: &mut MethodRegistry) {
    let names = ["anvil_setBalance", "hardhat_setBalance", "evm_setAccountBalance"];
    module.add_account_edit(names, None, apply_edits, |(addresses, balance): BalanceParams| {
        let edit =
            |address| AccountEdit { address, balance: Some(balance.0), ..AccountEdit::default() };
        Ok(addresses.0.into_iter().map(edit).collect())
    });
    let names = ["anvil_addBalance", "hardhat_addBalance"];
    module.add_account_edit(names, None, apply_edits, |(addresses, amount): BalanceParams| {
        let edit = |address| AccountEdit { address, earned: amount.0, ..AccountEdit::default() };
        Ok(addresses.0.into_iter().map(edit).collect())
    });
    let names = ["anvil_setNonce", "hardhat_setNonce", "evm_setAccountNonce"];
    module.add_account_edit(names, None, apply_edits, |(address, nonce): (Address, Quantity)| {
        Ok(vec![AccountEdit { address, nonce: Some(nonce.0), ..AccountEdit::default() }])
    });
    let names = ["anvil_setCode", "hardhat_setCode", "evm_setAccountCode"];
    module.add_account_edit(names, None, apply_edits, |(address, code): (Address, String)| {
        let code = code.parse::<Bytes>().map_err(|error| RpcError::invalid_argument(1, error))?;
        Ok(vec![AccountEdit { address, code: Some(code), ..AccountEdit::default() }])
    });
    let names = ["anvil_setStorageAt", "hardhat_setStorageAt", "evm_setAccountStorageAt"];
    module.add_account_edit(
        names,
        Some(true),
        apply_edits,
        |(address, slot, value): (Address, U256, U256)| {
            let storage = vec![(slot, value)];
            Ok(vec![AccountEdit { address, storage, ..AccountEdit::default() }])
        },
    );
    let names = ["anvil_impersonateAccount", "hardhat_impersonateAccount"];
    add_control_setter(module, names, |(address,): (Address,)| {
        DevelopmentControlChange::Impersonation(address, true)
    });
    let names = ["anvil_stopImpersonatingAccount", "hardhat_stopImpersonatingAccount"];
    add_control_setter(module, names, |(address,): (Address,)| {
        DevelopmentControlChange::Impersonation(address, false)
    });
    module.add_async(
        "eth_sendUnsignedTransaction",
        NODE_SIGNED_SUBMISSION,
        |api, (request,): (TransactionArgs,)| async move { api.sign_and_send(request, true).await },
    );
    let names = ["anvil_autoImpersonateAccount", "hardhat_autoImpersonateAccount"];
    add_control_setter(module, names, |(enabled,): (bool,)| {
        DevelopmentControlChange::ImpersonateAll(enabled)
    });
}

fn register_block_methods(module: &mut MethodRegistry) {
    module.add_async("evm_mine", TEST_COMMAND, |api, (options,): (MineOptions,)| async move {
        match mine_with_options(&api, options).await {
            Ok(_) => Ok("0x0"),
            Err(error) => Err(explain_mining_timeout(api, error).await),
        }
    });
    let names = ["anvil_mine_detailed", "evm_mine_detailed"];
    module.add_async(names, TEST_COMMAND, |api, (options,): (MineOptions,)| async move {
        let numbers = mine_with_options(&api, options).await?;
        let reader = api.clone();
        let block = move |number: u64| {
            Ok(reader.store.block(number)?.map(|block| to_rpc_block(&block, true)))
        };
        api.workers.run_read(move || numbers.map(block).collect::<RpcResult<Vec<_>>>()).await
    });
    module.add_async("anvil_mine", TEST_COMMAND, mine_at_intervals);
    module.add_async(
        "hardhat_mine",
        TEST_COMMAND,
        |api, (blocks, interval): MineParams| async move {
            let blocks = blocks.map_or(1, u64::from);
            let interval = interval.map_or(1, u64::from);
            // On Hardhat the first block also has a later timestamp than its parent.
            let lag_seconds = api
                .store
                .head()
                .timestamp
                .saturating_add(1)
                .saturating_sub(chain_time_seconds(&api)?);
            if lag_seconds > 0 && blocks > 0 && interval > 0 {
                set_dev_control(&api, DevelopmentControlChange::IncreaseTime(lag_seconds)).await?;
            }
            mine_blocks(&api, blocks, (interval > 0).then_some(interval)).await.map(drop)
        },
    );
    module.add_async(["evm_snapshot", "anvil_snapshot"], TEST_COMMAND, |api, ()| async move {
        match execute_dev_command(&api, Command::Snapshot).await? {
            Outcome::Snapshot(id) => Ok(U64::from(id)),
            other => Err(unexpected_outcome_error(&other)),
        }
    });
    module.add_async(
        ["evm_revert", "anvil_revert"],
        TEST_COMMAND,
        |api, (Quantity(id),): (Quantity,)| async move {
            Ok(execute_dev_command(&api, Command::Revert(id)).await? != Outcome::NoSnapshot)
        },
    );
    let names = ["anvil_rollback", "hardhat_rollback"];
    module.add_async(names, TEST_COMMAND, |api, (depth,): (Option<Quantity>,)| async move {
        execute_dev_command(&api, Command::Rollback { depth: depth.map_or(1, u64::from) })
            .await
            .map(drop)
    });
    module.add_async("debug_setHead", TEST_COMMAND, set_head);
    module.add_async(["anvil_reorg", "hardhat_reorg"], TEST_COMMAND, reorg);
    fork_reset::register(module);
    add_control_setter(module, "blockraft_orderByTip", |(enabled,): (bool,)| {
        DevelopmentControlChange::OrderByTip(enabled)
    });
    module.add_async("blockraft_markStart", TEST_COMMAND, |api, ()| async move {
        execute_dev_command(&api, Command::MarkStart).await.map(drop)
    });
    let names = ["evm_setAutomine", "anvil_setAutomine"];
    add_control_setter(module, names, |(enabled,): (bool,)| {
        DevelopmentControlChange::Automine(enabled)
    });
    module.add_async(
        "anvil_setIntervalMining",
        TEST_COMMAND,
        |api, (AnvilMiningInterval(ms),)| async move { set_interval_mining(&api, ms).await },
    );
    module.add_async(
        "evm_setIntervalMining",
        TEST_COMMAND,
        |api, (HardhatMiningInterval(ms),): (HardhatMiningInterval,)| async move {
            set_interval_mining(&api, ms).await
        },
    );
    let names = ["anvil_getAutomine", "hardhat_getAutomine"];
    module.add(RpcMethodThreadPolicy::Inline, names, LOCAL_READ, |api, ()| {
        Ok(api.makes_instant_blocks())
    });
    module.add(
        RpcMethodThreadPolicy::Inline,
        ["anvil_getIntervalMining", "hardhat_getIntervalMining"],
        LOCAL_READ,
        |api, ()| {
            let block_time_ms = api.development_backend()?.block_timing().block_time_ms;
            Ok((block_time_ms > 0).then(|| block_time_ms.div_ceil(1000)))
        },
    );
    let names = ["anvil_setNextBlockBaseFeePerGas", "hardhat_setNextBlockBaseFeePerGas"];
    add_control_setter(module, names, |(Quantity(base_fee),): (Quantity,)| {
        DevelopmentControlChange::NextBaseFee(base_fee)
    });
    let names = ["anvil_setPrevRandao", "hardhat_setPrevRandao", "anvil_setNextBlockPrevRandao"];
    module.add_async(names, TEST_COMMAND, |api, (value,): (String,)| async move {
        set_dev_control(
            &api,
            DevelopmentControlChange::NextPrevRandao(parse_storage_slot(&value)?.into()),
        )
        .await
    });
    add_control_setter(module, "anvil_setNextBlockParentBeaconBlockRoot", |(root,): (B256,)| {
        DevelopmentControlChange::NextBeaconRoot(root)
    });
    let names = ["anvil_setCoinbase", "hardhat_setCoinbase"];
    add_control_setter(module, names, |(address,): (Address,)| {
        DevelopmentControlChange::FeeRecipient(address)
    });
    let names = ["evm_setBlockGasLimit", "anvil_setBlockGasLimit"];
    module.add_async(names, TEST_COMMAND, |api, (Quantity(gas),): (Quantity,)| async move {
        set_dev_control(&api, DevelopmentControlChange::GasLimit(gas)).await?;
        Ok(true)
    });
}

fn register_time_methods(module: &mut MethodRegistry) {
    let names = ["evm_increaseTime", "anvil_increaseTime"];
    module.add_async(names, TEST_COMMAND, |api, (Quantity(seconds),): (Quantity,)| async move {
        set_dev_control(&api, DevelopmentControlChange::IncreaseTime(seconds)).await?;
        Ok((api.store.development_state().controls.time_offset_ms + 500).div_euclid(1000))
    });
    let names = ["evm_setNextBlockTimestamp", "anvil_setNextBlockTimestamp"];
    add_control_setter(module, names, |(Quantity(timestamp),): (Quantity,)| {
        DevelopmentControlChange::NextTimestamp(timestamp)
    });
    let names = ["evm_setTime", "anvil_setTime"];
    module.add_async(names, TEST_COMMAND, |api, (Quantity(time),): (Quantity,)| async move {
        /// The highest timestamp parameter that is interpreted as seconds. A higher one is in
        /// milliseconds, as in Ganache.
        const UNIX_SECONDS_MAX: u64 = 100_000_000_000;
        let time = if time > UNIX_SECONDS_MAX { time / 1000 } else { time };
        let before = chain_time_seconds(&api)?;
        let last = api.store.head().timestamp;
        if time < last && !api.chain_spec().rules().allows_past_timestamps {
            let text = format!(
                "time {time} is before the latest block's timestamp {last}: choose a later time, \
                 or use `blockraft anvil`, which can move time backwards"
            );
            return Err(RpcError::invalid_params(text));
        }
        set_dev_control(&api, DevelopmentControlChange::Time(time)).await?;
        Ok(time.saturating_sub(before))
    });
    add_control_setter(module, "anvil_setBlockTimestampInterval", |(seconds,): (Quantity,)| {
        DevelopmentControlChange::TimestampInterval(Some(seconds.0))
    });
    module.add_async("anvil_removeBlockTimestampInterval", TEST_COMMAND, |api, ()| async move {
        let had_interval = api.store.development_state().controls.timestamp_interval.is_some();
        set_dev_control(&api, DevelopmentControlChange::TimestampInterval(None)).await?;
        Ok(had_interval)
    });
    module.add(RpcMethodThreadPolicy::Read, "anvil_getGenesisTime", LOCAL_READ, |api, ()| {
        Ok(Some(api.store.genesis().header.timestamp))
    });
}

fn register_pool_methods(module: &mut MethodRegistry) {
    module.add_async("anvil_dropTransaction", TEST_COMMAND, |api, (hash,): (B256,)| async move {
        Ok(drop_pooled_transactions(&api, Command::DropTransaction(hash)).await?.pop())
    });
    module.add_async("hardhat_dropTransaction", TEST_COMMAND, |api, (hash,): (B256,)| async move {
        Ok(!drop_pooled_transactions(&api, Command::DropTransaction(hash)).await?.is_empty())
    });
    let names = ["anvil_dropAllTransactions", "hardhat_dropAllTransactions", "debug_clearTxpool"];
    module.add_async(names, TEST_COMMAND, |api, ()| async move {
        drop_pooled_transactions(&api, Command::DropTransactions(None)).await.map(drop)
    });
    let names = ["anvil_removePoolTransactions", "hardhat_removePoolTransactions"];
    module.add_async(names, TEST_COMMAND, |api, (sender,): (Address,)| async move {
        drop_pooled_transactions(&api, Command::DropTransactions(Some(sender))).await.map(drop)
    });
}

/// `anvil_mine`: mines blocks at a fixed time interval, which also applies before the first
/// block.
async fn mine_spaced_blocks(api: &RpcApi, (blocks, interval): MineParams) -> RpcResult<()> {
    let blocks = blocks.map_or(1, u64::from);
    let Some(interval) = interval.map(u64::from).filter(|interval| *interval > 0 && blocks > 0)
    else {
        return mine_blocks(api, blocks, None).await.map(drop);
    };
    let has_fixed_interval = api.store.development_state().controls.timestamp_interval.is_some();
    if has_fixed_interval && api.rules.prefers_fixed_timestamp_interval {
        // The fixed timestamp interval takes precedence, so only the clock is advanced.
        set_dev_control(
            api,
            DevelopmentControlChange::IncreaseTime(interval.saturating_mul(blocks)),
        )
        .await?;
        return mine_blocks(api, blocks, None).await.map(drop);
    }
    set_dev_control(api, DevelopmentControlChange::IncreaseTime(interval)).await?;
    mine_blocks(api, blocks, Some(interval)).await.map(drop)
}

async fn mine_with_options(
    api: &RpcApi,
    MineOptions { timestamp, blocks }: MineOptions,
) -> RpcResult<std::ops::Range<u64>> {
    if let Some(timestamp) = timestamp.filter(|timestamp| *timestamp > 0) {
        set_dev_control(api, DevelopmentControlChange::NextTimestamp(timestamp)).await?;
    }
    mine_blocks(api, blocks.unwrap_or(1), None).await
}

/// Changes one setting of a development chain with [`set_dev_control`]. As a function, it
/// gives one future type to all methods of [`add_control_setter`].
async fn set_control(api: Arc<RpcApi>, control: DevelopmentControlChange) -> RpcResult<()> {
    set_dev_control(&api, control).await
}

/// Serves `anvil_mine`, which mines a number of blocks at a fixed time interval.
pub(super) async fn mine_at_intervals(api: Arc<RpcApi>, params: MineParams) -> RpcResult<()> {
    match mine_spaced_blocks(&api, params).await {
        Ok(()) => Ok(()),
        Err(error) => Err(explain_mining_timeout(api, error).await),
    }
}

/// Replaces the timeout error of a mining request with its cause, if the next block cannot be
/// built.
async fn explain_mining_timeout(api: Arc<RpcApi>, error: RpcError) -> RpcError {
    if !error.is_command_not_applied() {
        return error;
    }
    match api.workers.clone().run_read(move || api.pending_block()).await {
        Ok(_) => error,
        Err(cause) => RpcError::server(format!("the next block cannot be built: {cause}")),
    }
}

/// The parameters of `anvil_mine` and `hardhat_mine`: a number of blocks, and the seconds between
/// them.
pub(super) type MineParams = (Option<Quantity>, Option<Quantity>);

/// The parameter of `evm_mine`: a time for the first block, or an object with that and a number of
/// blocks.
struct MineOptions {
    timestamp: Option<u64>,
    blocks: Option<u64>,
}

impl RpcParam for MineOptions {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        #[derive(Deserialize)]
        struct MineOptionsObject {
            timestamp: Option<Quantity>,
            blocks: Option<Quantity>,
        }
        let MineOptionsObject { timestamp, blocks } = if json.starts_with('{') {
            RpcParam::decode(index, json)?
        } else {
            MineOptionsObject { timestamp: RpcParam::decode(index, json)?, blocks: None }
        };
        Ok(Self { timestamp: timestamp.map(u64::from), blocks: blocks.map(u64::from) })
    }
}

/// The first parameter of `anvil_reorg`: the depth, or an object with that and the transactions of
/// the new blocks.
struct ReorgOptions {
    depth: u64,
    transactions: Option<ReorgTxBlockPairs>,
}

impl RpcParam for ReorgOptions {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        if !json.starts_with('{') {
            return Ok(Self { depth: Quantity::decode(index, json)?.0, transactions: None });
        }
        #[derive(Deserialize)]
        struct ReorgOptionsObject {
            depth: Option<Quantity>,
            #[serde(rename = "txBlockPairs", alias = "tx_block_pairs")]
            transactions: Option<ReorgTxBlockPairs>,
        }
        let ReorgOptionsObject { depth, transactions } = RpcParam::decode(index, json)?;
        Ok(Self { depth: depth.map_or(1, u64::from), transactions })
    }
}

/// A transaction for one of a reorg's new blocks: an unsigned request, or a signed raw transaction.
#[derive(Clone)]
enum ReorgTransaction {
    Request(Box<TransactionArgs>),
    Raw(Bytes),
}

/// The transactions of a reorg, each with the index of its block.
type ReorgTxBlockPairs = Vec<(ReorgTransaction, u64)>;

impl<'de> Deserialize<'de> for ReorgTransaction {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let request = serde_json::from_str(json.get()).map(Self::Request);
        request
            .or_else(|_| serde_json::from_str(json.get()).map(Self::Raw))
            .map_err(|_| D::Error::custom("a transaction request or a signed transaction"))
    }
}

/// Serves `debug_setHead`.
async fn set_head(api: Arc<RpcApi>, (Quantity(number),): (Quantity,)) -> RpcResult<()> {
    // A future block is refused without a log entry, and with geth's error code.
    depth_of_block(&api, number).await?;
    execute_dev_command(&api, Command::RollbackTo { number }).await.map(drop)
}

/// Returns the number of blocks above block `number`, or an error if it is above the head.
async fn depth_of_block(api: &RpcApi, number: u64) -> RpcResult<u64> {
    // A follower may lack the last blocks.
    api.backend
        .read_barrier()
        .await
        .map_err(|error| RpcError::new(UNAVAILABLE_CODE, error.to_string()))?;
    let depth = api.store.head_number().checked_sub(number);
    depth.ok_or_else(|| RpcError::server("not allowed to rewind to a future block"))
}

/// Unwinds the last blocks and mines the same number of replacements. The parameters are the depth
/// and a list of pairs: a transaction and the zero-based index of the new block that includes it.
async fn reorg(
    api: Arc<RpcApi>,
    (options, transactions): (ReorgOptions, Option<ReorgTxBlockPairs>),
) -> RpcResult<()> {
    let depth = options.depth;
    let pairs = options.transactions.or(transactions).unwrap_or_default();
    if let Some((_, block)) = pairs.iter().find(|(_, block)| *block >= depth) {
        let text = format!(
            "block index {block} is out of range: the reorg creates {depth} new blocks, numbered from 0"
        );
        return Err(RpcError::invalid_params(text));
    }
    let head = api.store.head().hash();
    execute_dev_command(&api, Command::Rollback { depth }).await?;

    let progress = PauseProgress::new();
    let mine_replacements = async {
        // Ensure that the new blocks differ from the old ones, even with identical transactions.
        set_dev_control(&api, DevelopmentControlChange::NextPrevRandao(head)).await?;
        for block in 0..depth {
            for (transaction, _) in pairs.iter().filter(|(_, block_index)| *block_index == block) {
                progress.begin_step("submitting a transaction of the reorg");
                match transaction.clone() {
                    ReorgTransaction::Raw(raw) => api.submit_transaction(raw).await?,
                    ReorgTransaction::Request(request) => {
                        let lacks_key = request
                            .fields()
                            .from
                            .is_some_and(|from| api.wallet.signer(from).is_err());
                        api.sign_and_send(*request, lacks_key).await?
                    }
                };
            }
            if !pairs.is_empty() {
                progress.begin_step("mining a block of the reorg");
                mine_blocks(&api, 1, None).await?;
            }
        }
        if pairs.is_empty() {
            mine_blocks(&api, depth, None).await?;
        }
        RpcResult::Ok(())
    };

    let mined = if pairs.is_empty() || !api.makes_instant_blocks() {
        mine_replacements.await
    } else {
        // Otherwise each transaction would get a block of its own.
        with_instant_blocks_paused(&api, &progress, mine_replacements).await
    };
    mined.map_err(|error| {
        error.after_partial_change("the reorg has removed blocks, and has not replaced all")
    })
}

/// The time between blocks in milliseconds, decoded from anvil's seconds. A range can only be
/// Hardhat's, and is in milliseconds.
pub(super) struct AnvilMiningInterval(pub(super) u64);

impl RpcParam for AnvilMiningInterval {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        Ok(Self(if json.starts_with('[') {
            HardhatMiningInterval::decode(index, json)?.0
        } else {
            Quantity::decode(index, json)?.0.min(u32::MAX.into()) * 1000
        }))
    }
}

/// The time between blocks in milliseconds, as Hardhat reads it. viem sends seconds to the same
/// method, so small values are read as seconds.
struct HardhatMiningInterval(u64);

impl RpcParam for HardhatMiningInterval {
    fn decode(index: usize, json: &str) -> RpcResult<Self> {
        const INTERVAL_SECONDS_MAX: u64 = 100;
        if json.starts_with('[') {
            // Hardhat chooses a time between the two.
            let FreeFormParam(range) = FreeFormParam::<Vec<Value>>::decode(index, json)?;
            let longest = range.iter().filter_map(Value::as_u64).max();
            return longest.map(Self).ok_or_else(|| {
                RpcError::invalid_argument(
                    index,
                    "expected a number, or a range as an array of numbers",
                )
            });
        }
        let Quantity(interval) = RpcParam::decode(index, json)?;
        Ok(Self(if interval < INTERVAL_SECONDS_MAX { interval * 1000 } else { interval }))
    }
}

#[cfg(test)]
mod tests;
