//! Tests of readiness probes over HTTPS.

// Other systems ignore `SSL_CERT_FILE`.
#![cfg(target_os = "linux")]

use crate::cluster::harness::blockraft_command;
use blockraft_test_support::{NodeProcess, reserve_ports};
use std::fs;

#[test]
fn status_requests_readyz_with_the_system_trust_store() {
    let dir = tempfile::tempdir().unwrap();
    let command = |line: &str| {
        let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(dir.path());
        command
    };
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    fs::write(dir.path().join("cert.pem"), identity.cert.pem()).unwrap();
    fs::write(dir.path().join("key.pem"), identity.signing_key.serialize_pem()).unwrap();
    let genesis = command(&format!("genesis --chain-id 4711 --fund 0x{:040}=1", 99)).output();
    fs::write(dir.path().join("genesis.json"), genesis.unwrap().stdout).unwrap();
    let port = reserve_ports(2);
    let rpc = format!("127.0.0.1:{port}");
    let raft = format!("127.0.0.1:{}", port + 1);
    // Without the `blockraft` namespace, only `/readyz` reports readiness.
    let mut node = command(&format!(
        "node --genesis genesis.json --datadir data --node-id 1 --rpc-addr {rpc} --raft-addr {raft} --members 1={raft}/{rpc} \
         --http.api eth --http.tls-cert cert.pem --http.tls-key key.pem"
    ));
    let mut node = NodeProcess::spawn(&mut node);
    let mut health = command(&format!("health --rpc https://{rpc}"));
    node.wait_until(|_| health.output().unwrap().status.success().then_some(())).unwrap();

    for scheme in ["https", "http"] {
        // Only the lower-case name is exempt from verification.
        let mut status = command(&format!("status --ready --rpc {scheme}://LOCALHOST:{port}"));
        assert!(!status.output().unwrap().status.success(), "the certificate is not trusted");
        let trusted = status.env("SSL_CERT_FILE", "cert.pem").output().unwrap();
        assert!(trusted.status.success() && trusted.stdout == b"ready\n", "{trusted:?}");
    }
}
