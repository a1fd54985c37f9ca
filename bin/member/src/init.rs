//! `blockraft init`: initialises a data directory from a genesis file.

use crate::last_run_settings::LastRunSettings;
use alloy_primitives::{B256, keccak256};
use anyhow::Context;
use blockraft_genesis::{ClusterGenesis, GenesisError};
use blockraft_host::{
    datadir::retry_while_locked,
    genesis_reader::{check_genesis_json_keys, read_genesis, read_given_genesis},
};
use blockraft_input::read_file_text;
use blockraft_options::{
    DEFAULT_CLUSTER_NAME, DevChainArgs, GenesisTime, InitDatadirArgs,
    accounts::DevAccount,
    dev_genesis::{DEV_GENESIS, activate_hardforks_up_to, add_default_blob_limits},
};
use blockraft_primitives::{NodeId, PoaGenesisTransition};
use blockraft_storage::{
    GivenGenesisFile, NodeIdentity, StorageError, datadir_has_chain, genesis_workspace,
};
use blockraft_terminal::terminal_output::{self, OutputFormat};
use std::{
    fs::{self, File},
    net::SocketAddr,
    path::Path,
    process::ExitCode,
};

/// The file of a data directory that names its cluster, unless that has the default name.
const CLUSTER_NAME_FILE: &str = "cluster-name";

/// Size up to which a genesis file may be loaded whole.
const IN_MEMORY_GENESIS_BYTES_MAX: u64 = 4 << 20;

/// Runs `blockraft init`.
pub fn run(args: InitDatadirArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let InitDatadirArgs { genesis: file, state_dump, header, datadir, node_id, cluster_name } =
        args;
    let genesis = match state_dump.zip(header) {
        None => {
            let check = |genesis| check_unless_initialised(&datadir, genesis);
            prepare_datadir_from_genesis_file(&datadir, &file, check, node_id, &cluster_name)?
        }
        Some((dump, header)) => {
            let genesis = crate::state_dump::read_genesis_from_state_dump(
                read_genesis(&file, genesis_workspace(&datadir))?.without_accounts(),
                &dump,
                &header,
                &datadir,
            )?;
            terminal_output::print_progress("the state root matches the header; writing the state");
            prepare_datadir(&datadir, &genesis, node_id, &cluster_name)?;
            genesis
        }
    };
    if genesis.has_accounts()
        && let Some(warning) = missing_system_contracts_warning(&genesis)
    {
        terminal_output::print_progress(&warning);
    }
    if genesis.has_poa_rules && genesis.genesis.config.shanghai_time.is_none() {
        terminal_output::print_progress(
            "this chain does not activate Shanghai, so contracts from current compilers will fail on it: `blockraft \
             settings set --hardfork osaka` brings the running chain to current rules",
        );
    } else if genesis.genesis.config.london_block.is_none() {
        terminal_output::print_progress(&format!(
            "warning: this chain has the rules of {:?} and never reaches London, so most of today's contracts and wallets \
             fail on it: `blockraft genesis` writes a file with current forks",
            genesis.spec.active_hardfork(&genesis.header)
        ));
    }
    match format {
        OutputFormat::Json => terminal_output::print_json(&serde_json::json!({
            "datadir": datadir,
            "nodeId": node_id,
            "chainId": genesis.spec.chain_id,
            "genesisHash": genesis.hash(),
            "stateRoot": genesis.header.state_root,
        })),
        OutputFormat::Text => terminal_output::print_result(&format!(
            "initialised {} for node {}\n\
             chain id     {}\n\
             genesis hash {}\n\
             state root   {}\n\n\
             next, with the same --members on every initial member (this example has three; one is enough):\n  \
             blockraft node --datadir {} --raft-addr 0.0.0.0:8645 --rpc-addr 127.0.0.1:8545 \\\n    \
             --members 1=HOST1:8645/HOST1:8545,2=HOST2:8645/HOST2:8545,3=HOST3:8645/HOST3:8545",
            datadir.display(),
            node_id,
            genesis.spec.chain_id,
            genesis.hash(),
            genesis.header.state_root,
            terminal_output::shell_quote(&datadir),
        )),
    }
    Ok(ExitCode::SUCCESS)
}

