//! The clients of the cluster address in a chaos run: payers that follow `errors.md`, and listeners
//! with filters and subscriptions. One of each kind uses HTTP, and the others share a WebSocket.

use super::{
    address_connection::RecordedClient,
    address_history::{
        AddressHistory, AddressReport, ChainEvent, EventStream, ObservedChain, PaymentOutcome,
    },
    address_readers::{HTTP_READER_COUNT, count_divided_requests, read_in_bursts},
    cluster_address::ClusterAddress,
    fault_plan::{AddressFault, FaultPlanStep},
    feature_selection::{
        ADDRESS_PAYER_COUNT, ChaosClusterFeatures, LOGGER_CALL_GAS_LIMIT, LOGGER_CONTRACT,
    },
    latest_block_reads::BlockReadHistory,
    read_order::MonotonicValue,
};
use crate::{
    cluster_harness::CLUSTER_SETTLE_TIMEOUT, funded_accounts::stress_accounts, genesis::CHAIN_ID,
    http_client::HttpEndpoint, rpc::JsonRpcClient, workload_generator::sign_contract_call,
};
use alloy_primitives::{Address, B256, Bytes, U64};
use alloy_signer_local::PrivateKeySigner;
use anyhow::{Context, ensure};
use jsonrpsee::core::client::SubscriptionClientT;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, sleep_until},
};

/// The interval between a payer's calls, and before a client tries again after an error.
const PAYMENT_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between the polls of a filter.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The gas price of `eth_sendTransaction`, in wei. It is fixed, so that calls are equal.
const GAS_PRICE_WEI: u64 = 100_000_000_000;
/// How long the last payments and events may take to arrive, after the faults have ended.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const SETTLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const HEIGHTS_PER_REQUEST: usize = 50;
/// The number of reads whose order is checked after the faults have ended.
const FINAL_READ_COUNT: usize = 600;

/// The running clients of the cluster address.
#[derive(Debug)]
pub(crate) struct AddressClients {
    history: watch::Sender<AddressHistory>,
    is_stopping: watch::Sender<bool>,
    senders: Vec<Address>,
    payers: JoinSet<()>,
    _listeners: JoinSet<()>,
}

/// The fields of a header, a block or a log that identify it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct EventFields {
    #[serde(alias = "blockHash")]
    hash: B256,
    log_index: Option<U64>,
    #[serde(default)]
    transactions: Vec<TransactionFields>,
}

#[derive(Debug, Deserialize)]
struct TransactionFields {
    hash: B256,
    input: Bytes,
}

impl EventFields {
    fn to_event(&self) -> ChainEvent {
        (self.hash, self.log_index.map(|index| index.to()))
    }
}

/// Impersonates an account. The call is repeated, because signing a long load stalls the members'
/// links just before it.
async fn impersonate(client: &mut RecordedClient, account: Address) -> anyhow::Result<()> {
    let deadline = Instant::now() + CLUSTER_SETTLE_TIMEOUT;
    loop {
        let result = client.call::<Value>("anvil_impersonateAccount", vec![json!(account)]).await;
        if result.is_ok() || Instant::now() >= deadline {
            return result
                .map(drop)
                .context("cannot impersonate the account that sends the test payments");
        }
        sleep(PAYMENT_INTERVAL).await;
    }
}

