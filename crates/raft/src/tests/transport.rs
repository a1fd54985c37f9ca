//! Tests of the transport alone: concurrent requests and failure cases.

use super::harness::{EchoHandler, TEST_CLUSTER_ID, TEST_TIMEOUT};
use crate::{
    HandshakeRejection, PeerHandlerError, PeerRequestHandler, PeerTrafficClass, PeerTransport,
    PeerTransportConfig, PeerTransportError, TaskSpawner,
};
use alloy_primitives::B256;
use blockraft_primitives::NodeId;
use blockraft_storage::NodeIdentity;
use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use std::{sync::Arc, time::Duration};
use tokio::sync::Semaphore;

fn transport(cluster_id: B256, node_id: NodeId) -> (PeerTransport, TaskSpawner) {
    let spawner = TaskSpawner::default();
    let identity = NodeIdentity { cluster_id, node_id };
    (PeerTransport::new(identity, PeerTransportConfig::default(), spawner.clone()), spawner)
}

async fn serve(transport: &PeerTransport, handler: Arc<dyn PeerRequestHandler>) -> String {
    let listener = PeerTransport::bind("127.0.0.1:0").await.unwrap();
    transport.serve(listener, handler).unwrap().to_string()
}

async fn send_text(
    transport: &PeerTransport,
    peer: NodeId,
    text: &str,
) -> Result<Bytes, PeerTransportError> {
    let payload = Bytes::copy_from_slice(text.as_bytes());
    transport.request(peer, PeerTrafficClass::Data, 1, payload, TEST_TIMEOUT).await
}

/// Echoes requests, but responds to the payload `slow` only when the test adds a permit.
struct GatedEchoHandler(Arc<Semaphore>);