/// Fails if a chain that is founded from this genesis would not obey one of its keys.
pub fn check_new_chain(genesis: &ClusterGenesis) -> anyhow::Result<()> {
    check_genesis_json_keys(genesis)?;
    Ok(genesis.check_new_chain()?)
}

/// Returns the genesis, after [`check_new_chain`] if the data directory has no chain yet.
pub fn check_unless_initialised(
    datadir: &Path,
    genesis: ClusterGenesis,
) -> anyhow::Result<ClusterGenesis> {
    if !datadir_has_chain(datadir) {
        check_new_chain(&genesis)?;
    }
    Ok(genesis)
}

/// Prepares a data directory from a genesis file, and returns the directory's genesis. An existing
/// directory keeps its stored genesis, and the differences from the file are printed. `adapt` may
/// change the options of the file's genesis.
pub(crate) fn prepare_datadir_from_genesis_file(
    datadir: &Path,
    file: &Path,
    adapt: impl Fn(ClusterGenesis) -> anyhow::Result<ClusterGenesis>,
    node_id: NodeId,
    cluster_name: &str,
) -> anyhow::Result<ClusterGenesis> {
    let mut state_root = None;
    let prepared = read_given_genesis(file, datadir).and_then(|given| {
        state_root = Some(given.genesis.header.state_root);
        let genesis = adapt(given.genesis.clone())?;
        let genesis = stored_genesis_of_reset_fork(datadir, &genesis).unwrap_or(genesis);
        prepare_datadir(datadir, &genesis, node_id, cluster_name)?;
        given.record_in(datadir);
        Ok(genesis)
    });
    match prepared {
        Ok(genesis) => {
            let stored = blockraft_storage::read_genesis_without_accounts(
                datadir,
                genesis.header.state_root,
            )?;
            for difference in stored.differences(&genesis) {
                terminal_output::print_progress(&format!(
                    "{} keeps its existing genesis, which has {difference}",
                    datadir.display()
                ));
            }
            // Both have one state root, so the accounts are the same.
            Ok(ClusterGenesis { accounts: genesis.accounts, ..stored })
        }
        Err(error) if matches!(error.downcast_ref(), Some(GenesisError::Workspace(_))) => {
            Err(error)
        }
        Err(_)
            if is_legacy_datadir_of_genesis_file(
                datadir,
                file,
                state_root,
                node_id,
                cluster_name,
            ) =>
        {
            terminal_output::print_progress(&format!(
                "{} was created by an earlier release, which interpreted {} differently; the existing chain is unchanged",
                datadir.display(),
                file.display(),
            ));
            blockraft_storage::read_stored_rules(datadir)?.context(
                "the data directory has no genesis file: restore genesis.json from another \
                 member's data directory",
            )
        }
        Err(error) => Err(error),
    }
}

/// Accepts the failure of [`prepare_datadir_from_genesis_file`] if the file only adds
/// proof-of-authority rule transitions to the directory's genesis, and returns those transitions.
/// The directory keeps its genesis, and the node proposes them through the Raft log.
pub(crate) fn accept_added_transitions(
    datadir: &Path,
    file: &Path,
    node_id: NodeId,
    cluster_name: &str,
    error: anyhow::Error,
) -> anyhow::Result<Vec<PoaGenesisTransition>> {
    let Ok(Some(stored)) = blockraft_storage::read_stored_rules(datadir) else { return Err(error) };
    if stored.spec.poa_schedule().is_none() || error.is::<GenesisError>() {
        return Err(error);
    }
    let given = File::open(file).ok().and_then(|file| GivenGenesisFile::read(file, datadir).ok());
    let Some(given) = given else { return Err(error) };
    let added = stored.poa_transitions_added_by(&given.genesis).ok_or(error)?;
    check_genesis_json_keys(&given.genesis)?;
    prepare_datadir(datadir, &stored, node_id, cluster_name)?;
    given.record_in(datadir);
    Ok(added)
}

