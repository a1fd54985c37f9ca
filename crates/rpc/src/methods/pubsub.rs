//! `eth_subscribe` over WebSocket. One task for each subscription; a client that does not keep up is cut off rather than
//! buffered for.

use crate::{
    ClusterStatus, HeadChange,
    context::{api::Api, convert},
    error::{METHOD_NOT_FOUND, RpcError, RpcResult},
    methods::{
        args::Args,
        eth::logs::LogFilter,
        registry::{Answer, Method, Registry, json},
    },
    pages::health::SyncProgress,
    transport::Subscriber,
};
use alloy_eips::eip2718::Encodable2718;
use alloy_rpc_types_eth::Log;
use blockraft_primitives::{
    Transaction,
    limits::{RPC_MISSED_BLOCK_COUNT_MAX, RPC_RESPONSE_BYTES_MAX},
};
use futures::{FutureExt, future::BoxFuture};
use serde::Serialize;
use serde_json::value::RawValue;
use std::{convert::Infallible, sync::Arc};
use tokio::sync::{
    broadcast::{self, error::RecvError},
    watch,
};

/// More than the JSON of a header, or of a log or transaction without its data.
const PLAIN_BYTES: usize = 2048;

pub(crate) fn register(registry: &mut Registry) {
    registry.insert("eth_subscribe", Method::Subscribe);
    registry.insert("eth_unsubscribe", Method::Unsubscribe);
}

/// The kinds of subscriptions.
pub(crate) enum Kind {
    NewHeads,
    Logs(Box<LogFilter>),
    NewPendingTransactions { full: bool },
    Syncing,
}

impl Kind {
    /// Reads the arguments of `eth_subscribe`.
    pub(crate) fn parse(params: Option<&RawValue>) -> RpcResult<Self> {
        let args = Args::parse(params, 2)?;
        let name: String = args.required(0)?;
        match name.as_str() {
            "newHeads" => Ok(Self::NewHeads),
            "logs" => Ok(Self::Logs(Box::new(LogFilter::argument(&args, 1)?.unwrap_or_default()))),
            "newPendingTransactions" => {
                Ok(Self::NewPendingTransactions { full: args.optional(1)?.unwrap_or(false) })
            }
            "syncing" => Ok(Self::Syncing),
            _ => {
                let text = format!("no {name:?} subscription in eth namespace");
                Err(RpcError::new(METHOD_NOT_FOUND, text))
            }
        }
    }
}

/// Why a subscription ended.
pub(crate) enum EndReason {
    /// The client left or unsubscribed.
    Gone,
    /// The client did not keep up.
    TooSlow,
    /// A snapshot brought more blocks than a subscriber is told of one by one.
    Missed,
}

/// The task of a subscription. What happens from now on is not missed, even if the task begins later.
pub(crate) fn follow(api: Arc<Api>, subscriber: Subscriber, kind: Kind) -> BoxFuture<'static, ()> {
    let source = match kind {
        Kind::NewHeads => Source::Heads(api.heads.subscribe(), None),
        Kind::Logs(filter) => Source::Heads(api.heads.subscribe(), Some(filter)),
        Kind::NewPendingTransactions { full } => {
            Source::Arrivals { arrivals: api.pending.subscribe(), full }
        }
        Kind::Syncing => Source::Cluster(api.cluster.clone()),
    };
    async move {
        let ended = match source {
            Source::Heads(heads, logs) => {
                follow_heads(&api, &subscriber, heads, logs.as_deref()).await
            }
            Source::Arrivals { arrivals, full } => {
                follow_arrivals(&subscriber, arrivals, full).await
            }
            Source::Cluster(cluster) => follow_sync(&api, &subscriber, cluster).await,
        };
        let Err(end) = ended;
        let reason = match end {
            EndReason::Gone => return,
            EndReason::TooSlow => "subscriber is too slow",
            EndReason::Missed => {
                "this node got many blocks at once: subscribe again, and read what is missing"
            }
        };
        subscriber.end(reason).await;
    }
    .boxed()
}

/// The one channel that a subscription reads. A receiver that is not read would keep every message of its channel in memory.
enum Source {
    Heads(broadcast::Receiver<HeadChange>, Option<Box<LogFilter>>),
    Arrivals { arrivals: broadcast::Receiver<Arc<[Transaction]>>, full: bool },
    Cluster(watch::Receiver<ClusterStatus>),
}