impl PeerRequestHandler for GatedEchoHandler {
    fn handle(
        &self,
        _peer: NodeId,
        _plane: PeerTrafficClass,
        _kind: u8,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerHandlerError>> {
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
    let (server, _spawner) = transport(TEST_CLUSTER_ID, 1);
    let gate = Arc::new(Semaphore::new(0));
    let address = serve(&server, Arc::new(GatedEchoHandler(Arc::clone(&gate)))).await;
    let (client, _spawner) = transport(TEST_CLUSTER_ID, 2);
    client.set_address(1, &address);
    let slow = tokio_util::task::TaskTracker::new().spawn({
        let client = client.clone();
        async move { send_text(&client, 1, "slow").await }
    });
    for n in 0..100 {
        let text = format!("quick {n}");
        assert_eq!(send_text(&client, 1, &text).await, Ok(Bytes::from(text)));
    }
    assert!(!slow.is_finished());
    gate.add_permits(1);
    assert_eq!(slow.await.unwrap(), Ok(Bytes::from("slow")));
}

#[tokio::test(flavor = "multi_thread")]
async fn request_in_flight_gets_its_response_after_the_peers_address_has_changed() {
    let (server, _spawner) = transport(TEST_CLUSTER_ID, 1);
    let gate = Arc::new(Semaphore::new(0));
    let first = serve(&server, Arc::new(GatedEchoHandler(Arc::clone(&gate)))).await;
    let second = serve(&server, Arc::new(EchoHandler)).await;
    let (client, _spawner) = transport(TEST_CLUSTER_ID, 2);
    client.set_address(1, &first);

    let mut slow = send_text(&client, 1, "slow").boxed();
    assert!(futures::poll!(&mut slow).is_pending());
    assert_eq!(send_text(&client, 1, "sent later").await, Ok(Bytes::from("sent later")));
    client.set_address(1, &second);
    // Only the second address responds to this at once.
    assert_eq!(send_text(&client, 1, "slow").await, Ok(Bytes::from("slow")));

    gate.add_permits(1);
    assert_eq!(slow.await, Ok(Bytes::from("slow")));
}

#[tokio::test(flavor = "multi_thread")]
async fn transport_failures_have_distinct_errors() {
    let (server, _spawner) = transport(TEST_CLUSTER_ID, 1);
    let gate = Arc::new(Semaphore::new(0));
    let gated = serve(&server, Arc::new(GatedEchoHandler(gate))).await;
    let echo = serve(&server, Arc::new(EchoHandler)).await;
    let (client, _spawner) = transport(TEST_CLUSTER_ID, 2);

    assert_eq!(send_text(&client, 1, "x").await, Err(PeerTransportError::UnknownPeer(1)));

    client.set_address(1, "127.0.0.1:1");
    let refused = send_text(&client, 1, "x").await;
    assert!(matches!(refused, Err(PeerTransportError::Unreachable { peer: 1, .. })), "{refused:?}");

    client.set_address(1, &gated);
    let after = Duration::from_millis(50);
    let late = client.request(1, PeerTrafficClass::Data, 1, Bytes::from("slow"), after).await;
    assert_eq!(late, Err(PeerTransportError::Timeout { peer: 1, after }));

    client.set_address(1, &echo);
    let refused = client.request(1, PeerTrafficClass::Data, 0, Bytes::new(), TEST_TIMEOUT).await;
    assert_eq!(refused, Err(PeerTransportError::Refused { peer: 1, message: "no".to_owned() }));

    // Another node listens at the address.
    client.set_address(7, &echo);
    let rejection = HandshakeRejection::UnexpectedNode { got: 1, expected: 7 };
    assert_eq!(
        send_text(&client, 7, "x").await,
        Err(PeerTransportError::HandshakeRejected { peer: 7, rejection })
    );

    let (foreign_node, _spawner) = transport(B256::ZERO, 2);
    foreign_node.set_address(1, &echo);
    let rejection =
        HandshakeRejection::ClusterMismatch { got: TEST_CLUSTER_ID, expected: B256::ZERO };
    assert_eq!(
        send_text(&foreign_node, 1, "x").await,
        Err(PeerTransportError::HandshakeRejected { peer: 1, rejection })
    );

    let (duplicate_node, _spawner) = transport(TEST_CLUSTER_ID, 1);
    duplicate_node.set_address(1, &echo);
    let rejection = HandshakeRejection::SameNodeId(1);
    assert_eq!(
        send_text(&duplicate_node, 1, "x").await,
        Err(PeerTransportError::HandshakeRejected { peer: 1, rejection })
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn transport_reconnects_after_a_peer_outage() {
    let (server, spawner) = transport(TEST_CLUSTER_ID, 1);
    let address = serve(&server, Arc::new(EchoHandler)).await;
    let (client, _spawner) = transport(TEST_CLUSTER_ID, 2);
    client.set_address(1, &address);
    assert_eq!(send_text(&client, 1, "before").await, Ok(Bytes::from("before")));

    spawner.shutdown.cancel();
    spawner.tasks.close();
    spawner.tasks.wait().await;
    let away = send_text(&client, 1, "away").await;
    assert!(
        matches!(
            away,
            Err(PeerTransportError::Unreachable { .. } | PeerTransportError::Disconnected { .. })
        ),
        "{away:?}"
    );

    let (server, _spawner) = transport(TEST_CLUSTER_ID, 1);
    let listener = PeerTransport::bind(&address).await.unwrap();
    server.serve(listener, Arc::new(EchoHandler)).unwrap();
    let back = async {
        while send_text(&client, 1, "after").await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, back).await.expect("connected again");
}

#[tokio::test(flavor = "multi_thread")]
async fn excluded_member_receives_application_requests_but_no_raft_traffic() {
    let (server, _) = transport(TEST_CLUSTER_ID, 1);
    let (client, _) = transport(TEST_CLUSTER_ID, 2);
    client.set_address(1, &serve(&server, Arc::new(EchoHandler)).await);
    client.set_excluded_members([1].into());
    for plane in
        [PeerTrafficClass::Control, PeerTrafficClass::Replication, PeerTrafficClass::Snapshot]
    {
        let response = client.request(1, plane, 1, Bytes::new(), TEST_TIMEOUT).await;
        assert!(matches!(response, Err(PeerTransportError::Unreachable { .. })), "{plane}");
    }
    assert_eq!(send_text(&client, 1, "data").await, Ok(Bytes::from("data")));
    client.set_excluded_members([].into());
    assert!(
        client.request(1, PeerTrafficClass::Control, 1, Bytes::new(), TEST_TIMEOUT).await.is_ok()
    );
}
