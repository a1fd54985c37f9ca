//! The clusters of the simulation, and the backups that they upload.

use crate::writer::ClusterIdentity;
use alloy_primitives::B256;
use blockraft_node::placement::MemberPlacement;
use blockraft_storage::state_transfer::backup::{
    BackupManifest, RemoteBackupStore, SavedBackup, SavedRemoteBackup,
};
use rand::{RngExt, rngs::SmallRng};
use serde_json::{Value, json};

/// The hash of block 0, which all clusters share.
pub(super) const GENESIS_HASH: B256 = B256::repeat_byte(1);
/// The index of the cluster that has another chain id.
pub(super) const UNRELATED: usize = 3;

/// Returns an original, its copy, a cluster that was restored on its machines, and another chain.
pub(super) fn create_clusters(random: &mut SmallRng) -> Vec<ClusterIdentity> {
    let mut original =
        ClusterIdentity { cluster_id: B256::repeat_byte(2), chain_id: Some(7), members: [].into() };
    for _ in 0..random.random_range(1..=3) {
        add_member(&mut original, random);
    }

    // A copy of the files may keep the addresses, and an image of the disks keeps the directories.
    let mut copy = original.clone();
    let is_image = random.random_bool(0.5);
    for member in copy.members.values_mut() {
        if is_image {
            member.raft_addr = Some(format!("copy-{}", random.random::<u64>()));
        } else {
            member.directory = Some(random.random());
        }
    }

    let members = original.members.values().map(|member| (random.random(), member.clone()));
    let restored = ClusterIdentity { members: members.collect(), ..original.clone() };
    let mut unrelated = ClusterIdentity { chain_id: Some(8), members: [].into(), ..original };
    add_member(&mut unrelated, random);
    vec![original, copy, restored, unrelated]
}

pub(super) fn add_member(cluster: &mut ClusterIdentity, random: &mut SmallRng) {
    let raft_addr = Some(format!("node-{}", random.random::<u64>()));
    let member = MemberPlacement { raft_addr, directory: Some(random.random()) };
    cluster.members.insert(random.random(), member);
}

/// Uploads the files of a backup, each of which holds the index of its cluster.
pub(super) fn upload_chain(
    store: &dyn RemoteBackupStore,
    base: Option<&BackupManifest>,
    cluster: usize,
    replaces_state: bool,
) -> anyhow::Result<SavedRemoteBackup> {
    let add_file = |kind: &str| -> anyhow::Result<Value> {
        let (name, mut file) = store.create(kind);
        file.write_all(&[cluster as u8])?;
        file.flush()?;
        Ok(json!({ "name": name, "bytes": 1 }))
    };

    let genesis = (0, GENESIS_HASH);
    let plan =
        json!({ "genesis": GENESIS_HASH, "base": genesis, "first_block": 1, "keys": 0, "head": 0 });
    let mut manifest =
        base.map_or_else(|| json!({ "plan": plan, "blocks": [] }), |base| json!(base));
    if base.is_none() || replaces_state {
        manifest["state"] = add_file("state")?;
    }
    let blocks = json!({ "file": add_file("blocks")?, "first": 1, "last": genesis, "base": 0 });
    manifest["blocks"].as_array_mut().unwrap().push(blocks);
    manifest["position"] = add_file("position")?;

    let saved = SavedBackup {
        first_block: 1,
        has_all_blocks: true,
        last_block: 0,
        written_bytes: 0,
        kept_generation: None,
    };
    Ok(SavedRemoteBackup { manifest: serde_json::from_value(manifest)?, saved })
}
