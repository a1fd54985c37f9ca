//! `eth_subscribe` over WebSocket. Each subscription has a task. If a client does not keep up, its
//! subscription is ended instead of being buffered.

mod resumable;

pub(crate) use resumable::resume;

use crate::{
    context::{
        api::Api,
        convert,
        head_event::{AllowedValues, HeadEvent},
        relay::next_event,
        session::{EndReason, Message, Subscriber},
    },
    error::{METHOD_NOT_FOUND, RpcError, RpcResult},
    methods::{
        declaration::LOCAL_READ,
        eth::{chain::SyncProgress, logs::LogFilter},
        module::{Module, Responder},
        params::{self, Ignored},
    },
};
use alloy_eips::eip2718::Encodable2718;
use alloy_primitives::{U128, U256};
use alloy_rpc_types_eth::Log;
use blockraft_api::HeadChange;
use blockraft_primitives::{SealedBlock, Transaction, limits::RPC_MISSED_BLOCK_COUNT_MAX};
use futures::{FutureExt, future::BoxFuture};
use jsonrpsee::{MethodCallback, types::Params};
use serde::Serialize;
use std::{convert::Infallible, sync::Arc};
use tokio::sync::{mpsc, watch};

/// An upper bound on the JSON size of a header, or of a log or transaction without its data.
const PLAIN_BYTES: usize = 2048;
/// The reason that a client gets for [`EndReason::TooSlow`].
const TOO_SLOW: &str = "subscriber is too slow";

pub(crate) fn register(module: &mut Module) {
    add_for_sockets(module, "eth_subscribe", |api, message, params| {
        if message.is_resumable() {
            return resumable::subscribe(api, message, params);
        }
        let kind = Kind::parse(api, params)?;
        message.subscribe(|subscriber| follow(api.clone(), subscriber, kind))
    });
    add_for_sockets(module, "eth_unsubscribe", |_, message, params| {
        params::parse(params).map(|(id,): (U128,)| message.unsubscribe(&id))
    });
}

/// Adds a method that needs the WebSocket message of its call, and fails over HTTP.
fn add_for_sockets<T: Serialize + 'static>(
    module: &mut Module,
    name: &'static str,
    method: fn(&Arc<Api>, &Message, &Params<'_>) -> RpcResult<T>,
) {
    module.add_callback::<Params<'static>>(name, LOCAL_READ, move |services| {
        let api = services.api().clone();
        MethodCallback::Sync(Arc::new(move |id, params, bytes_max, extensions| {
            let message = extensions.get::<Arc<Message>>().ok_or_else(RpcError::no_notifications);
            Responder::new(id, bytes_max)
                .respond(message.and_then(|message| method(&api, message, &params)))
        }))
    });
}

/// The kinds of subscriptions.
enum Kind {
    NewHeads,
    Logs(Box<LogFilter>),
    NewPendingTransactions { full: bool },
    Syncing,
}

impl Kind {
    /// Decodes the parameters of `eth_subscribe`. The type of the second depends on the first.
    fn parse(api: &Api, params: &Params<'_>) -> RpcResult<Self> {
        let (name, _): (String, Ignored) = params::parse(params)?;
        match name.as_str() {
            "newHeads" => Ok(Self::NewHeads),
            "logs" => {
                let (_, filter): (Ignored, Option<LogFilter>) = params::parse_for(api, params)?;
                Ok(Self::Logs(Box::new(filter.unwrap_or_default().checked()?)))
            }
            "newPendingTransactions" => {
                let (_, full): (Ignored, Option<bool>) = params::parse(params)?;
                Ok(Self::NewPendingTransactions { full: full.unwrap_or(false) })
            }
            "syncing" => Ok(Self::Syncing),
            _ => {
                let text = format!("no {name:?} subscription in eth namespace");
                Err(RpcError::new(METHOD_NOT_FOUND, text))
            }
        }
    }
}

/// Returns the task that serves a subscription. It subscribes immediately, so no event is missed if
/// the task starts later.
fn follow(api: Arc<Api>, subscriber: Subscriber, kind: Kind) -> BoxFuture<'static, ()> {
    let source = match kind {
        Kind::NewHeads => Source::Heads(api.head_relay.subscribe(|_| true), None),
        Kind::Logs(filter) => {
            let logs = LogSubscription::new(*filter);
            let subscription = logs.clone();
            let events = api.head_relay.subscribe(move |event| subscription.may_match(event));
            Source::Heads(events, Some(logs))
        }
        Kind::NewPendingTransactions { full } => {
            Source::Arrivals { arrivals: api.arrival_relay.subscribe(|_| true), full }
        }
        Kind::Syncing => Source::Cluster(api.status_relay.subscribe()),
    };
    async move {
        let result = match source {
            Source::Heads(heads, logs) => {
                follow_heads(&api, &subscriber, heads, logs.as_deref()).await
            }
            Source::Arrivals { arrivals, full } => {
                follow_arrivals(&subscriber, arrivals, full).await
            }
            Source::Cluster(cluster) => follow_sync(&api, &subscriber, cluster).await,
        };
        let Err(end_reason) = result;
        let reason = match end_reason {
            EndReason::Gone => return,
            EndReason::TooSlow => TOO_SLOW,
            EndReason::Missed => {
                "this node got many blocks at once: subscribe again, and read what is missing"
            }
        };
        subscriber.end(reason).await;
    }
    .boxed()
}

/// The one channel that a subscription reads. A receiver that is not read would keep every message
/// of its channel in memory.
enum Source {
    Heads(mpsc::Receiver<Arc<HeadEvent>>, Option<Arc<LogSubscription>>),
    Arrivals { arrivals: mpsc::Receiver<Arc<[Transaction]>>, full: bool },
    Cluster(watch::Receiver<()>),
}

