//! The clusters of the simulation, and the backups that they upload.

use crate::{
    history::AppliedLog,
    save::UploadedChain,
    writer::{ClusterIdentity, RunningCluster},
};
use alloy_primitives::B256;
use blockraft_node::placement::MemberPlacement;
use blockraft_primitives::{LeadershipTable, RaftLogPosition};
use blockraft_storage::state_transfer::backup::{BackupManifest, RemoteBackupStore, SavedBackup};
use rand::{RngExt, rngs::SmallRng};
use serde_json::{Value, json};

/// The hash of block 0, which all clusters share.
pub(super) const GENESIS_HASH: B256 = B256::repeat_byte(1);
/// The index of the cluster that has another chain id.
pub(super) const UNRELATED: usize = 3;

/// Returns an original, its copy, a cluster that was restored on its machines, and another chain.
pub(super) fn create_clusters(random: &mut SmallRng) -> Vec<RunningCluster> {
    let mut original =
        ClusterIdentity { cluster_id: B256::repeat_byte(2), chain_id: Some(7), members: [].into() };
    for _ in 0..random.random_range(1..=3) {
        add_member(&mut original, random);
    }

    // A copy of the files may keep the addresses. An image of the disks keeps the directories, and
    // may keep the addresses too.
    let mut copy = original.clone();
    let kind = random.random_range(0..3);
    for member in copy.members.values_mut() {
        match kind {
            0 => member.directory = Some(random.random()),
            1 => member.raft_addr = Some(format!("copy-{}", random.random::<u64>())),
            _ => {}
        }
    }

    let members = original.members.values().map(|member| (random.random(), member.clone()));
    let restored = ClusterIdentity { members: members.collect(), ..original.clone() };
    let mut unrelated = ClusterIdentity { chain_id: Some(8), members: [].into(), ..original };
    add_member(&mut unrelated, random);

    let run = |identity| RunningCluster { identity, log: parted_log(random.random()) };
    [original, copy, restored, unrelated].map(run).into()
}

/// Returns a log whose first leadership all clusters share, and whose second has this id.
pub(super) fn parted_log(id: u64) -> AppliedLog {
    let mut leaderships = LeadershipTable::default();
    leaderships.record_leadership(None, RaftLogPosition { term: 1, leader: 0, index: 1 }, 0);
    leaderships.record_leadership(None, RaftLogPosition { term: 2, leader: 0, index: 10 }, id);
    AppliedLog { last_index: 20, leaderships }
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
    log: &AppliedLog,
    replaces_state: bool,
) -> anyhow::Result<UploadedChain> {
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
    let last_entry = log.last_entry();
    Ok(UploadedChain { manifest: serde_json::from_value(manifest)?, saved, last_entry })
}