/// Accepts the failure of [`prepare_datadir_from_genesis_file`] for a node that was given no
/// cluster name, if only the recorded name is wrong. The directory's identity has the cluster's id,
/// so the node can do without the name.
pub(crate) fn accept_unrecorded_cluster_name(
    datadir: &Path,
    file: &Path,
    adapt: impl Fn(ClusterGenesis) -> anyhow::Result<ClusterGenesis>,
    error: anyhow::Error,
) -> anyhow::Result<()> {
    if !matches!(error.downcast_ref(), Some(StorageError::ClusterMismatch { .. })) {
        return Err(error);
    }
    let given = adapt(read_given_genesis(file, datadir)?.genesis)?;
    let stored =
        blockraft_storage::read_genesis_without_accounts(datadir, given.header.state_root)?;
    if derive_cluster_id(&stored, "") != derive_cluster_id(&given, "") {
        return Err(error);
    }
    terminal_output::print_progress(&format!(
        "warning: {} does not record the name of this node's cluster: start once with --cluster-name to record it",
        datadir.join(CLUSTER_NAME_FILE).display()
    ));
    Ok(())
}

/// Returns whether an earlier release created the data directory from this genesis file. Such
/// releases ignored JSON keys with a different letter case. `state_root` is that of the file's
/// accounts, if they could be read.
fn is_legacy_datadir_of_genesis_file(
    datadir: &Path,
    file: &Path,
    state_root: Option<B256>,
    node_id: NodeId,
    cluster_name: &str,
) -> bool {
    let Ok(Some(stored)) = blockraft_storage::read_stored_rules(datadir) else { return false };
    let Some(genesis) = read_legacy_genesis(file, datadir, state_root) else { return false };
    stored.hash() == genesis.hash()
        && prepare_datadir(datadir, &genesis, node_id, cluster_name).is_ok()
}

/// Reads a genesis file whose keys count only in their exact letter case.
fn read_legacy_genesis(
    file: &Path,
    datadir: &Path,
    state_root: Option<B256>,
) -> Option<ClusterGenesis> {
    if let Ok(text) = read_file_text(File::open(file).ok()?, IN_MEMORY_GENESIS_BYTES_MAX) {
        return ClusterGenesis::from_json(&text).ok();
    }
    let mut file = File::open(file).ok()?;
    match state_root {
        Some(root) => ClusterGenesis::from_stored_json_without_accounts(file, root).ok(),
        None => ClusterGenesis::from_stored_json_in(&mut file, genesis_workspace(datadir)).ok(),
    }
}

/// Returns the genesis of `dev` and `devnet`: the `--genesis` file, or the built-in one with
/// `accounts` funded. The arguments may override the block time and gas limit. The result is marked
/// as a development chain.
pub fn development_genesis(
    args: &DevChainArgs,
    file: Option<ClusterGenesis>,
    accounts: &[DevAccount],
    block_time_ms: Option<u64>,
) -> anyhow::Result<ClusterGenesis> {
    let base = match file {
        Some(file) => file,
        None => {
            let mut genesis = ClusterGenesis::from_json(DEV_GENESIS)
                .context("cannot parse the built-in genesis")?
                .to_genesis();
            if args.mnemonic.is_some()
                && !blockraft_options::accounts::are_public_test_accounts(accounts)
            {
                // The built-in accounts without code are the public test accounts.
                genesis.alloc.retain(|_, account| account.code.is_some());
            }
            blockraft_options::accounts::fund_accounts(&mut genesis, accounts, args.balance);
            match args.timestamp {
                Some(GenesisTime::Now) => genesis.timestamp = blockraft_node::unix_now_seconds(),
                Some(GenesisTime::Seconds(seconds)) => genesis.timestamp = seconds,
                None => {}
            }
            ClusterGenesis::new(genesis)?
        }
    };

    let mut genesis = base.genesis.clone();
    if let Some(gas) = args.gas_limit {
        genesis.gas_limit = gas;
    }
    if let Some(chain_id) = args.chain_id {
        genesis.config.chain_id = chain_id;
    }
    if let Some(hardfork) = args.hardfork {
        activate_hardforks_up_to(&mut genesis.config, hardfork);
        // A file keeps its blob schedule, which is part of the identity of chains made from it.
        if args.genesis.is_none() {
            add_default_blob_limits(&mut genesis.config, hardfork);
        }
    }
    let mut options = base.options.clone();
    options.development = true;
    options.block_time_ms = block_time_ms.unwrap_or(options.block_time_ms);
    options.gas_limit = args.gas_limit.or(options.gas_limit);
    genesis.config.extra_fields.insert_value("blockraft".to_owned(), options)?;
    Ok(base.with_rules(genesis)?)
}

