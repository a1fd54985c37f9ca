//! Checks that a ready chain includes a valid payment soon after a fault, also if that fault has
//! interrupted the load of a saved state. No client of a chaos run switches mining off.

use super::{
    data_loss_scenarios::wait_until_cluster_settles, fault_injector::FaultInjector,
    report::BlockLivenessReport,
};
use alloy_primitives::{Address, B256, U64, hex};
use anyhow::Context;
use blockraft_harness::{
    cluster_harness::CLUSTER_SETTLE_TIMEOUT, funded_accounts::stress_accounts, genesis::CHAIN_ID,
    rpc::JsonRpcClient, stdout::BenchOutputFormat, workload_generator::sign_value_transfer,
};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// The time after a fault in which a payment must be in a block.
const INCLUSION_DELAY_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TEST_METHOD_INTERVAL: Duration = Duration::from_secs(1);
/// The number of blocks of a load that runs to its end. An interrupted one adds at least as many.
const SHORT_LOAD_BLOCK_COUNT: u64 = 100;
/// The number of blocks of a load that is still running when its member is killed.
const LONG_LOAD_BLOCK_COUNT: u64 = 900_000;
/// The account that another client edits while a payment waits.
const EDITED_ACCOUNT: Address = Address::repeat_byte(0x77);

/// The way in which the load of a saved state ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoadEnding {
    Completed,
    LeaderKilled,
    FollowerKilled,
}

impl LoadEnding {
    fn description(self) -> &'static str {
        match self {
            Self::Completed => "a load of a saved state",
            Self::LeaderKilled => "the death of a leader during its load",
            Self::FollowerKilled => "the death of a follower during its load",
        }
    }
}

impl BlockLivenessReport {
    /// Sends a payment to a member, and records whether a block includes it in time. `cause` names
    /// the fault that has just ended.
    pub(super) async fn check_payment(
        &mut self,
        injector: &FaultInjector,
        member: u64,
        cause: &str,
    ) {
        let started_at = Instant::now();
        let mut client = member_client(injector, member);
        let mut state = "it was not accepted".to_owned();
        let payment = pay(&mut client, &mut state);
        let is_included = timeout(INCLUSION_DELAY_MAX, payment).await.is_ok();

        self.checked_payments += 1;
        if is_included {
            let delay_ms = started_at.elapsed().as_secs_f64() * 1e3;
            self.longest_inclusion_ms = self.longest_inclusion_ms.max(delay_ms);
        } else {
            self.stalls.push(format!(
                "{INCLUSION_DELAY_MAX:?} after {cause}, node {member} has no receipt of a payment: {state}"
            ));
        }
    }

    /// Ends a load in each way, and checks a payment after each. Needs a development chain.
    pub(super) async fn check_loads(
        &mut self,
        injector: &mut FaultInjector,
        format: BenchOutputFormat,
    ) -> anyhow::Result<()> {
        for ending in [LoadEnding::Completed, LoadEnding::LeaderKilled, LoadEnding::FollowerKilled]
        {
            format.print_progress(format_args!("paying after {}", ending.description()));
            self.check_load(injector, ending).await.context(ending.description())?;
        }
        Ok(())
    }

    async fn check_load(
        &mut self,
        injector: &mut FaultInjector,
        ending: LoadEnding,
    ) -> anyhow::Result<()> {
        injector.remove_retired_archives()?;
        let (leader, _) = injector.cluster.wait_for_leader(CLUSTER_SETTLE_TIMEOUT).await?;
        let voter_count = injector.features.voters.len() as u64;
        let follower = leader % voter_count + 1;
        let survivor = follower % voter_count + 1;
        let loader = if ending == LoadEnding::LeaderKilled { leader } else { follower };
        let client = member_client(injector, loader);
        let head = injector.cluster.highest_head_number().await;

        if ending == LoadEnding::Completed {
            let load = load_state(client, head + SHORT_LOAD_BLOCK_COUNT);
            timeout(CLUSTER_SETTLE_TIMEOUT, load).await??;
            self.check_payment(injector, survivor, ending.description()).await;
        } else {
            let cluster = &mut injector.cluster;
            let height = head + SHORT_LOAD_BLOCK_COUNT;
            // The request stays open until the kill, so that the member cannot clean up.
            let mut load = Box::pin(load_state(client, head + LONG_LOAD_BLOCK_COUNT));
            tokio::select! {
                result = &mut load => anyhow::bail!("the load ended before the kill: {result:?}"),
                reached = cluster.wait_for_block_above(height, CLUSTER_SETTLE_TIMEOUT) => reached?,
            }
            cluster.kill_member(loader)?;

            // A restart could cause an election, which would hide a stall.
            tokio::select! {
                () = self.check_payment(injector, survivor, ending.description()) => {}
                () = call_test_methods(member_client(injector, survivor)) => {}
            }
            injector.cluster.start_member(loader)?;
        }
        wait_until_cluster_settles(injector).await.map(drop)
    }
}

fn member_client(injector: &FaultInjector, member: u64) -> JsonRpcClient {
    JsonRpcClient::new(injector.cluster.endpoints().swap_remove(member as usize - 1))
}

/// Loads a state without accounts, which advances the chain to `height`.
async fn load_state(mut client: JsonRpcClient, height: u64) -> anyhow::Result<bool> {
    let state = json!({ "block": { "number": height, "timestamp": 1 }, "accounts": {} });
    client.call("anvil_loadState", json!([hex::encode_prefixed(state.to_string())])).await
}

/// Sends one payment until it is accepted, and waits for its receipt. `state` describes the last
/// attempt.
async fn pay(client: &mut JsonRpcClient, state: &mut String) {
    let hash = loop {
        match send_payment(client).await {
            Ok(hash) => break hash,
            Err(error) => *state = format!("it was refused: {error:#}"),
        }
        sleep(POLL_INTERVAL).await;
    };
    *state = format!("it was accepted as {hash}");

    loop {
        sleep(POLL_INTERVAL).await;
        let receipt = client.call::<Value>("eth_getTransactionReceipt", json!([hash])).await;
        if receipt.is_ok_and(|receipt| !receipt.is_null()) {
            return;
        }
    }
}

/// Calls a test method every second, as the other users of a shared devnet do. Never returns.
async fn call_test_methods(mut client: JsonRpcClient) {
    loop {
        // It may fail during an election. Only the payment is checked.
        let _ = client.call::<Value>("anvil_setBalance", json!([EDITED_ACCOUNT, "0x1"])).await;
        sleep(TEST_METHOD_INTERVAL).await;
    }
}

async fn send_payment(client: &mut JsonRpcClient) -> anyhow::Result<B256> {
    let payer = &stress_accounts(1)[0];
    let account = json!([payer.address(), "pending"]);
    let nonce: U64 = client.call("eth_getTransactionCount", account).await?;
    let tx = sign_value_transfer(payer, CHAIN_ID, nonce.to(), 0);
    client.call("eth_sendRawTransaction", json!([tx.raw])).await
}