impl AddressClients {
    /// Starts the clients. On a development chain, equal calls of `eth_sendTransaction` also go to
    /// the address and to two of the `voters` at the same time, as they do behind a balancer.
    pub(crate) async fn start(
        address: &ClusterAddress,
        voters: &[HttpEndpoint],
        features: &ChaosClusterFeatures,
        linearizable_reads: watch::Receiver<BlockReadHistory>,
        is_mixed: bool,
    ) -> anyhow::Result<Self> {
        let mut http = RecordedClient::new(address.endpoint.clone(), address.pauses.subscribe());
        let socket = http.over_websocket();
        http.history.send_modify(|history| {
            history.is_mixed = is_mixed;
            history.order.is_suspended = is_mixed;
        });
        // The first account is the harness's own.
        let keys = stress_accounts(1 + ADDRESS_PAYER_COUNT).split_off(1);
        let senders: Vec<_> = keys.iter().map(PrivateKeySigner::address).collect();
        let is_stopping = watch::Sender::new(false);

        let mut payers = JoinSet::new();
        let mut listeners = JoinSet::new();
        for (client, key) in [&http, &socket].into_iter().zip(keys) {
            payers.spawn(send_raw_payments(client.clone(), key, is_stopping.subscribe()));
        }
        for has_logs in [false, true] {
            listeners.spawn(poll_filter(http.clone(), has_logs));
            listeners.spawn(poll_filter(socket.clone(), has_logs));
            listeners.spawn(follow_subscription(socket.clone(), has_logs));
        }

        let mut values = vec![MonotonicValue::BlockNumber, MonotonicValue::LatestNonce(senders[1])];
        // The pool of a followed chain is its upstream's.
        if !features.follows {
            values.extend(senders[..2].iter().copied().map(MonotonicValue::PendingNonce));
        }
        let origin = Instant::now();
        for client in [&http; HTTP_READER_COUNT].into_iter().chain([&socket]) {
            listeners.spawn(read_in_bursts(client.clone(), values.clone(), origin));
        }
        listeners.spawn(count_divided_requests(address.endpoint.clone(), http.history.clone()));
        listeners.spawn(record_majorities(linearizable_reads, http.history.clone()));

        if features.has_reverts {
            let sender = senders[ADDRESS_PAYER_COUNT - 1];
            impersonate(&mut http, sender).await?;
            let direct = voters.iter().rev().take(2).map(|voter| http.over_http(voter.clone()));
            let started_at = Instant::now();
            for client in direct.chain([http.clone(), socket]) {
                payers.spawn(send_equal_calls(client, sender, started_at, is_stopping.subscribe()));
            }
        }
        Ok(Self { history: http.history, is_stopping, senders, payers, _listeners: listeners })
    }

    /// Records that a step of faults begins, and whether a member runs an earlier release during
    /// it.
    pub(crate) fn begin_step(&self, step: &FaultPlanStep, is_mixed: bool) {
        self.history.send_modify(|history| {
            history.is_mixed = is_mixed;
            // Without its links, the forwarder cannot tell that a majority exists.
            history.order.is_suspended =
                is_mixed || step.address_fault == Some(AddressFault::StalledLinks);
        });
    }

    /// Records that the members have recovered from a step of faults.
    pub(crate) fn end_step(&self) {
        self.history.send_modify(|history| history.order.is_suspended = history.is_mixed);
    }

    /// Waits until the order of further reads has been checked, so that no run passes without any.
    /// With `must_divide`, the forwarder must also divide some.
    pub(crate) async fn wait_for_checked_reads(&self, must_divide: bool) -> anyhow::Result<()> {
        let before = self.history.borrow().order.report();
        let deadline = Instant::now() + CLUSTER_SETTLE_TIMEOUT;
        loop {
            sleep(SETTLE_CHECK_INTERVAL).await;
            let now = self.history.borrow().order.report();
            let checked = now.checked - before.checked;
            let divided = now.divided_requests - before.divided_requests;
            if checked >= FINAL_READ_COUNT && (divided > 0 || !must_divide) {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "after the faults, the cluster address served {checked} reads with a majority, and divided {divided}; see forwarder.log"
            );
        }
    }

    /// Stops the clients once their calls have ended, and compares their history with the chain of
    /// `archive`. The cluster must be free of faults.
    pub(crate) async fn finish(mut self, archive: &HttpEndpoint) -> anyhow::Result<AddressReport> {
        self.is_stopping.send_replace(true);
        while let Some(payer) = self.payers.join_next().await {
            payer?;
        }

        let mut client = JsonRpcClient::new(archive.clone())
            .with_extra_headers("x-blockraft-consistency: linearizable\r\n");
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        for sender in &self.senders {
            let tags = || ["latest", "pending"].map(|tag| json!([sender, tag])).to_vec();
            while !client
                .call_batch::<U64>("eth_getTransactionCount", tags())
                .await
                .is_ok_and(|nonces| nonces[0] == nonces[1])
            {
                ensure!(
                    Instant::now() < deadline,
                    "transactions of {sender} are still in the pool after {SETTLE_TIMEOUT:?}"
                );
                sleep(POLL_INTERVAL).await;
            }
        }
        let mut chain = ObservedChain::default();
        extend_chain(&mut chain, &mut client).await?;
        let due_counts = (chain.blocks.len(), chain.logs.len());

        // The listeners get time to reach the last of those events, and may see later ones.
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            sleep(SETTLE_CHECK_INTERVAL).await;
            let history = self.history.borrow().clone();
            extend_chain(&mut chain, &mut client).await?;
            let report = history.compare(&chain, due_counts);
            if report.missed_events == 0 || Instant::now() >= deadline {
                return Ok(report);
            }
        }
    }
}