/// Fails if `dev` is started on a directory that `devnet` created, or the reverse.
pub fn check_dev_datadir_layout(datadir: &Path, is_devnet: bool) -> anyhow::Result<()> {
    anyhow::ensure!(
        !is_devnet || !datadir_has_chain(datadir) || LastRunSettings::exists(datadir),
        "{} is the data directory of one node: start it with `blockraft node` or `blockraft dev`, or \
         start a devnet from its backup with `blockraft devnet --restore BACKUP --datadir NEW-DATADIR`",
        datadir.display()
    );

    let (is_other_layout, command) = if is_devnet {
        (datadir_has_chain(datadir), "dev")
    } else {
        (datadir_has_chain(&datadir.join("node-1")), "devnet")
    };
    let datadir = datadir.display();
    anyhow::ensure!(
        !is_other_layout,
        "{datadir} was created by `blockraft {command}`: start it with `blockraft {command} --datadir {datadir}`"
    );
    Ok(())
}

/// Returns a warning if the genesis state lacks system contracts that the chain's blocks will call.
fn missing_system_contracts_warning(genesis: &ClusterGenesis) -> Option<String> {
    let missing = blockraft_execution::execution_request_contracts(&genesis.spec, u64::MAX - 1)
        .iter()
        .filter(|address| {
            genesis.accounts.get(**address).is_none_or(|account| account.code.is_none())
        })
        .map(ToString::to_string)
        .collect::<Vec<_>>();
    (!missing.is_empty()).then(|| {
        format!(
            "warning: the genesis file has no code at {}, where its forks require system contracts, so other clients \
             will reject its blocks. Install them on the running chain with `blockraft settings set \
             --install-contracts`",
            missing.join(", ")
        )
    })
}

/// Initialises a data directory. A directory that is already initialised for the same chain and
/// member is left unchanged.
pub fn prepare_datadir(
    datadir: &Path,
    genesis: &ClusterGenesis,
    node_id: NodeId,
    cluster_name: &str,
) -> anyhow::Result<()> {
    if !datadir_has_chain(datadir) {
        check_genesis_json_keys(genesis)?;
    }
    ensure_no_dangling_link(datadir)?;
    let earlier = genesis.as_built_by_first_release().filter(|earlier| {
        let on_disk =
            blockraft_storage::read_genesis_without_accounts(datadir, earlier.header.state_root);
        on_disk.is_ok_and(|on_disk| on_disk.hash() == earlier.hash())
    });
    let stored = earlier.or_else(|| stored_genesis_of_reset_fork(datadir, genesis));
    let stored = stored.or_else(|| stored_genesis_with_incomplete_hardforks(datadir, genesis));
    let genesis = stored.as_ref().unwrap_or(genesis);
    let identity = member_identity(genesis, node_id, cluster_name)?;
    retry_while_locked(|| blockraft_storage::init_datadir(datadir, genesis, &identity)).map_err(
        |error| {
            let differences = match &error {
                StorageError::GenesisMismatch { .. } | StorageError::ClusterMismatch { .. } => {
                    format_genesis_differences(datadir, genesis)
                }
                _ => String::new(),
            };
            anyhow::Error::new(error)
                .context(format!("cannot initialise {}{differences}", datadir.display()))
        },
    )?;
    record_cluster_name(datadir, cluster_name)
}

/// Returns the stored genesis if it and `given` describe the same forked chain, and differ only
/// because the fork was reset to another block.
fn stored_genesis_of_reset_fork(datadir: &Path, given: &ClusterGenesis) -> Option<ClusterGenesis> {
    let given_first = given.options.fork.as_ref()?.first_hashes;
    let stored = blockraft_storage::read_stored_rules(datadir).ok()??;
    let was_reset = given_first.or(stored.options.fork.as_ref()?.first_hashes).is_some();
    (was_reset && genesis_identity_hashes(&stored) == genesis_identity_hashes(given))
        .then_some(stored)
}

