//! `--load-state` and `--restore`: fills the directories of a new chain before any member runs.
//!
//! A state file is first converted to a backup, so both flags end in the same restore. An existing
//! chain is never replaced, and repeating an interrupted command finishes it.

mod backup_source;
mod member_marks;
mod state_source;
mod work_directory;

use crate::{devnet_backup, state_file::AnvilStateFile};
use anyhow::{Context, ensure};
use blockraft_bucket::displayed_location;
use blockraft_genesis::ClusterGenesis;
use blockraft_host::{ports::locally_reachable_address, restore_report};
use blockraft_member::{init, last_run_settings::LastRunSettings};
use blockraft_node::{
    MemberAddresses, PersistentForkOptions,
    offline::{RestoredCluster, StagedMember},
};
use blockraft_options::{
    DevNodeArgs, DevnetArgs,
    accounts::{self, DEV_ACCOUNT_COUNT, DEV_DERIVATION_PATH, DEV_MNEMONIC},
};
use blockraft_primitives::{NodeId, StateReader};
use blockraft_storage::{
    Store,
    state_transfer::{
        BackupAttachment,
        backup::{BackupReader, RestoreTarget},
    },
};
use blockraft_terminal::terminal_output;
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};
use work_directory::SeedWorkDirectory;

/// The content with which a new chain starts.
pub(super) struct ChainSeed {
    work: SeedWorkDirectory,
    source: SeedSource,
}

enum SeedSource {
    StateFile(Box<AnvilStateFile>),
    Backup { path: PathBuf, attachments: Vec<BackupAttachment>, target: Option<RestoreTarget> },
}

/// A member of the new chain.
pub(super) struct SeededMember {
    pub(super) id: NodeId,
    pub(super) datadir: PathBuf,
    pub(super) raft_addr: SocketAddr,
    pub(super) rpc_addr: SocketAddr,
}

impl ChainSeed {
    /// Opens the seed of `dev`, and adapts the flags to it. Returns `None` without a seed, or if
    /// `root` has a chain.
    pub(super) fn for_single_node(
        args: &mut DevNodeArgs,
        root: &Path,
    ) -> anyhow::Result<Option<Self>> {
        let Some(file) = args.chain.load_state.clone() else {
            return work_directory::ensure_not_interrupted(root).map(|()| None);
        };
        let Some(work) = SeedWorkDirectory::begin(root, "--load-state")? else { return Ok(None) };
        ensure!(
            !args.shared.authrpc.is_enabled(),
            "--load-state needs test methods: remove --authrpc.*"
        );
        let state = state_source::open(&file, &mut args.chain, &mut args.fork)?;
        member_marks::discard_unfinished(root)?;
        Ok(Some(Self { work, source: SeedSource::StateFile(Box::new(state)) }))
    }

    /// Opens the seed of `devnet`, as [`Self::for_single_node`] does. `--restore` takes precedence,
    /// so that it can be added to the command of the original.
    pub(super) fn for_devnet(args: &mut DevnetArgs, root: &Path) -> anyhow::Result<Option<Self>> {
        init::check_dev_datadir_layout(root, true)?;
        let Some(path) = args.restore.as_ref().or(args.chain.load_state.as_ref()).cloned() else {
            return work_directory::ensure_not_interrupted(root).map(|()| None);
        };
        let flag = if args.restore.is_some() { "--restore" } else { "--load-state" };
        let Some(work) = SeedWorkDirectory::begin(root, flag)? else { return Ok(None) };
        ensure!(!args.follow.is_enabled(), "{flag} needs test methods: remove --follow");

        let source = if args.restore.is_some() {
            let (path, attachments) = backup_source::open(&path, args, &work)
                .with_context(|| format!("cannot restore {}", displayed_location(&path)))?;
            SeedSource::Backup { path, attachments, target: args.restore_target.target() }
        } else {
            ensure!(
                !args.shared.authrpc.is_enabled(),
                "{flag} needs test methods: remove --authrpc.*"
            );
            let state = state_source::open(&path, &mut args.chain, &mut args.fork)?;
            member_marks::discard_unfinished(root)?;
            SeedSource::StateFile(Box::new(state))
        };
        Ok(Some(Self { work, source }))
    }

