//! `blockraft-bench load`: sends transfers at a steady rate until it is stopped, so that the live
//! page, a dashboard or a failure drill has activity to show.

use crate::{
    accounts::{DEV_ACCOUNT_COUNT, senders},
    generate::transfer,
    http::Endpoint,
    output::Format,
    send::{
        lane::{Load, Verdict},
        report::Latency,
        run_lanes,
        watch::AnyNode,
    },
    workload::SignedTx,
};
use alloy_primitives::U64;
use alloy_signer_local::PrivateKeySigner;
use anyhow::ensure;
use clap::Args;
use serde_json::json;
use std::{
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

/// Duration of the load for which transactions are signed at once.
const ROUND: Duration = Duration::from_secs(10);
/// Delay before the next attempt when no node responds.
const PAUSE: Duration = Duration::from_secs(1);
/// Number of receivers. It is small, so that the state does not grow.
const RECEIVER_COUNT: u64 = 1_000;

/// Sends transfers of the development accounts at a steady rate.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoadArgs {
    /// Where to send; repeat it to spread the load over nodes.
    #[arg(long, default_value = "http://127.0.0.1:8545")]
    rpc_url: Vec<Endpoint>,
    /// Transactions a second.
    #[arg(long, default_value_t = 50.0)]
    tps: f64,
    /// Seconds until it ends; for ever when absent.
    #[arg(long)]
    seconds: Option<u64>,
}

/// Runs the command. Returns false if a transaction was refused.
pub(crate) async fn run(args: &LoadArgs, format: Format) -> anyhow::Result<bool> {
    ensure!(args.tps > 0.0 && args.tps <= 100_000.0, "--tps must be above 0 and at most 100000");
    let signers = senders(DEV_ACCOUNT_COUNT);
    let mut node = AnyNode::new(&args.rpc_url);
    let deadline = args.seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let mut is_clean = true;
    loop {
        let round_duration = deadline.map_or(ROUND, |deadline| {
            deadline.saturating_duration_since(Instant::now()).min(ROUND)
        });
        if round_duration.is_zero() {
            return Ok(is_clean);
        }
        let count = (args.tps * round_duration.as_secs_f64()).ceil() as u64;
        let txs = match sign(&mut node, &signers, count).await {
            Ok(txs) => txs,
            Err(error) => {
                format.note(format_args!("{error:#}"));
                node.rotate();
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let start = Instant::now();
        let load = Arc::new(Load {
            txs,
            endpoints: args.rpc_url.clone(),
            batch: 1,
            tps: Some(args.tps),
            start,
            deadline: start + 3 * ROUND,
            stop: AtomicBool::new(false),
        });
        let sent = run_lanes(&load, signers.len()).await.sent;
        let acks = sent.iter().filter(|sent| sent.verdict != Verdict::Unanswered);
        let latency = Latency::of(acks.map(|sent| sent.until_us.saturating_sub(sent.from_us)));
        let refused =
            sent.iter().filter(|sent| matches!(sent.verdict, Verdict::Rejected(_))).count();
        is_clean &= refused == 0;
        format.note(format_args!("{} sent, {refused} refused, answers {latency}", sent.len()));
    }
}

/// Signs the next transfers, using the accounts round-robin.
async fn sign(
    node: &mut AnyNode,
    signers: &[PrivateKeySigner],
    count: u64,
) -> anyhow::Result<Vec<SignedTx>> {
    let chain_id: U64 = node.client().call("eth_chainId", json!([])).await?;
    let accounts = signers.iter().map(|signer| json!([signer.address(), "pending"])).collect();
    let nonces: Vec<U64> = node.client().batch("eth_getTransactionCount", accounts).await?;
    let senders = signers.len() as u64;
    let signed = (0..count).map(|index| {
        let sender = (index % senders) as usize;
        let nonce = nonces[sender].to::<u64>() + index / senders;
        transfer(&signers[sender], chain_id.to(), nonce, index % RECEIVER_COUNT)
    });
    Ok(signed.collect())
}