/// Returns the stored genesis if an earlier release created it from the same file as `given`, but
/// without completing its hardfork schedule.
fn stored_genesis_with_incomplete_hardforks(
    datadir: &Path,
    given: &ClusterGenesis,
) -> Option<ClusterGenesis> {
    if !given.has_poa_rules {
        return None;
    }
    let stored = blockraft_storage::read_stored_rules(datadir).ok()??;
    let is_same = !stored.has_poa_rules
        && genesis_identity_hashes(&stored.as_read_by_current_release().ok()?)
            == genesis_identity_hashes(given);
    is_same.then_some(stored)
}

fn ensure_no_dangling_link(datadir: &Path) -> anyhow::Result<()> {
    match fs::read_link(datadir) {
        Ok(target) if !datadir.exists() => anyhow::bail!(
            "{} is a link to {}, which does not exist: mount that disk, or create the directory",
            datadir.display(),
            target.display()
        ),
        _ => Ok(()),
    }
}

/// Formats the differences between the stored genesis and `genesis` for an error message.
fn format_genesis_differences(datadir: &Path, genesis: &ClusterGenesis) -> String {
    const SHOWN_DIFFERENCES_MAX: usize = 8;
    let Ok(Some(stored)) = blockraft_storage::read_stored_rules(datadir) else {
        return String::new();
    };
    let with_accounts =
        if genesis.has_accounts() && stored.header.state_root != genesis.header.state_root {
            blockraft_storage::read_stored_genesis(datadir).ok().flatten()
        } else {
            None
        };
    let accounts = with_accounts.iter().flat_map(|stored| stored.account_differences(genesis));
    let mut differences = stored.differences(genesis).into_iter().chain(accounts);

    let mut text = String::new();
    for difference in differences.by_ref().take(SHOWN_DIFFERENCES_MAX) {
        text += &format!("\n  it has {difference}");
    }
    if let more @ 1.. = differences.count() {
        text += &format!("\n  and {more} more differences");
    }
    if text.is_empty() { text } else { text + "\n" }
}

/// Returns a member's identity: its cluster id and node id.
pub fn member_identity(
    genesis: &ClusterGenesis,
    node_id: NodeId,
    cluster_name: &str,
) -> anyhow::Result<NodeIdentity> {
    anyhow::ensure!(node_id > 0, "the node id must be at least 1");
    Ok(NodeIdentity { cluster_id: derive_cluster_id(genesis, cluster_name), node_id })
}

/// Returns the `--cluster-name` flag that a new node needs to join this data directory's cluster,
/// or an empty string for the default name.
pub fn cluster_name_flag(datadir: &Path) -> anyhow::Result<String> {
    let name = cluster_name_unless_default(datadir)?.map(terminal_output::shell_quote);
    Ok(name.map_or_else(String::new, |name| format!(" --cluster-name {name}")))
}

/// Returns the name of a data directory's cluster, or a placeholder if that is unknown.
pub fn cluster_name_unless_default(datadir: &Path) -> anyhow::Result<Option<String>> {
    let genesis = blockraft_storage::read_stored_rules(datadir)?.context(
        "the data directory has no genesis file: restore genesis.json from another member's data \
         directory",
    )?;
    let name = read_cluster_name(datadir);
    let is_name_correct = blockraft_storage::read_datadir_identity(datadir)?.cluster_id
        == derive_cluster_id(&genesis, &name);
    Ok(match (is_name_correct, name == DEFAULT_CLUSTER_NAME) {
        (true, true) => None,
        (true, false) => Some(name),
        // Earlier releases did not record the name.
        (false, _) => Some("THE-CLUSTERS-NAME".to_owned()),
    })
}

/// Returns the name that a data directory has recorded for its cluster, or the default.
pub fn read_cluster_name(datadir: &Path) -> String {
    fs::read_to_string(datadir.join(CLUSTER_NAME_FILE))
        .unwrap_or_else(|_| DEFAULT_CLUSTER_NAME.to_owned())
}