async fn record_majorities(
    mut linearizable_reads: watch::Receiver<BlockReadHistory>,
    history: watch::Sender<AddressHistory>,
) {
    while linearizable_reads.changed().await.is_ok() {
        history.send_modify(|history| history.order.record_majority(Instant::now()));
    }
}

/// Adds the new blocks of the client's node, with their transactions and the logs of
/// [`LOGGER_CONTRACT`].
async fn extend_chain(chain: &mut ObservedChain, client: &mut JsonRpcClient) -> anyhow::Result<()> {
    let head: U64 = client.call("eth_blockNumber", json!([])).await?;
    let heights: Vec<_> = (chain.blocks.len() as u64 + 1..=head.to()).map(U64::from).collect();
    for heights in heights.chunks(HEIGHTS_PER_REQUEST) {
        let params = heights.iter().map(|height| json!([height, true])).collect();
        for block in client.call_batch::<EventFields>("eth_getBlockByNumber", params).await? {
            chain.blocks.insert(block.to_event(), chain.blocks.len());
            for tx in block.transactions.into_iter().filter(|tx| !tx.input.is_empty()) {
                chain.tx_hashes.insert(tx.hash);
                *chain.payment_counts.entry(tx.input).or_default() += 1;
            }
        }

        let (from, to) = (heights.first(), heights.last());
        let range = json!([{ "address": LOGGER_CONTRACT, "fromBlock": from, "toBlock": to }]);
        for log in client.call::<Vec<EventFields>>("eth_getLogs", range).await? {
            chain.logs.insert(log.to_event(), chain.logs.len());
        }
    }
    Ok(())
}

/// Returns the event that a block hash, a header or a log stands for. Anything else gives an event
/// that is in no chain.
fn to_event(value: Value) -> ChainEvent {
    let fields = if value.is_string() { json!({ "hash": value }) } else { value };
    serde_json::from_value(fields)
        .map_or_else(|_| ChainEvent::default(), |it| EventFields::to_event(&it))
}

/// Returns the call data that marks a sender's payment.
fn payment_marker(sender: Address, number: u64) -> Bytes {
    [&sender[..4], &number.to_be_bytes()].concat().into()
}

/// Makes a call that pays, and returns what its response says about the payment.
async fn pay(client: &mut RecordedClient, method: &str, param: Value) -> PaymentOutcome {
    match client.call(method, vec![param]).await {
        Ok(hash) => PaymentOutcome::Acknowledged(hash),
        Err(error) => PaymentOutcome::of_error(&format!("{error:#}")),
    }
}

fn record_payment(client: &RecordedClient, marker: Bytes, outcome: PaymentOutcome, is_mixed: bool) {
    client.history.send_modify(|history| {
        let calls = history.payments.entry(marker).or_default();
        calls.outcomes.push(outcome);
        calls.is_mixed |= is_mixed;
    });
}

/// Pays with raw transactions. After an unknown outcome it sends the same bytes again, and after an
/// error without effect it signs a new payment with the pending nonce.
async fn send_raw_payments(
    mut client: RecordedClient,
    key: PrivateKeySigner,
    is_stopping: watch::Receiver<bool>,
) {
    let mut nonce = 0;
    let mut number = 0;
    while !*is_stopping.borrow() {
        number += 1;
        let marker = payment_marker(key.address(), number);
        let input = marker.clone();
        let tx = sign_contract_call(
            &key,
            CHAIN_ID,
            nonce,
            LOGGER_CONTRACT,
            input,
            LOGGER_CALL_GAS_LIMIT,
        );
        let is_mixed = client.history.borrow().is_mixed;
        let mut outcome = pay(&mut client, "eth_sendRawTransaction", json!(tx.raw)).await;
        while outcome == PaymentOutcome::Unknown && !*is_stopping.borrow() {
            sleep(PAYMENT_INTERVAL).await;
            // A refusal now describes only this request, and the outcome stays unknown.
            match pay(&mut client, "eth_sendRawTransaction", json!(tx.raw)).await {
                PaymentOutcome::Refused => break,
                repeated => outcome = repeated,
            }
        }
        record_payment(&client, marker, outcome, is_mixed);
        let is_acknowledged = matches!(outcome, PaymentOutcome::Acknowledged(_));
        if is_acknowledged {
            nonce += 1;
            let value = MonotonicValue::PendingNonce(key.address());
            client.history.send_modify(|history| history.order.record_shown(value, nonce));
        }

        sleep(PAYMENT_INTERVAL).await;
        if !is_acknowledged {
            let params = vec![json!(key.address()), json!("pending")];
            let pending = client.call::<U64>("eth_getTransactionCount", params).await;
            nonce = nonce.max(pending.map_or(0, |pending| pending.to()));
        }
    }
}

