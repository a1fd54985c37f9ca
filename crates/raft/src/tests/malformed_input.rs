//! Malformed network input on the Raft port does not harm the cluster.

use super::harness::{
    RaftTestNode, TEST_CLUSTER_ID, start_cluster, test_config, test_item, wait_for_leader,
};
use crate::PEER_PROTOCOL_VERSION;
use blockraft_primitives::limits;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// Encodes a handshake hello independently of [`crate::transport`].
fn encode_hello(magic: &[u8; 8], version: u16, cluster: [u8; 32], node: u64, plane: u8) -> Vec<u8> {
    let mut out = magic.to_vec();
    out.extend(version.to_be_bytes());
    out.extend(cluster);
    out.extend(node.to_be_bytes());
    out.extend([plane, 0]);
    out
}

/// Sends bytes and returns everything received until the node closes the connection.
async fn send_and_read_to_end(node: &RaftTestNode, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(&node.address).await.unwrap();
    // The node may close before it has read everything.
    let _ = stream.write_all(bytes).await;
    let mut response = Vec::new();
    // A connection reset also counts as closing.
    let _ = stream.read_to_end(&mut response).await;
    response
}

const HELLO_MAGIC: &[u8; 8] = b"BLKRAFT\n";

#[tokio::test(flavor = "multi_thread")]
async fn node_survives_garbage_unknown_peers_and_oversized_frames() {
    let nodes = start_cluster(3, test_config()).await;
    let leader = wait_for_leader(&nodes).await;
    let node = &nodes[&leader];

    assert_eq!(send_and_read_to_end(node, b"GET / HTTP/1.1\r\n\r\n").await, [0u8; 0]);
    assert_eq!(send_and_read_to_end(node, &[0xff; 4096]).await, [0u8; 0]);

    let verdict = |response: Vec<u8>| (response.len(), response.last().copied());
    let other_version =
        encode_hello(HELLO_MAGIC, PEER_PROTOCOL_VERSION + 1, TEST_CLUSTER_ID.0, 9, 4);
    assert_eq!(verdict(send_and_read_to_end(node, &other_version).await), (52, Some(2)));
    let other_cluster = encode_hello(HELLO_MAGIC, PEER_PROTOCOL_VERSION, [0; 32], 9, 4);
    assert_eq!(verdict(send_and_read_to_end(node, &other_cluster).await), (52, Some(3)));
    let own_id = encode_hello(HELLO_MAGIC, PEER_PROTOCOL_VERSION, TEST_CLUSTER_ID.0, leader, 4);
    assert_eq!(verdict(send_and_read_to_end(node, &own_id).await), (52, Some(5)));
    let other_plane = encode_hello(HELLO_MAGIC, PEER_PROTOCOL_VERSION, TEST_CLUSTER_ID.0, 9, 200);
    assert_eq!(verdict(send_and_read_to_end(node, &other_plane).await), (52, Some(6)));

    // A peer that announces a frame beyond the limit, and one that sends half a header.
    for length in [limits::PEER_FRAME_BYTES_MAX as u32 + 1, u32::MAX, 3] {
        let mut bytes = encode_hello(HELLO_MAGIC, PEER_PROTOCOL_VERSION, TEST_CLUSTER_ID.0, 9, 1);
        bytes.extend(length.to_be_bytes());
        bytes.extend([1, 2, 3]);
        assert_eq!(verdict(send_and_read_to_end(node, &bytes).await), (52, Some(0)));
    }
    // Malformed frames of every kind are rejected, and the connection stays open.
    for plane in [1, 2, 3] {
        let mut stream = TcpStream::connect(&node.address).await.unwrap();
        stream
            .write_all(&encode_hello(
                HELLO_MAGIC,
                PEER_PROTOCOL_VERSION,
                TEST_CLUSTER_ID.0,
                9,
                plane,
            ))
            .await
            .unwrap();
        let mut response = vec![0; 52];
        stream.read_exact(&mut response).await.unwrap();
        for kind in 0..8u8 {
            let mut frame = 15u32.to_be_bytes().to_vec();
            frame.extend(u64::from(kind).to_be_bytes());
            frame.push(kind);
            frame.extend([0xff; 6]);
            stream.write_all(&frame).await.unwrap();
            let length = stream.read_u32().await.unwrap();
            let mut response = vec![0; length as usize];
            stream.read_exact(&mut response).await.unwrap();
            assert_eq!((response[7], response[8]), (kind, 1), "plane {plane}: {response:?}");
        }
    }

    assert_eq!(node.raft.propose(test_item(1)).await.unwrap().downcast(), Some(test_item(1)));
    assert_eq!(node.raft.status().borrow().leader, Some(leader));
}