/// Records the cluster's name in a data directory, because the stored cluster id is only a hash of
/// it.
pub fn record_cluster_name(datadir: &Path, name: &str) -> anyhow::Result<()> {
    let path = datadir.join(CLUSTER_NAME_FILE);
    if read_cluster_name(datadir) == name {
        return Ok(());
    }
    blockraft_storage::write_file_durably(&path, name.as_bytes())
        .context("cannot record the name of the cluster")
}

/// Corrects the recorded name of a chain that has the default one. Such a chain has no file for its
/// name, so a copy of it over another chain leaves that chain's file in place.
pub fn reset_foreign_cluster_name(datadir: &Path) -> anyhow::Result<()> {
    // A damaged member reports its error when it starts.
    if read_cluster_name(datadir) != DEFAULT_CLUSTER_NAME
        && let Ok(Some(genesis)) = blockraft_storage::read_stored_rules(datadir)
        && let Ok(identity) = blockraft_storage::read_datadir_identity(datadir)
        && identity.cluster_id == derive_cluster_id(&genesis, DEFAULT_CLUSTER_NAME)
    {
        record_cluster_name(datadir, DEFAULT_CLUSTER_NAME)?;
    }
    Ok(())
}

/// Returns the listen address for a member's public address. A host name other than `localhost`
/// is replaced with `0.0.0.0`.
pub fn listen_address_for(address: &str) -> String {
    match (address.parse::<SocketAddr>(), address.rsplit_once(':')) {
        (_, Some((host, port))) if host.eq_ignore_ascii_case("localhost") => {
            format!("127.0.0.1:{port}")
        }
        (Err(_), Some((_, port))) => format!("0.0.0.0:{port}"),
        _ => address.to_owned(),
    }
}

/// Computes the cluster id: a hash of block 0, the cluster's name, and the chain id and hardforks,
/// which block 0 does not contain. Options of `config.blockraft` are left out.
pub fn derive_cluster_id(genesis: &ClusterGenesis, cluster_name: &str) -> B256 {
    let [block, rules] = genesis_identity_hashes(genesis);
    keccak256([block.as_slice(), rules.as_slice(), cluster_name.as_bytes()].concat())
}

/// Returns the genesis block hash and the hash of the chain configuration. A fork that was reset to
/// another block keeps those of its first genesis.
pub fn genesis_identity_hashes(genesis: &ClusterGenesis) -> [B256; 2] {
    if let Some(first) = genesis.options.fork.as_ref().and_then(|forked| forked.first_hashes) {
        return first;
    }
    let mut rules = genesis.genesis.config.clone();
    rules.extra_fields.remove("blockraft");
    [genesis.hash(), keccak256(serde_json::to_vec(&rules).expect("it was read from JSON"))]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_with_a_hostname_listens_on_all_interfaces() {
        assert_eq!(listen_address_for("db4:8645"), "0.0.0.0:8645");
        assert_eq!(listen_address_for("10.0.0.4:8645"), "10.0.0.4:8645");
        assert_eq!(listen_address_for("[::1]:8645"), "[::1]:8645");
    }

    #[test]
    fn member_on_localhost_listens_on_loopback() {
        assert_eq!(listen_address_for("localhost:8645"), "127.0.0.1:8645");
        assert_eq!(listen_address_for("LocalHost:8645"), "127.0.0.1:8645");
    }

    #[test]
    fn cluster_id_depends_on_cluster_name_and_chain_config() {
        let id =
            |text: &str, name| derive_cluster_id(&ClusterGenesis::from_json(text).unwrap(), name);
        let other_chain = DEV_GENESIS.replace("1337", "1338");
        let other_timing = DEV_GENESIS.replace("\"blockTimeMs\": 0", "\"blockTimeMs\": 700");
        assert!(other_chain != DEV_GENESIS && other_timing != DEV_GENESIS);
        let base_id = id(DEV_GENESIS, "a");
        assert_ne!(id(DEV_GENESIS, "b"), base_id);
        assert_ne!(id(&other_chain, "a"), base_id);
        assert_eq!(id(&other_timing, "a"), base_id);
    }
}
