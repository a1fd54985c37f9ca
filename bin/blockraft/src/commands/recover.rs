//! `blockraft recover`: continues a cluster that has permanently lost its majority, or whose only voter has lost its log.

use crate::{
    cli::RecoverArgs,
    commands::init::{cluster_id, record_cluster_name},
    system::output::{self, OutputFormat},
};
use blockraft_node::maintenance::{self, Maintenance, StoreOptions};
use blockraft_primitives::node_number;
use std::{collections::BTreeSet, process::ExitCode};

pub(crate) fn run(args: &RecoverArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let RecoverArgs { datadir, force_new_cluster, accept_log_loss, cluster_name } = args;
    let mut maintenance = Maintenance::open(datadir, StoreOptions::default())?;
    let survivor = maintenance::survey(&maintenance)?;
    let id = node_number(maintenance.identity().node_id);
    let is_only_voter = survivor.voters.iter().copied().map(node_number).eq([id]);
    let has_lost_log = maintenance::has_lost_log(&maintenance, &survivor)?;
    if *accept_log_loss {
        anyhow::ensure!(has_lost_log, "the raft log has lost no entries: start the node");
        anyhow::ensure!(
            is_only_voter,
            "node {id} is not the only voter: start it, and it gets the lost entries from the others. If a majority is lost for \
             good, use --force-new-cluster"
        );
        maintenance::accept_log_loss(&maintenance, &survivor)?;
    }
    if let (true, Some(name)) = (force_new_cluster, cluster_name) {
        let cluster_id = cluster_id(maintenance.genesis(), name);
        anyhow::ensure!(
            cluster_id != maintenance.identity().cluster_id,
            "the cluster has the name {name} already: with another one, members that come back cannot go on as the old cluster"
        );
        maintenance::found_cluster(&mut maintenance, &survivor, cluster_id)?;
        record_cluster_name(datadir, name)?;
    }
    let (last, block) = (survivor.last, maintenance.head().number);
    let members: BTreeSet<u64> = survivor.members.into_keys().map(node_number).collect();
    match format {
        OutputFormat::Json => output::print_json(&serde_json::json!({
            "nodeId": id,
            "members": members,
            "lastLogEntry": { "term": last.term, "index": last.index },
            "blockOnDisk": block,
            "isAlone": *force_new_cluster || *accept_log_loss,
            "hasLostEntries": has_lost_log,
        })),
        OutputFormat::Text => output::print(&format!(
            "Node            {id}, of the members {members:?}\n\
             Last log entry  term {}, index {}\n\
             Block on disk   {block}\n\n{}",
            last.term,
            last.index,
            next(args, has_lost_log && is_only_voter),
        )),
    }
    Ok(ExitCode::SUCCESS)
}

/// The next steps for the operator.
fn next(args: &RecoverArgs, is_only_log_lost: bool) -> String {
    let datadir = output::shell_word(&args.datadir);
    match args.cluster_name.as_ref().filter(|_| args.force_new_cluster) {
        Some(name) => format!(
            "It is the only member of cluster {name} now. Start it without --members and --cluster-name.\n\
             Then take others in, one by one, and start each with an empty data directory only after it\n\
             was added: blockraft member add --help"
        ),
        None if args.accept_log_loss => {
            "It continues from the block on disk: start it. Later transactions are lost.\n\
             Add replicas again, each with an empty data directory: blockraft member add --help"
                .to_owned()
        }
        None if is_only_log_lost => format!(
            "Nothing was changed. The raft log has lost entries, and no other voter has them. Put the log back if it still\n\
             exists. If not, the node continues from the block on disk, without later transactions, after:\n  \
             blockraft recover --datadir {datadir} --accept-log-loss"
        ),
        None => format!(
            "Nothing was changed. If a majority of the members can be started again, do that: nothing is lost then. If not,\n\
             look at each that is left, and take the one whose last log entry has the greatest term, then the greatest\n\
             index. It goes on alone, without what only the lost members had, after:\n  \
             blockraft recover --datadir {datadir} --force-new-cluster --cluster-name NEW-NAME"
        ),
    }
}