    /// Writes the chain into the directory of each member, and records the run's settings.
    pub(super) fn install(
        self,
        genesis: &ClusterGenesis,
        fork_options: &PersistentForkOptions,
        members: &[SeededMember],
        run: &LastRunSettings,
    ) -> anyhow::Result<()> {
        let Self { work, source } = self;
        let (backup, attachments, target) = match source {
            SeedSource::Backup { path, attachments, target } => (path, attachments, target),
            SeedSource::StateFile(state) => {
                let path = state_source::convert_to_backup(*state, genesis, fork_options, &work)?;
                (path, Vec::new(), None)
            }
        };

        member_marks::discard_unfinished(work.root())?;
        restore_members(&backup, target, genesis, members)
            .with_context(|| format!("cannot restore {}", backup.display()))?;
        devnet_backup::restore_artifacts(work.root(), &attachments)?;
        run.write(work.root());

        let store = Store::open(&members[0].datadir)?;
        terminal_output::print_progress(&format!(
            "the chain continues from block {}",
            store.head_number()
        ));
        if run.has_custom_mnemonic_keys() {
            warn_of_funded_public_accounts(&store)?;
        }
        member_marks::remove_all(work.root())
    }
}

fn restore_members(
    backup: &Path,
    target: Option<RestoreTarget>,
    genesis: &ClusterGenesis,
    members: &[SeededMember],
) -> anyhow::Result<()> {
    let name = init::read_cluster_name(&members[0].datadir);
    let voters = members.iter().map(|member| {
        let rpc_addr = locally_reachable_address(member.rpc_addr).to_string();
        (member.id, MemberAddresses { raft_addr: member.raft_addr.to_string(), rpc_addr })
    });
    let cluster_id = init::derive_cluster_id(genesis, &name);
    let cluster = RestoredCluster::new(cluster_id, voters.collect(), target)?;

    let mut previous = None;
    let mut dropped = None;
    for SeededMember { id, datadir, .. } in members {
        let reader = BackupReader::open_in(backup, blockraft_storage::genesis_workspace(datadir))?;
        let mut progress = restore_report::progress_printer();
        let StagedMember { staging, saved_position: position, cut, dropped_transactions_file } =
            cluster.stage_member(*id, datadir, genesis, reader, &mut progress)?;
        ensure!(
            previous.is_none_or(|previous| previous == position),
            "the backup has changed meanwhile: repeat this command"
        );
        previous = Some(position);
        member_marks::install_marked(staging, datadir)?;
        init::record_cluster_name(datadir, &name)?;
        dropped = dropped.or_else(|| Some((cut?, dropped_transactions_file)));
    }

    if let Some((cut, file)) = dropped {
        terminal_output::print_progress(&restore_report::describe_cut(&cut, file.as_deref()));
    }
    Ok(())
}

fn warn_of_funded_public_accounts(store: &Store) -> anyhow::Result<()> {
    let state = store.state_view(store.head_number())?;
    let mut funded = Vec::new();
    for public in accounts::derive_accounts(DEV_MNEMONIC, DEV_DERIVATION_PATH, DEV_ACCOUNT_COUNT)? {
        if state.account(public.address)?.is_some_and(|account| !account.balance.is_zero()) {
            funded.push(public.address);
        }
    }

    if let Some(first) = funded.first() {
        terminal_output::print_warning(&format!(
            "public test accounts hold funds on this chain ({}, beginning with {first}): any client \
             can sign for them, so empty them with anvil_setBalance and transfer what they own",
            funded.len()
        ));
    }
    Ok(())
}
