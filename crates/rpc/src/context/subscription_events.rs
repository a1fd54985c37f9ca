//! Distributes the node's events to subscribers.
//!
//! The thread that applies log entries wakes only the relay, however many subscribers there are.
//! The relay then wakes those that an event concerns.

use parking_lot::Mutex;
use tokio::sync::{
    Notify,
    broadcast::{self, error::TryRecvError},
    mpsc, watch,
};

/// Receives the node's events of type `T`, converts each to `E` once, and queues it for
/// subscribers.
pub(crate) struct SubscriptionEventRelay<T, E> {
    source: broadcast::Sender<T>,
    convert_event: fn(T) -> E,
    /// The maximum number of events queued for one subscriber.
    queue_len_max: usize,
    /// The current subscribers; `None` while there are none, so that events cost nothing.
    active: Mutex<Option<EventRelaySubscribers<T, E>>>,
    subscribed: Notify,
}

struct EventRelaySubscribers<T, E> {
    events: broadcast::Receiver<T>,
    sinks: Vec<SubscriberQueue<E>>,
}

struct SubscriberQueue<E> {
    is_wanted: Box<dyn Fn(&E) -> bool + Send>,
    queue: mpsc::Sender<E>,
}

impl<T: Clone + Send, E: Clone + Send> SubscriptionEventRelay<T, E> {
    pub(super) fn new(
        source: broadcast::Sender<T>,
        convert_event: fn(T) -> E,
        queue_len_max: usize,
    ) -> Self {
        Self {
            source,
            convert_event,
            queue_len_max,
            active: Mutex::new(None),
            subscribed: Notify::new(),
        }
    }

    /// Returns a queue that receives the events that the subscriber selects, from now on. It is
    /// closed if it overflows, so no event is missed unnoticed.
    pub(crate) fn subscribe(
        &self,
        is_wanted: impl Fn(&E) -> bool + Send + 'static,
    ) -> mpsc::Receiver<E> {
        let mut active = self.active.lock();
        let subscribers = active.get_or_insert_with(|| EventRelaySubscribers {
            events: self.source.subscribe(),
            sinks: Vec::new(),
        });
        // Earlier events belong to earlier subscribers only.
        subscribers.deliver(self.convert_event);
        // Clients may subscribe and leave many times between two events.
        if subscribers.sinks.len() == subscribers.sinks.capacity() {
            subscribers.sinks.retain(|sink| !sink.queue.is_closed());
        }
        let (queue, events) = mpsc::channel(self.queue_len_max);
        subscribers.sinks.push(SubscriberQueue { is_wanted: Box::new(is_wanted), queue });
        self.subscribed.notify_one();
        events
    }

    /// Delivers the node's events to subscribers for as long as the future is polled.
    pub(crate) async fn run(&self) {
        loop {
            self.subscribed.notified().await;
            // This receiver only wakes the task. Events are read under the lock, which orders them
            // with new subscriptions.
            let mut wakeups = self.source.subscribe();
            while self.deliver() {
                let _ = wakeups.recv().await;
            }
        }
    }

    /// Delivers the events that have arrived. Returns whether any subscriber remains.
    fn deliver(&self) -> bool {
        let mut active = self.active.lock();
        let Some(subscribers) = &mut *active else { return false };
        subscribers.deliver(self.convert_event);
        active.take_if(|subscribers| subscribers.sinks.is_empty()).is_none()
    }
}

impl<T: Clone, E: Clone> EventRelaySubscribers<T, E> {
    fn deliver(&mut self, convert_event: fn(T) -> E) {
        for _ in 0..self.events.len() {
            match self.events.try_recv().map(convert_event) {
                Ok(event) => self.sinks.retain(|SubscriberQueue { is_wanted, queue }| {
                    !queue.is_closed()
                        && (!is_wanted(&event) || queue.try_send(event.clone()).is_ok())
                }),
                Err(TryRecvError::Lagged(_) | TryRecvError::Closed) => self.sinks.clear(),
                Err(TryRecvError::Empty) => break,
            }
        }
    }
}

/// Returns a subscriber's next event, or `None` once its queue has overflowed. The queued events
/// are not delivered then, because each slow subscriber would keep a different range of old blocks
/// in memory.
pub(crate) async fn next_event<E: Send>(queue: &mut mpsc::Receiver<E>) -> Option<E> {
    let event = queue.recv().await?;
    (!queue.is_closed()).then_some(event)
}

/// Notifies subscribers when the value of a watch channel changes.
pub(crate) struct WatchChannelNotifier<T> {
    source: watch::Receiver<T>,
    changes: watch::Sender<()>,
    subscribed: Notify,
}

impl<T: Send + Sync> WatchChannelNotifier<T> {
    pub(super) fn new(source: watch::Receiver<T>) -> Self {
        Self { source, changes: watch::Sender::new(()), subscribed: Notify::new() }
    }

    /// Returns a receiver that is notified of every later change of the watched value. It may also
    /// report an earlier one.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        let changes = self.changes.subscribe();
        self.subscribed.notify_one();
        changes
    }

    /// Notifies subscribers of changes of the watched value for as long as the future is polled.
    /// Without subscribers it does not wait on the source.
    pub(crate) async fn run(&self) {
        let mut source = self.source.clone();
        loop {
            self.subscribed.notified().await;
            loop {
                let Ok(()) = source.changed().await else { break };
                let Ok(()) = self.changes.send(()) else { break };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn watch_channel_updates_reach_subscribers_only_when_the_forwarding_task_runs() {
        let (source, watched) = watch::channel(0);
        let relay = WatchChannelNotifier::new(watched);
        let mut run = std::pin::pin!(relay.run());
        // The second round subscribes after the relay has become idle.
        for value in [1, 2] {
            let changes = relay.subscribe();
            source.send_replace(value);
            assert!(!changes.has_changed().unwrap());
            assert!(run.as_mut().now_or_never().is_none());
            assert!(changes.has_changed().unwrap());
            drop(changes);
            source.send_replace(0);
            assert!(run.as_mut().now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn queue_overflow_closes_a_subscription_at_its_next_event() {
        let source = broadcast::Sender::new(16);
        let relay = SubscriptionEventRelay::new(source.clone(), |event: u8| event, 3);
        let mut queue = relay.subscribe(|_| true);
        for (events, expected) in [(0..3, Some(0)), (3..5, None)] {
            for event in events {
                source.send(event).unwrap();
            }
            relay.deliver();
            assert_eq!(next_event(&mut queue).await, expected);
        }
    }

    #[test]
    fn subscribers_receive_new_matching_events_until_their_queue_overflows() {
        let source = broadcast::Sender::new(16);
        let relay = SubscriptionEventRelay::new(source.clone(), |event: u8| event, 3);
        let all = relay.subscribe(|_| true);
        source.send(0).unwrap();
        let even = relay.subscribe(|event| event % 2 == 0);
        for event in 1..6 {
            assert_eq!(source.send(event).unwrap(), 1, "the source has one receiver");
        }
        assert!(relay.deliver());
        let drain = |mut queue: mpsc::Receiver<u8>| {
            (std::iter::from_fn(|| queue.try_recv().ok()).collect::<Vec<_>>(), queue.is_closed())
        };
        assert_eq!([all, even].map(drain), [(vec![0, 1, 2], true), (vec![2, 4], false)]);
        source.send(7).unwrap();
        assert!(!relay.deliver());
        assert_eq!(source.receiver_count(), 0);
    }
}
