//! `eth_subscribe` over WebSocket. Each subscription has a task. One to blocks catches up from the
//! head history if its client is slow; otherwise a subscription that falls behind is ended.

mod head_subscription;
mod receipts;

use crate::{
    context::{
        RpcApi,
        head_event::{HeadEvent, LogFilterValues},
        json_conversion,
        subscription_events::next_event,
        websocket_session::{SubscriptionEndReason, SubscriptionSender, WebSocketMessageContext},
    },
    error::{METHOD_NOT_FOUND_CODE, RpcError, RpcResult},
    methods::{
        eth::{chain_info::SyncProgress, logs::LogFilter},
        method_groups::{SUBSCRIBE_METHOD, subscription_group},
        method_metadata::LOCAL_READ,
        params::{self, IgnoredParam},
        registry::{MethodRegistry, RpcCallback},
    },
    response::ResponseEncoder,
};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{U128, U256};
use alloy_rpc_types_eth::Log;
use blockraft_api::{HeadChange, HeadHistoryCursor};
use blockraft_primitives::{SealedBlock, Transaction};
use blockraft_rpc_transport::protocol::ResumableSubscription;
use futures::{FutureExt, future::BoxFuture};
use head_subscription::HeadSubscription;
use jsonrpsee::types::Params;
use receipts::{ReceiptQuery, ReceiptSubscription};
use serde::Serialize;
use std::{convert::Infallible, sync::Arc};
use tokio::sync::{mpsc, watch};

/// An upper bound on the JSON size of a header, or of a log or transaction without its data.
const NOTIFICATION_OVERHEAD_BYTES: usize = 2048;
/// The error message for a subscriber that does not read its notifications fast enough.
const TOO_SLOW_MESSAGE: &str = "subscriber is too slow";
/// The error message for a subscription that ends because it has missed events.
const MISSED_EVENTS_MESSAGE: &str =
    "missed events are no longer available: subscribe again, and fetch what is missing";

pub(crate) fn register(module: &mut MethodRegistry) {
    add_websocket_method(module, SUBSCRIBE_METHOD, subscribe);
    add_websocket_method(module, "eth_unsubscribe", |_, message, params| {
        params::parse_strict(params).map(|(id,): (U128,)| message.unsubscribe(&id))
    });
}

/// Serves `eth_subscribe`. A forwarder also gets what it needs to resume the subscription on
/// another member.
fn subscribe(
    api: &Arc<RpcApi>,
    message: &WebSocketMessageContext,
    params: &Params<'_>,
) -> RpcResult<U128> {
    let kind = SubscriptionKind::parse(api, params)?;
    let follows_head = matches!(kind, SubscriptionKind::Blocks(_));
    let cursor = follows_head.then(|| api.head_history.latest_cursor());
    let id =
        message.subscribe(|subscriber| subscription_task(api.clone(), subscriber, kind, cursor))?;

    if message.is_resumable() {
        let params = params.as_str().unwrap_or_default().to_owned();
        message.record_subscription(ResumableSubscription { id, params, cursor });
    }
    Ok(id)
}

/// Continues a subscription that was made on another member, under the same id.
pub(crate) fn resume_subscription(
    api: &Arc<RpcApi>,
    message: &WebSocketMessageContext,
    subscription: &ResumableSubscription,
) -> RpcResult<()> {
    if !api.serves_namespace("eth") {
        return Err(RpcError::server(
            "this member does not serve subscriptions, because its --http.api does not include `eth`",
        ));
    }
    let kind = SubscriptionKind::parse(api, &Params::new(Some(&subscription.params)))?;
    message.subscribe_with_id(subscription.id, |subscriber| {
        subscription_task(api.clone(), subscriber, kind, subscription.cursor)
    })
}

/// Registers an RPC method that works only over a WebSocket, and fails over HTTP.
fn add_websocket_method<T: Serialize + 'static>(
    module: &mut MethodRegistry,
    name: &'static str,
    method: fn(&Arc<RpcApi>, &WebSocketMessageContext, &Params<'_>) -> RpcResult<T>,
) {
    module.add_callback::<Params<'static>>(name, LOCAL_READ, move |services| {
        let api = services.api().clone();
        RpcCallback::Sync(Arc::new(move |id, params, bytes_max, extensions| {
            let message = extensions
                .get::<Arc<WebSocketMessageContext>>()
                .ok_or_else(RpcError::subscriptions_unsupported);
            ResponseEncoder::new(id, bytes_max)
                .respond(message.and_then(|message| method(&api, message, &params)))
        }))
    });
}

/// The kinds of `eth_subscribe` subscriptions.
enum SubscriptionKind {
    Blocks(Arc<BlockSubscription>),
    NewPendingTransactions { full: bool },
    Syncing,
}

