//! Members that are known by host names, with a name server that fails or falls silent.

use super::harness::{CLUSTER, Echo, PATIENCE};
use crate::{Plane, Resolver, Spawner, Transport, TransportConfig, TransportError};
use blockraft_primitives::NodeId;
use blockraft_storage::Identity;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use std::{io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

const NAME: &str = "node2.test:8645";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record {
    Address(SocketAddr),
    Missing,
    /// Lookups block.
    Silent,
}

/// A name server with one record.
struct NameServer(Mutex<Record>, Condvar);

impl NameServer {
    fn set(&self, record: Record) {
        *self.0.lock() = record;
        self.1.notify_all();
    }

    fn look_up(&self) -> io::Result<Vec<SocketAddr>> {
        let mut record = self.0.lock();
        self.1.wait_while(&mut record, |record| *record == Record::Silent);
        match *record {
            Record::Address(address) => Ok(vec![address]),
            Record::Missing | Record::Silent => Err(io::Error::other("no such name")),
        }
    }
}

fn identity(node_id: NodeId) -> Identity {
    Identity { cluster_id: CLUSTER, node_id }
}

/// Returns node 1, which knows node 2 by [`NAME`], and its name server.
fn dialler(record: Record, handshake_timeout: Duration) -> (Transport, Arc<NameServer>) {
    let names = Arc::new(NameServer(Mutex::new(record), Condvar::new()));
    let server = Arc::clone(&names);
    let resolver = Resolver::new(move |_| server.look_up());
    let config = TransportConfig { resolver, handshake_timeout, ..TransportConfig::default() };
    let transport = Transport::new(identity(1), config, Spawner::default());
    transport.set_address(2, NAME);
    (transport, names)
}

/// Starts node 2 at a new address.
async fn listener() -> (SocketAddr, Spawner) {
    let spawner = Spawner::default();
    let transport = Transport::new(identity(2), TransportConfig::default(), spawner.clone());
    let socket = Transport::bind("127.0.0.1:0").await.unwrap();
    (transport.serve(socket, Arc::new(Echo)).unwrap(), spawner)
}

async fn ask(transport: &Transport, plane: Plane) -> Result<Bytes, TransportError> {
    transport.request(2, plane, 1, Bytes::new(), PATIENCE).await
}

/// Repeats a request until its result is as expected.
async fn until(transport: &Transport, expected: impl Fn(Result<Bytes, String>) -> bool) {
    let repeat = async {
        while !expected(ask(transport, Plane::Control).await.map_err(|error| error.to_string())) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, repeat).await.expect("the expected result comes");
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_is_dialled_during_a_dns_outage_and_reresolved_afterwards() {
    let (address, first) = listener().await;
    let (transport, names) = dialler(Record::Address(address), PATIENCE);
    ask(&transport, Plane::Control).await.unwrap();

    // A new leader opens its replication connections, and a follower checks whether its leader is
    // gone.
    names.set(Record::Silent);
    ask(&transport, Plane::Replication).await.unwrap();
    assert_eq!(transport.identify(NAME).await.unwrap(), 2);

    let (moved, _second) = listener().await;
    first.stop.cancel();
    let blames_dns = |text: &str| text.contains("DNS lookup of node2.test:8645 has not finished");
    until(&transport, |result| result.is_err_and(|text| blames_dns(&text))).await;
    names.set(Record::Address(moved));
    until(&transport, |result| result.is_ok()).await;

    names.set(Record::Missing);
    ask(&transport, Plane::Snapshot).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_or_slow_first_dns_lookup_is_reported_and_its_late_result_is_used() {
    let (transport, _) = dialler(Record::Missing, PATIENCE);
    let error = ask(&transport, Plane::Control).await.unwrap_err().to_string();
    assert!(error.ends_with("the DNS lookup of node2.test:8645 failed: no such name"), "{error}");

    let (transport, names) = dialler(Record::Silent, Duration::from_millis(500));
    let error = ask(&transport, Plane::Control).await.unwrap_err().to_string();
    assert!(error.ends_with("the DNS lookup of node2.test:8645 has not finished"), "{error}");
    let (address, _spawner) = listener().await;
    names.set(Record::Address(address));
    until(&transport, |result| result.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_that_has_connected_is_reached_although_its_name_is_stale() {
    let serve = async |transport: &Transport| {
        let socket = Transport::bind("127.0.0.1:0").await.unwrap();
        transport.serve(socket, Arc::new(Echo)).unwrap()
    };
    // Another member has the address that the name server still returns.
    let third = Transport::new(identity(3), TransportConfig::default(), Spawner::default());
    let (first, _names) = dialler(Record::Address(serve(&third).await), PATIENCE);
    let second = Transport::new(identity(2), TransportConfig::default(), Spawner::default());
    let name = format!("node2.test:{}", serve(&second).await.port());
    first.set_address(2, &name);
    assert!(matches!(ask(&first, Plane::Control).await, Err(TransportError::Rejected { .. })));

    second.set_address(1, &serve(&first).await.to_string());
    second.request(1, Plane::Control, 1, Bytes::new(), PATIENCE).await.unwrap();
    until(&first, |result| result.is_ok()).await;
}