/// The filter of a subscription to logs.
struct LogSubscription {
    filter: LogFilter,
    allowed: AllowedValues,
}

impl LogSubscription {
    fn new(filter: LogFilter) -> Arc<Self> {
        Arc::new(Self { allowed: filter.allowed_values(), filter })
    }

    /// Returns `false` only for an added block that has no matching log.
    fn may_match(&self, event: &HeadEvent) -> bool {
        event.candidates(&self.allowed).is_none_or(|lists| !lists.is_empty())
    }
}

/// Sends the header or the matching logs of every new block, including those that came with a state
/// transfer.
async fn follow_heads(
    api: &Arc<Api>,
    subscriber: &Subscriber,
    mut heads: mpsc::Receiver<Arc<HeadEvent>>,
    logs: Option<&LogSubscription>,
) -> Result<Infallible, EndReason> {
    loop {
        let event = next(subscriber, &mut heads).await?;
        let HeadChange::Jumped { from, to } = event.change else {
            notify_head(api, subscriber, logs, &event).await?;
            continue;
        };
        if to - from > RPC_MISSED_BLOCK_COUNT_MAX {
            return Err(EndReason::Missed);
        }
        for number in from + 1..=to {
            let reader = api.clone();
            let read = api.workers.read(move || Ok(reader.store.block(number)?)).await;
            let Ok(Some(block)) = read else { return Err(EndReason::Missed) };
            notify_head(api, subscriber, logs, &HeadEvent::new(HeadChange::Added(block))).await?;
        }
    }
}

/// Sends the notifications for one head change. Logs are encoded one at a time, because a block may
/// have more than a client's queue holds.
async fn notify_head(
    api: &Api,
    subscriber: &Subscriber,
    logs: Option<&LogSubscription>,
    event: &HeadEvent,
) -> Result<(), EndReason> {
    match (logs, &event.change) {
        (None, HeadChange::Added(block)) => {
            let json = event.header_json.get_or_init(|| new_head_json(api, block));
            subscriber.notify(PLAIN_BYTES + json.len(), || json.clone()).await
        }
        (Some(LogSubscription { filter, allowed }), HeadChange::Added(block)) => {
            let Some(mut positions) = event.candidates(allowed).map(|lists| lists.concat()) else {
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
        (Some(LogSubscription { filter, .. }), HeadChange::Removed(blocks)) => {
            for block in blocks.iter().rev() {
                let removed: Vec<Log> = filter.matching_logs(block).collect();
                for log in removed.into_iter().rev() {
                    notify_log(subscriber, &Log { removed: true, ..log }).await?;
                }
            }
            Ok(())
        }
        (None, HeadChange::Removed(_)) | (_, HeadChange::Jumped { .. }) => Ok(()),
    }
}

fn new_head_json(api: &Api, block: &SealedBlock) -> String {
    if !api.rules.new_heads_are_blocks {
        return text(&convert::header(&block.header));
    }
    let mut rpc_block = convert::block(block, false);
    let is_merged = rpc_block.header.difficulty.is_zero();
    rpc_block.header.total_difficulty = is_merged.then_some(U256::ZERO);
    text(&rpc_block)
}

async fn notify_log(subscriber: &Subscriber, log: &Log) -> Result<(), EndReason> {
    subscriber.notify(PLAIN_BYTES + 2 * log.inner.data.data.len(), || text(log)).await
}

async fn follow_arrivals(
    subscriber: &Subscriber,
    mut arrivals: mpsc::Receiver<Arc<[Transaction]>>,
    full: bool,
) -> Result<Infallible, EndReason> {
    loop {
        for tx in next(subscriber, &mut arrivals).await?.iter() {
            if full {
                let encode = || text(&convert::pending_transaction(tx));
                subscriber.notify(PLAIN_BYTES + 3 * tx.encode_2718_len(), encode).await?;
            } else {
                subscriber.notify(PLAIN_BYTES, || text(tx.tx_hash())).await?;
            }
        }
    }
}

/// Notifies the subscriber when the node starts syncing, and when it has caught up.
async fn follow_sync(
    api: &Api,
    subscriber: &Subscriber,
    mut cluster: watch::Receiver<()>,
) -> Result<Infallible, EndReason> {
    let mut was_syncing = false;
    loop {
        cluster.mark_unchanged();
        let progress = SyncProgress::of(api);
        if progress.is_some() != was_syncing {
            was_syncing = progress.is_some();
            let encode = || match progress {
                Some(status) => text(&SyncNotification { syncing: true, status }),
                None => text(&false),
            };
            subscriber.notify(PLAIN_BYTES, encode).await?;
        }
        tokio::select! {
            () = subscriber.wait_for_close() => return Err(EndReason::Gone),
            changed = cluster.changed() => changed.map_err(|_| EndReason::Gone)?,
        }
    }
}

/// geth's notification that syncing has begun.
#[derive(Serialize)]
struct SyncNotification {
    syncing: bool,
    status: SyncProgress,
}

/// Returns the next message. Fails if the client has disconnected or has not kept up.
async fn next<T: Send>(
    subscriber: &Subscriber,
    messages: &mut mpsc::Receiver<T>,
) -> Result<T, EndReason> {
    tokio::select! {
        () = subscriber.wait_for_close() => Err(EndReason::Gone),
        message = next_event(messages) => message.ok_or(EndReason::TooSlow),
    }
}

fn text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("notifications have string keys")
}