impl SubscriptionKind {
    /// Decodes the parameters of `eth_subscribe`. The type of the second depends on the first.
    fn parse(api: &RpcApi, params: &Params<'_>) -> RpcResult<Self> {
        let (name, _): (String, IgnoredParam) = params::parse_strict(params)?;
        match subscription_group(&name).map_or("", |_| name.as_str()) {
            "newHeads" => Ok(Self::Blocks(Arc::new(BlockSubscription::Heads))),
            "logs" => {
                let (_, filter): (IgnoredParam, Option<LogFilter>) =
                    params::parse_with_server_rules(api, params)?;
                let filter = Box::new(filter.unwrap_or_default().validated()?);
                let allowed_values = filter.allowed_values();
                Ok(Self::Blocks(Arc::new(BlockSubscription::Logs { filter, allowed_values })))
            }
            "transactionReceipts" => {
                let (_, query): (IgnoredParam, Option<ReceiptQuery>) =
                    params::parse_with_server_rules(api, params)?;
                let receipts = ReceiptSubscription::new(query.unwrap_or_default())?;
                Ok(Self::Blocks(Arc::new(BlockSubscription::Receipts(receipts))))
            }
            "newPendingTransactions" => {
                let (_, full): (IgnoredParam, Option<bool>) = params::parse_strict(params)?;
                Ok(Self::NewPendingTransactions { full: full.unwrap_or(false) })
            }
            "syncing" => Ok(Self::Syncing),
            _ => {
                let text = format!("no {name:?} subscription in eth namespace");
                Err(RpcError::new(METHOD_NOT_FOUND_CODE, text))
            }
        }
    }
}

/// Returns the task that serves a subscription. One to blocks begins after `cursor`, if there is
/// one. All others begin now, so no event is missed if the task starts later.
fn subscription_task(
    api: Arc<RpcApi>,
    subscriber: SubscriptionSender,
    kind: SubscriptionKind,
    cursor: Option<HeadHistoryCursor>,
) -> BoxFuture<'static, ()> {
    let source = match kind {
        SubscriptionKind::Blocks(content) => {
            let cursor = cursor.unwrap_or_else(|| api.head_history.latest_cursor());
            SubscriptionReceiver::Heads(cursor, content)
        }
        SubscriptionKind::NewPendingTransactions { full } => {
            SubscriptionReceiver::PendingTransactions {
                arrivals: api.pending_tx_relay.subscribe(|_| true),
                full,
            }
        }
        SubscriptionKind::Syncing => {
            SubscriptionReceiver::ClusterStatus(api.status_relay.subscribe())
        }
    };
    async move {
        let result = match source {
            SubscriptionReceiver::Heads(cursor, content) => {
                HeadSubscription { api: &api, subscriber: &subscriber, content, cursor }.run().await
            }
            SubscriptionReceiver::PendingTransactions { arrivals, full } => {
                stream_pending_transactions(&subscriber, arrivals, full).await
            }
            SubscriptionReceiver::ClusterStatus(cluster) => {
                stream_sync_status(&api, &subscriber, cluster).await
            }
        };
        let Err(end_reason) = result;
        let reason = match end_reason {
            SubscriptionEndReason::ClientClosed => return,
            SubscriptionEndReason::ClientTooSlow => TOO_SLOW_MESSAGE,
            SubscriptionEndReason::MissedEvents => MISSED_EVENTS_MESSAGE,
        };
        subscriber.close_with_error(reason).await;
    }
    .boxed()
}

/// The one channel that a subscription reads. A receiver that is not read would keep every message
/// of its channel in memory.
enum SubscriptionReceiver {
    Heads(HeadHistoryCursor, Arc<BlockSubscription>),
    PendingTransactions { arrivals: mpsc::Receiver<Arc<[Transaction]>>, full: bool },
    ClusterStatus(watch::Receiver<()>),
}

/// The content that a subscription sends for each block.
enum BlockSubscription {
    Heads,
    Logs { filter: Box<LogFilter>, allowed_values: LogFilterValues },
    Receipts(ReceiptSubscription),
}

impl BlockSubscription {
    /// Returns `false` only for a subscription to logs, and an added block without a matching one.
    fn may_match(&self, event: &HeadEvent) -> bool {
        let Self::Logs { allowed_values, .. } = self else { return true };
        event.candidate_logs(allowed_values).is_none_or(|lists| !lists.is_empty())
    }
}