/// Pays with `eth_sendTransaction`, and never repeats a call. All such payers call at the same
/// times, with the same fields.
async fn send_equal_calls(
    mut client: RecordedClient,
    sender: Address,
    started_at: Instant,
    is_stopping: watch::Receiver<bool>,
) {
    let interval = 2 * PAYMENT_INTERVAL;
    while !*is_stopping.borrow() {
        let round = (started_at.elapsed().as_millis() / interval.as_millis()) as u32 + 1;
        sleep_until((started_at + interval * round).into()).await;
        let marker = payment_marker(sender, round.into());
        let payment = json!({
            "from": sender,
            "to": LOGGER_CONTRACT,
            "data": marker,
            "gas": U64::from(LOGGER_CALL_GAS_LIMIT),
            "gasPrice": U64::from(GAS_PRICE_WEI),
        });
        let is_mixed = client.history.borrow().is_mixed;
        let outcome = pay(&mut client, "eth_sendTransaction", payment).await;
        record_payment(&client, marker, outcome, is_mixed);
    }
}

/// A listener's stream in the history, which ends when this is dropped.
struct RecordedStream {
    history: watch::Sender<AddressHistory>,
    index: usize,
    is_mixed: bool,
}

impl RecordedStream {
    fn new(client: &RecordedClient, kind: &str, has_logs: bool) -> Self {
        let events = if has_logs { "logs" } else { "blocks" };
        let name = format!("{kind} of {events} over {}", client.transport_name());
        let history = client.history.clone();
        let (index, is_mixed) = {
            let history = history.borrow();
            (history.streams.len(), history.is_mixed)
        };
        let stream = EventStream { name, has_logs, is_mixed, ..EventStream::default() };
        history.send_modify(|history| history.streams.push(stream));
        Self { history, index, is_mixed }
    }

    /// Returns whether the rolling upgrade has ended since the stream began. The listener then
    /// starts a new one, which is checked in full.
    fn is_outdated(&self) -> bool {
        self.is_mixed != self.history.borrow().is_mixed
    }

    fn record(&self, event: Value) {
        let number = event.get("number").or_else(|| event.get("blockNumber"));
        let number = number.and_then(|number| U64::deserialize(number).ok());
        self.history.send_modify(|history| {
            history.streams[self.index].events.push(to_event(event));
            if let Some(number) = number {
                history.order.record_shown(MonotonicValue::BlockNumber, number.to());
            }
        });
    }
}

impl Drop for RecordedStream {
    fn drop(&mut self) {
        self.history.send_modify(|history| history.streams[self.index].has_ended = true);
    }
}

/// Polls a filter of logs or blocks, and installs a new one when it is lost.
async fn poll_filter(mut client: RecordedClient, has_logs: bool) {
    loop {
        sleep(PAYMENT_INTERVAL).await;
        let installed = if has_logs {
            client.call::<Value>("eth_newFilter", vec![json!({ "address": LOGGER_CONTRACT })]).await
        } else {
            client.call("eth_newBlockFilter", Vec::new()).await
        };
        let Ok(id) = installed else { continue };

        let stream = RecordedStream::new(&client, "filter", has_logs);
        while !stream.is_outdated() {
            sleep(POLL_INTERVAL).await;
            match client.call::<Vec<Value>>("eth_getFilterChanges", vec![id.clone()]).await {
                Ok(changes) => changes.into_iter().for_each(|event| stream.record(event)),
                Err(error) if format!("{error:#}").contains("filter not found") => break,
                Err(_) => {}
            }
        }
    }
}

/// Follows a subscription to logs or heads, and subscribes again when its socket is closed.
async fn follow_subscription(client: RecordedClient, has_logs: bool) {
    loop {
        sleep(PAYMENT_INTERVAL).await;
        let params = if has_logs {
            vec![json!("logs"), json!({ "address": LOGGER_CONTRACT })]
        } else {
            vec![json!("newHeads")]
        };
        let Ok(socket) = client.websocket().await else { continue };
        let subscribed = socket.subscribe::<Value, _>("eth_subscribe", params, "eth_unsubscribe");
        let Ok(mut subscription) = subscribed.await else { continue };

        let stream = RecordedStream::new(&client, "subscription", has_logs);
        while !stream.is_outdated()
            && let Some(Ok(event)) = subscription.next().await
        {
            stream.record(event);
        }
    }
}
