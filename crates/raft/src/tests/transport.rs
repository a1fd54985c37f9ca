//! Tests of the transport alone: concurrent requests and failure cases.

use super::harness::{CLUSTER, Echo, PATIENCE};
use crate::{
    Handler, HandlerError, Plane, Rejection, Spawner, Transport, TransportConfig, TransportError,
};
use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use blockraft_storage::Identity;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use std::{sync::Arc, time::Duration};
use tokio::sync::Semaphore;

fn transport(cluster_id: B256, node_id: NodeId) -> (Transport, Spawner) {
    let spawner = Spawner::default();
    let identity = Identity { cluster_id, node_id };
    (Transport::new(identity, TransportConfig::default(), spawner.clone()), spawner)
}

async fn serve(transport: &Transport, handler: Arc<dyn Handler>) -> String {
    let listener = Transport::bind("127.0.0.1:0").await.unwrap();
    transport.serve(listener, handler).unwrap().to_string()
}

async fn ask(transport: &Transport, peer: NodeId, text: &str) -> Result<Bytes, TransportError> {
    let payload = Bytes::copy_from_slice(text.as_bytes());
    transport.request(peer, Plane::Data, 1, payload, PATIENCE).await
}

/// Echoes requests, but responds to the payload `slow` only when the test adds a permit.
struct Gate(Arc<Semaphore>);

impl Handler for Gate {
    fn handle(
        &self,
        _peer: NodeId,
        _plane: Plane,
        _kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, HandlerError>> {
        let gate = Arc::clone(&self.0);
        async move {
            if payload == "slow" {
                gate.acquire().await.expect("never closed").forget();
            }
            Ok(payload)
        }
        .boxed()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_responses_overtake_slow_ones_on_one_connection() {
    let (server, _spawner) = transport(CLUSTER, 1);
    let gate = Arc::new(Semaphore::new(0));
    let address = serve(&server, Arc::new(Gate(Arc::clone(&gate)))).await;
    let (client, _spawner) = transport(CLUSTER, 2);
    client.set_address(1, &address);
    let slow = tokio_util::task::TaskTracker::new().spawn({
        let client = client.clone();
        async move { ask(&client, 1, "slow").await }
    });
    for n in 0..100 {
        let text = format!("quick {n}");
        assert_eq!(ask(&client, 1, &text).await, Ok(Bytes::from(text)));
    }
    assert!(!slow.is_finished());
    gate.add_permits(1);
    assert_eq!(slow.await.unwrap(), Ok(Bytes::from("slow")));
}

#[tokio::test(flavor = "multi_thread")]
async fn transport_failures_have_distinct_errors() {
    let (server, _spawner) = transport(CLUSTER, 1);
    let gate = Arc::new(Semaphore::new(0));
    let gated = serve(&server, Arc::new(Gate(gate))).await;
    let echo = serve(&server, Arc::new(Echo)).await;
    let (client, _spawner) = transport(CLUSTER, 2);

    assert_eq!(ask(&client, 1, "x").await, Err(TransportError::UnknownPeer(1)));

    client.set_address(1, "127.0.0.1:1");
    let refused = ask(&client, 1, "x").await;
    assert!(matches!(refused, Err(TransportError::Unreachable { peer: 1, .. })), "{refused:?}");

    client.set_address(1, &gated);
    let after = Duration::from_millis(50);
    let late = client.request(1, Plane::Data, 1, Bytes::from("slow"), after).await;
    assert_eq!(late, Err(TransportError::Timeout { peer: 1, after }));

    client.set_address(1, &echo);
    let refused = client.request(1, Plane::Data, 0, Bytes::new(), PATIENCE).await;
    assert_eq!(refused, Err(TransportError::Refused { peer: 1, message: "no".to_owned() }));

    // Another node listens at the address.
    client.set_address(7, &echo);
    let rejection = Rejection::Node { got: 1, expected: 7 };
    assert_eq!(ask(&client, 7, "x").await, Err(TransportError::Rejected { peer: 7, rejection }));

    let (foreign_node, _spawner) = transport(B256::ZERO, 2);
    foreign_node.set_address(1, &echo);
    let rejection = Rejection::Cluster { got: CLUSTER, expected: B256::ZERO };
    assert_eq!(
        ask(&foreign_node, 1, "x").await,
        Err(TransportError::Rejected { peer: 1, rejection })
    );

    let (duplicate_node, _spawner) = transport(CLUSTER, 1);
    duplicate_node.set_address(1, &echo);
    let rejection = Rejection::SameNode(1);
    assert_eq!(
        ask(&duplicate_node, 1, "x").await,
        Err(TransportError::Rejected { peer: 1, rejection })
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn transport_reconnects_after_a_peer_outage() {
    let (server, spawner) = transport(CLUSTER, 1);
    let address = serve(&server, Arc::new(Echo)).await;
    let (client, _spawner) = transport(CLUSTER, 2);
    client.set_address(1, &address);
    assert_eq!(ask(&client, 1, "before").await, Ok(Bytes::from("before")));

    spawner.stop.cancel();
    spawner.tasks.close();
    spawner.tasks.wait().await;
    let away = ask(&client, 1, "away").await;
    assert!(
        matches!(
            away,
            Err(TransportError::Unreachable { .. } | TransportError::Disconnected { .. })
        ),
        "{away:?}"
    );

    let (server, _spawner) = transport(CLUSTER, 1);
    let listener = Transport::bind(&address).await.unwrap();
    server.serve(listener, Arc::new(Echo)).unwrap();
    let back = async {
        while ask(&client, 1, "after").await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, back).await.expect("connected again");
}

#[tokio::test(flavor = "multi_thread")]
async fn excluded_member_receives_application_requests_but_no_raft_traffic() {
    let (server, _) = transport(CLUSTER, 1);
    let (client, _) = transport(CLUSTER, 2);
    client.set_address(1, &serve(&server, Arc::new(Echo)).await);
    client.set_excluded([1].into());
    for plane in [Plane::Control, Plane::Replication, Plane::Snapshot] {
        let response = client.request(1, plane, 1, Bytes::new(), PATIENCE).await;
        assert!(matches!(response, Err(TransportError::Unreachable { .. })), "{plane}");
    }
    assert_eq!(ask(&client, 1, "data").await, Ok(Bytes::from("data")));
    client.set_excluded([].into());
    assert!(client.request(1, Plane::Control, 1, Bytes::new(), PATIENCE).await.is_ok());
}