/// Sends the notifications for one head change. Logs are encoded one at a time, because a block may
/// have more than a client's queue holds.
async fn notify_head_change(
    api: &RpcApi,
    subscriber: &SubscriptionSender,
    content: &BlockSubscription,
    event: &HeadEvent,
) -> Result<(), SubscriptionEndReason> {
    match (content, &event.change) {
        (BlockSubscription::Receipts(receipts), HeadChange::BlockAdded(block)) => {
            receipts.notify(api, subscriber, block).await
        }
        (BlockSubscription::Heads, HeadChange::BlockAdded(block)) => {
            let json = event.header_json.get_or_init(|| new_head_json(api, block));
            subscriber.notify(NOTIFICATION_OVERHEAD_BYTES + json.len(), || json.clone()).await
        }
        (BlockSubscription::Logs { filter, allowed_values }, HeadChange::BlockAdded(block)) => {
            let Some(mut positions) =
                event.candidate_logs(allowed_values).map(|lists| lists.concat())
            else {
                for log in filter.matching_logs(block) {
                    notify_log(subscriber, &log).await?;
                }
                return Ok(());
            };
            positions.sort_unstable();
            for position in positions {
                if let Some(log) = filter.matching_log(block, position) {
                    notify_log(subscriber, &log).await?;
                }
            }
            Ok(())
        }
        // Removed logs are sent newest first.
        (BlockSubscription::Logs { filter, .. }, HeadChange::BlocksUnwound(blocks)) => {
            for block in blocks.iter().rev() {
                let removed: Vec<Log> = filter.matching_logs(block).collect();
                for log in removed.into_iter().rev() {
                    notify_log(subscriber, &Log { removed: true, ..log }).await?;
                }
            }
            Ok(())
        }
        (_, HeadChange::BlocksUnwound(_) | HeadChange::StateTransferred) => Ok(()),
    }
}

fn new_head_json(api: &RpcApi, block: &SealedBlock) -> String {
    if !api.rules.new_heads_are_blocks {
        return to_json_string(&json_conversion::to_rpc_header(&block.header));
    }
    let mut rpc_block = json_conversion::to_rpc_block(block, false);
    let is_merged = rpc_block.header.difficulty.is_zero();
    rpc_block.header.total_difficulty = is_merged.then_some(U256::ZERO);
    to_json_string(&rpc_block)
}

async fn notify_log(
    subscriber: &SubscriptionSender,
    log: &Log,
) -> Result<(), SubscriptionEndReason> {
    subscriber
        .notify(NOTIFICATION_OVERHEAD_BYTES + 2 * log.inner.data.data.len(), || to_json_string(log))
        .await
}

async fn stream_pending_transactions(
    subscriber: &SubscriptionSender,
    mut arrivals: mpsc::Receiver<Arc<[Transaction]>>,
    full: bool,
) -> Result<Infallible, SubscriptionEndReason> {
    loop {
        for tx in next_message(subscriber, &mut arrivals).await?.iter() {
            if full {
                let encode = || to_json_string(&json_conversion::to_rpc_pool_transaction(tx));
                subscriber
                    .notify(NOTIFICATION_OVERHEAD_BYTES + 3 * tx.encode_2718_len(), encode)
                    .await?;
            } else {
                subscriber
                    .notify(NOTIFICATION_OVERHEAD_BYTES, || to_json_string(tx.tx_hash()))
                    .await?;
            }
        }
    }
}

/// Notifies the subscriber when the node starts syncing, and when it has caught up.
async fn stream_sync_status(
    api: &RpcApi,
    subscriber: &SubscriptionSender,
    mut cluster: watch::Receiver<()>,
) -> Result<Infallible, SubscriptionEndReason> {
    let mut was_syncing = false;
    loop {
        cluster.mark_unchanged();
        let progress = SyncProgress::current(api);
        if progress.is_some() != was_syncing {
            was_syncing = progress.is_some();
            let encode = || match progress {
                Some(status) => to_json_string(&SyncNotification { syncing: true, status }),
                None => to_json_string(&false),
            };
            subscriber.notify(NOTIFICATION_OVERHEAD_BYTES, encode).await?;
        }
        tokio::select! {
            () = subscriber.wait_for_close() => return Err(SubscriptionEndReason::ClientClosed),
            changed = cluster.changed() => changed.map_err(|_| SubscriptionEndReason::ClientClosed)?,
        }
    }
}

/// geth's notification that syncing has begun.
#[derive(Serialize)]
struct SyncNotification {
    syncing: bool,
    status: SyncProgress,
}

/// Returns the next event of a subscription's queue. Fails if the client has disconnected or has
/// not kept up.
async fn next_message<T: Send>(
    subscriber: &SubscriptionSender,
    messages: &mut mpsc::Receiver<T>,
) -> Result<T, SubscriptionEndReason> {
    tokio::select! {
        () = subscriber.wait_for_close() => Err(SubscriptionEndReason::ClientClosed),
        message = next_event(messages) => message.ok_or(SubscriptionEndReason::ClientTooSlow),
    }
}

fn to_json_string(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("notifications have string keys")
}
