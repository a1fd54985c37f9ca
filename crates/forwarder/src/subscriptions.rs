//! The forwarder's record of a client's subscriptions, from which another member continues them.

use alloy_primitives::U128;
use blockraft_rpc_transport::protocol::{
    ForwarderControlLine, HeadHistoryCursor, ResumableSubscription, SubscriptionChanges,
};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The subscriptions of one client's WebSocket by id, from which the forwarder resumes them
/// on another member.
#[derive(Debug, Default)]
pub(super) struct SubscriptionTracker {
    by_id: BTreeMap<U128, TrackedSubscription>,
    /// The total size of the subscriptions' parameters, in bytes.
    pub(super) params_bytes: usize,
}

#[derive(Debug)]
struct TrackedSubscription {
    params: Bytes,
    /// The last position in the head history that the member has reported; `None` if missed events
    /// cannot be recovered, as for pending transactions.
    cursor: Option<HeadHistoryCursor>,
    /// The number of notifications after `cursor` that the client has received.
    delivered_count: u64,
    /// The number of notifications after `cursor` that the current member has sent. Every member
    /// sends the same ones.
    received_count: u64,
}

impl SubscriptionTracker {
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(super) fn apply(&mut self, changes: SubscriptionChanges) {
        for ResumableSubscription { id, params, cursor } in changes.added {
            self.params_bytes += params.len();
            let params = params.into();
            self.by_id.insert(
                id,
                TrackedSubscription { params, cursor, delivered_count: 0, received_count: 0 },
            );
        }
        for id in changes.removed {
            self.params_bytes -= self.by_id.remove(&id).map_or(0, |it| it.params.len());
        }
    }

    /// Counts a notification, and returns whether it is new to the client.
    pub(super) fn on_notification(&mut self, id: U128) -> bool {
        let Some(subscription) = self.by_id.get_mut(&id) else { return false };
        subscription.received_count += 1;
        let is_new = subscription.received_count > subscription.delivered_count;
        subscription.delivered_count += u64::from(is_new);
        is_new || subscription.cursor.is_none()
    }

    pub(super) fn on_checkpoint(&mut self, id: U128, cursor: HeadHistoryCursor) {
        if let Some(subscription) = self.by_id.get_mut(&id) {
            subscription.cursor = Some(cursor);
            subscription.delivered_count -= std::mem::take(&mut subscription.received_count);
        }
    }

    /// Returns the messages that continue all subscriptions on a new connection.
    pub(super) fn resume_messages(
        &mut self,
    ) -> impl Iterator<Item = (ForwarderControlLine, Bytes)> {
        self.by_id.iter_mut().map(|(id, subscription)| {
            subscription.received_count = 0;
            (
                ForwarderControlLine::Resume { id: *id, cursor: subscription.cursor },
                subscription.params.clone(),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_eips::BlockNumHash;

    fn cursor(number: u64) -> HeadHistoryCursor {
        HeadHistoryCursor {
            position: None,
            head: BlockNumHash { number, ..BlockNumHash::default() },
        }
    }

    /// Returns a member's messages after a block: a notification's number, or `Err` with the block
    /// of a checkpoint.
    fn member_messages_after(after: u64) -> Vec<Result<u64, u64>> {
        let blocks = [0..2, 2..2, 2..5, 5..6].into_iter().zip(1..).skip(after as usize);
        blocks.flat_map(|(logs, block)| logs.map(Ok).chain([Err(block)])).collect()
    }

    #[test]
    fn client_gets_each_notification_once_wherever_two_members_fail() {
        let id = U128::ONE;
        let length = member_messages_after(0).len();
        for (first, second) in (0..=length).flat_map(|a| (0..=length).map(move |b| (a, b))) {
            let mut subscriptions = SubscriptionTracker::default();
            let added =
                vec![ResumableSubscription { id, params: "[]".into(), cursor: Some(cursor(0)) }];
            subscriptions.apply(SubscriptionChanges { added, removed: Vec::new() });
            let mut delivered = Vec::new();
            for sent_count in [first, second, length] {
                let resumed: Vec<_> = subscriptions.resume_messages().collect();
                let [(ForwarderControlLine::Resume { cursor: Some(start), .. }, _)] = resumed[..]
                else {
                    panic!("{resumed:?}");
                };
                for message in member_messages_after(start.head.number).into_iter().take(sent_count)
                {
                    match message {
                        Ok(log) => {
                            delivered.extend(subscriptions.on_notification(id).then_some(log))
                        }
                        Err(block) => subscriptions.on_checkpoint(id, cursor(block)),
                    }
                }
            }
            assert_eq!(
                delivered,
                [0, 1, 2, 3, 4, 5],
                "failures after {first} and {second} messages"
            );
        }
    }
}
