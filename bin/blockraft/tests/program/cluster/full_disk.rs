//! Tests of full disks: a leader without free space transfers leadership, and if no member has
//! space, writes wait until it is freed.

use crate::cluster::harness::{Devnet, eventually, rpc_call, signed_transfer, wait_for_receipt};
use alloy_primitives::Address;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// Mounted tmpfs file systems, which are unmounted on drop.
pub(super) struct TmpfsMounts(Vec<PathBuf>);

impl TmpfsMounts {
    /// Mounts a tmpfs at each path. Returns `None` if this process is not permitted to mount.
    pub(super) fn mount(paths: Vec<PathBuf>) -> Option<Self> {
        let mut disks = Self(Vec::new());
        for path in paths {
            fs::create_dir_all(&path).unwrap();
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", "size=160m", "blockraft-test"]).arg(&path);
            if !mount.output().is_ok_and(|output| output.status.success()) {
                return None;
            }
            disks.0.push(path);
        }
        Some(disks)
    }
}

impl Drop for TmpfsMounts {
    fn drop(&mut self) {
        for path in &self.0 {
            // A failed unmount is ignored: a tmpfs holds only memory, which a reboot frees.
            let _ = Command::new("umount").arg("-l").arg(path).status();
        }
    }
}

/// Writes a file that leaves only a few MiB free on the disk of `datadir`.
pub(super) fn fill_disk(datadir: &Path) {
    let free = blockraft_storage::disk_space(datadir).unwrap().free_bytes;
    fs::write(datadir.join("filler"), vec![7; (free - (4 << 20)) as usize]).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_transfers_leadership_and_a_full_cluster_waits_for_space() {
    let dir = tempfile::tempdir().unwrap();
    let paths = (1..=3).map(|id| dir.path().join(format!("node-{id}"))).collect();
    let Some(_disks) = TmpfsMounts::mount(paths) else {
        return blockraft_test_support::report_skipped_test("the right to mount a tmpfs", None);
    };
    let mut net = Devnet::start(dir.path(), &[]);
    let first = net.leader;
    let clients: Vec<_> = net.nodes.iter().map(|node| node.client()).collect();
    let datadirs: Vec<_> = net.nodes.iter().map(|node| node.datadir.clone()).collect();

    fill_disk(&net.node(first).datadir.clone());
    eventually("another one leads", Duration::from_secs(30), async || {
        let status = rpc_call(&clients[0], "blockraft_status", vec![]).await.ok()?;
        status["leader"].as_u64().filter(|leader| *leader != first)
    })
    .await;
    let (hash, raw) = signed_transfer(&net.keys[0], 0, Address::repeat_byte(7));
    rpc_call(&clients[0], "eth_sendRawTransaction", vec![raw.into()]).await.unwrap();
    wait_for_receipt(&clients[first as usize - 1], hash).await;

    datadirs.iter().filter(|datadir| !datadir.join("filler").exists()).for_each(|d| fill_disk(d));
    let send = async |nonce| {
        let (hash, raw) = signed_transfer(&net.keys[1], nonce, Address::repeat_byte(7));
        let sent = rpc_call(&clients[1], "eth_sendRawTransaction", vec![raw.into()]).await;
        sent.map(|_| hash).map_err(|error| error.to_string())
    };
    let mut nonce = 0;
    let error = eventually("writes are refused", Duration::from_secs(60), async || {
        let result = send(nonce).await;
        nonce += u64::from(result.is_ok());
        result.err()
    })
    .await;
    // A write that has reached the log of a leader waits there for free disk space.
    assert!(
        error.contains("too little disk space") || error.contains("outcome unknown"),
        "{error}"
    );

    datadirs.iter().for_each(|datadir| fs::remove_file(datadir.join("filler")).unwrap());
    let last = eventually("writes go on", Duration::from_secs(60), async || send(nonce).await.ok());
    wait_for_receipt(&clients[1], last.await).await;
    net.stop();
}