/// Tells of every block, also of those that came with a snapshot: its header, or its logs that match.
async fn follow_heads(
    api: &Arc<Api>,
    subscriber: &Subscriber,
    mut heads: broadcast::Receiver<HeadChange>,
    logs: Option<&LogFilter>,
) -> Result<Infallible, EndReason> {
    loop {
        let change = next(subscriber, &mut heads).await?;
        let HeadChange::Jumped { from, to } = change else {
            tell_of_head(subscriber, logs, &change).await?;
            continue;
        };
        if to - from > RPC_MISSED_BLOCK_COUNT_MAX {
            return Err(EndReason::Missed);
        }
        for number in from + 1..=to {
            let reader = api.clone();
            let read = api.workers.read(move || Ok(reader.store.block(number)?)).await;
            let Ok(Some(block)) = read else { return Err(EndReason::Missed) };
            tell_of_head(subscriber, logs, &HeadChange::Added(block)).await?;
        }
    }
}

/// Logs are made one at a time: a block has more of them than may wait for a client.
async fn tell_of_head(
    subscriber: &Subscriber,
    logs: Option<&LogFilter>,
    change: &HeadChange,
) -> Result<(), EndReason> {
    match (logs, change) {
        (None, HeadChange::Added(block)) => {
            subscriber.notify(PLAIN_BYTES, || text(&convert::header(&block.header))).await
        }
        (Some(filter), HeadChange::Added(block)) => {
            for log in filter.matching_logs(block) {
                tell_of_log(subscriber, &log).await?;
            }
            Ok(())
        }
        // The last one first.
        (Some(filter), HeadChange::Removed(block)) => {
            let removed: Vec<Log> = filter.matching_logs(block).collect();
            for log in removed.into_iter().rev() {
                tell_of_log(subscriber, &Log { removed: true, ..log }).await?;
            }
            Ok(())
        }
        (None, HeadChange::Removed(_)) | (_, HeadChange::Jumped { .. }) => Ok(()),
    }
}

async fn tell_of_log(subscriber: &Subscriber, log: &Log) -> Result<(), EndReason> {
    subscriber.notify(PLAIN_BYTES + 2 * log.inner.data.data.len(), || text(log)).await
}

async fn follow_arrivals(
    subscriber: &Subscriber,
    mut arrivals: broadcast::Receiver<Arc<[Transaction]>>,
    full: bool,
) -> Result<Infallible, EndReason> {
    loop {
        for tx in next(subscriber, &mut arrivals).await?.iter() {
            if full {
                let show = || text(&convert::pending_transaction(tx));
                subscriber.notify(PLAIN_BYTES + 3 * tx.encode_2718_len(), show).await?;
            } else {
                subscriber.notify(PLAIN_BYTES, || text(tx.tx_hash())).await?;
            }
        }
    }
}

/// Tells when the node begins to lack blocks, and when it has them again.
async fn follow_sync(
    api: &Api,
    subscriber: &Subscriber,
    mut cluster: watch::Receiver<ClusterStatus>,
) -> Result<Infallible, EndReason> {
    let mut was_syncing = false;
    loop {
        cluster.mark_unchanged();
        let progress = SyncProgress::of(api);
        if progress.is_some() != was_syncing {
            was_syncing = progress.is_some();
            let told = || match progress {
                Some(status) => text(&SyncNotification { syncing: true, status }),
                None => text(&false),
            };
            subscriber.notify(PLAIN_BYTES, told).await?;
        }
        tokio::select! {
            () = subscriber.wait_for_close() => return Err(EndReason::Gone),
            changed = cluster.changed() => changed.map_err(|_| EndReason::Gone)?,
        }
    }
}

/// As geth tells that it begins.
#[derive(Serialize)]
struct SyncNotification {
    syncing: bool,
    status: SyncProgress,
}

/// The next message, unless the client has left or not kept up.
async fn next<T: Clone>(
    subscriber: &Subscriber,
    messages: &mut broadcast::Receiver<T>,
) -> Result<T, EndReason> {
    tokio::select! {
        () = subscriber.wait_for_close() => Err(EndReason::Gone),
        message = messages.recv() => message.map_err(|error| match error {
            RecvError::Lagged(_) => EndReason::TooSlow,
            RecvError::Closed => EndReason::Gone,
        }),
    }
}

fn text(value: &impl Serialize) -> Answer {
    json(value, RPC_RESPONSE_BYTES_MAX)
}
