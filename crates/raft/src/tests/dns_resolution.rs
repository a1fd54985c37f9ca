//! Members that are known by host names, with a name server that fails or falls silent.

use super::harness::{EchoHandler, TEST_CLUSTER_ID, TEST_TIMEOUT};
use crate::{
    CachingDnsResolver, PeerTrafficClass, PeerTransport, PeerTransportConfig, PeerTransportError,
    TaskSpawner,
};
use blockraft_primitives::NodeId;
use blockraft_storage::NodeIdentity;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

const PEER_HOST_NAME: &str = "node2.test:8645";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FakeDnsRecord {
    Address(SocketAddr),
    Missing,
    /// Lookups block.
    Hanging,
}

/// A name server with one record.
struct FakeNameServer(Mutex<FakeDnsRecord>, Condvar);

impl FakeNameServer {
    fn set(&self, record: FakeDnsRecord) {
        *self.0.lock() = record;
        self.1.notify_all();
    }

    fn look_up(&self) -> io::Result<Vec<SocketAddr>> {
        let mut record = self.0.lock();
        self.1.wait_while(&mut record, |record| *record == FakeDnsRecord::Hanging);
        match *record {
            FakeDnsRecord::Address(address) => Ok(vec![address]),
            FakeDnsRecord::Missing | FakeDnsRecord::Hanging => {
                Err(io::Error::other("no such name"))
            }
        }
    }
}

fn identity(node_id: NodeId) -> NodeIdentity {
    NodeIdentity { cluster_id: TEST_CLUSTER_ID, node_id }
}

/// Returns node 1, which knows node 2 by [`PEER_HOST_NAME`], and its name server.
fn dialling_node(
    record: FakeDnsRecord,
    handshake_timeout: Duration,
) -> (PeerTransport, Arc<FakeNameServer>) {
    let names = Arc::new(FakeNameServer(Mutex::new(record), Condvar::new()));
    let server = Arc::clone(&names);
    let resolver = CachingDnsResolver::new(move |_| server.look_up());
    let config =
        PeerTransportConfig { resolver, handshake_timeout, ..PeerTransportConfig::default() };
    let transport = PeerTransport::new(identity(1), config, TaskSpawner::default());
    transport.set_address(2, PEER_HOST_NAME);
    (transport, names)
}

/// Starts node 2 at a new address.
async fn start_listening_node() -> (SocketAddr, TaskSpawner) {
    let spawner = TaskSpawner::default();
    let transport =
        PeerTransport::new(identity(2), PeerTransportConfig::default(), spawner.clone());
    let socket = PeerTransport::bind("127.0.0.1:0").await.unwrap();
    (transport.serve(socket, Arc::new(EchoHandler)).unwrap(), spawner)
}

async fn request_node_2(
    transport: &PeerTransport,
    plane: PeerTrafficClass,
) -> Result<Bytes, PeerTransportError> {
    transport.request(2, plane, 1, Bytes::new(), TEST_TIMEOUT).await
}

/// Repeats a request until its result is as expected.
async fn retry_until(transport: &PeerTransport, expected: impl Fn(Result<Bytes, String>) -> bool) {
    let repeat = async {
        while !expected(
            request_node_2(transport, PeerTrafficClass::Control)
                .await
                .map_err(|error| error.to_string()),
        ) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, repeat).await.expect("the expected result comes");
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_is_dialled_during_a_dns_outage_and_reresolved_afterwards() {
    let (address, first) = start_listening_node().await;
    let (transport, names) = dialling_node(FakeDnsRecord::Address(address), TEST_TIMEOUT);
    request_node_2(&transport, PeerTrafficClass::Control).await.unwrap();

    // A new leader opens its replication connections, and a follower checks whether its leader is
    // gone.
    names.set(FakeDnsRecord::Hanging);
    request_node_2(&transport, PeerTrafficClass::Replication).await.unwrap();
    assert_eq!(transport.identify_node_at(PEER_HOST_NAME).await.unwrap(), 2);

    let (moved, _second) = start_listening_node().await;
    first.shutdown.cancel();
    let blames_dns = |text: &str| text.contains("DNS lookup of node2.test:8645 has not finished");
    retry_until(&transport, |result| result.is_err_and(|text| blames_dns(&text))).await;
    names.set(FakeDnsRecord::Address(moved));
    retry_until(&transport, |result| result.is_ok()).await;

    names.set(FakeDnsRecord::Missing);
    request_node_2(&transport, PeerTrafficClass::Snapshot).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_or_slow_first_dns_lookup_is_reported_and_its_late_result_is_used() {
    let (transport, _) = dialling_node(FakeDnsRecord::Missing, TEST_TIMEOUT);
    let error =
        request_node_2(&transport, PeerTrafficClass::Control).await.unwrap_err().to_string();
    assert!(error.ends_with("the DNS lookup of node2.test:8645 failed: no such name"), "{error}");

    let (transport, names) = dialling_node(FakeDnsRecord::Hanging, Duration::from_millis(500));
    let error =
        request_node_2(&transport, PeerTrafficClass::Control).await.unwrap_err().to_string();
    assert!(error.ends_with("the DNS lookup of node2.test:8645 has not finished"), "{error}");
    let (address, _spawner) = start_listening_node().await;
    names.set(FakeDnsRecord::Address(address));
    retry_until(&transport, |result| result.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_that_has_connected_is_reached_although_its_name_is_stale() {
    let serve = async |transport: &PeerTransport| {
        let socket = PeerTransport::bind("127.0.0.1:0").await.unwrap();
        transport.serve(socket, Arc::new(EchoHandler)).unwrap()
    };
    // Another member has the address that the name server still returns.
    let third =
        PeerTransport::new(identity(3), PeerTransportConfig::default(), TaskSpawner::default());
    let (first, _names) = dialling_node(FakeDnsRecord::Address(serve(&third).await), TEST_TIMEOUT);
    let second =
        PeerTransport::new(identity(2), PeerTransportConfig::default(), TaskSpawner::default());
    let name = format!("node2.test:{}", serve(&second).await.port());
    first.set_address(2, &name);
    assert!(matches!(
        request_node_2(&first, PeerTrafficClass::Control).await,
        Err(PeerTransportError::HandshakeRejected { .. })
    ));

    second.set_address(1, &serve(&first).await.to_string());
    second.request(1, PeerTrafficClass::Control, 1, Bytes::new(), TEST_TIMEOUT).await.unwrap();
    retry_until(&first, |result| result.is_ok()).await;
}
