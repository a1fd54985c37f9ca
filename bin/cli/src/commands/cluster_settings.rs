//! `blockraft settings`: shows and changes the settings of a running cluster.

use blockraft_host::{restore_report::format_changed_values, runtimes::create_runtime};
use blockraft_node::{
    operator_api::{self, OperatorRequestError},
    settings::{ClusterSettings, ClusterSettingsCommand, ReleaseCompatibility},
};
use blockraft_options::SettingsCommand;
use blockraft_primitives::{Allowlist, Allowlists, BlobLimits, SettingsChange};
use blockraft_terminal::terminal_output::{self, OutputFormat};
use std::{fmt::Write as _, process::ExitCode};
use x509_parser::time::ASN1Time;

pub(crate) fn run(command: SettingsCommand, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let (command, datadir) = match command {
        SettingsCommand::Show { node } => (ClusterSettingsCommand::Show, node.datadir),
        SettingsCommand::Set(args) => {
            (ClusterSettingsCommand::Set(Box::new(args.to_settings_change()?)), args.node.datadir)
        }
    };
    let settings = match create_runtime()?
        .block_on(operator_api::send_settings_command(&datadir, command.clone()))
    {
        Err(OperatorRequestError::Refused(reason))
            if matches!(command, ClusterSettingsCommand::Set(_)) =>
        {
            anyhow::bail!("{reason} (`blockraft settings show` lists the current settings)")
        }
        settings => settings?,
    };
    if let ClusterSettingsCommand::Set(change) = command {
        let Allowlists { senders, deployers } = settings.allowlists.clone();
        let changed = Allowlists {
            senders: change.senders.and(senders),
            deployers: change.deployers.and(deployers),
        };
        warn_of_allowlists(&changed, true);
    }
    format.print(&settings, format_settings(&settings).trim_end());
    Ok(ExitCode::SUCCESS)
}

/// Warns if a new allowlist locks every account out, and that a deployer allowlist does not cover
/// factory contracts.
pub(super) fn warn_of_allowlists(
    Allowlists { senders, deployers }: &Allowlists,
    may_have_factories: bool,
) {
    for (name, list, action) in [("senders", senders, "send"), ("deployers", deployers, "deploy")] {
        if list.as_ref().is_some_and(Allowlist::is_empty) {
            terminal_output::print_progress(&format!(
                "warning: the list of {name} is empty, so no account may {action}; `--{name} any` allows all"
            ));
        }
    }
    if deployers.is_some() && may_have_factories {
        terminal_output::print_progress(
            "warning: the deployer allowlist does not cover factories. If this chain has Multicall3 \
             and the CREATE2 deployer, every sender can deploy any code through them: restrict \
             --senders too, or create the chain with `blockraft genesis --deployers`",
        );
    }
}

fn format_settings(settings: &ClusterSettings) -> String {
    let mut out = String::new();
    write_settings(&mut out, settings).expect("writing to a string does not fail");
    out
}

fn write_settings(out: &mut String, settings: &ClusterSettings) -> std::fmt::Result {
    let set = &settings.set;
    // There is no `..`, so that a new setting must be considered here.
    let SettingsChange {
        gas_limit,
        block_time_ms,
        empty_block_time_ms,
        min_priority_fee,
        fee_recipient,
        code_size_limit,
        free_gas,
        forks,
        blob_schedule,
        from_block: _,
        install_contracts: _,
        chain_id: _,
        hardfork: _,
        senders: _,
        deployers: _,
    } = set;
    let genesis = "genesis file";
    let flag = |flag| format!("genesis file, or the leader's {flag}");
    let rows = [
        ("gas limit", settings.gas_limit.to_string(), gas_limit.is_some(), genesis.to_owned()),
        (
            "block time",
            format_block_time(settings.block_time_ms),
            block_time_ms.is_some(),
            flag("--block-time"),
        ),
        (
            "empty block time",
            format_empty_block_time(settings.empty_block_time_ms),
            empty_block_time_ms.is_some(),
            flag("--empty-block-time"),
        ),
        (
            "minimum priority fee",
            format!("{} wei", settings.min_priority_fee),
            min_priority_fee.is_some(),
            genesis.to_owned(),
        ),
        (
            "fee recipient",
            settings.fee_recipient.to_string(),
            fee_recipient.is_some(),
            flag("--fee-recipient"),
        ),
        (
            "code size limit",
            settings
                .code_size_limit
                .map_or_else(|| "the fork's".to_owned(), |limit| format!("{limit} bytes")),
            code_size_limit.is_some(),
            genesis.to_owned(),
        ),
    ];
    writeln!(out, "From block {} on", settings.next_block)?;
    for (name, value, is_set, default_source) in rows {
        let source = if is_set { "set" } else { &default_source };
        writeln!(out, "  {name:<20}  {value:<42}  {source}")?;
    }
    if settings.free_gas {
        let source = if *free_gas == Some(true) { "set" } else { genesis };
        writeln!(out, "  {:<20}  {:<42}  {source}", "base fee", "none: gas is free")?;
    }
    write_allowlist(out, "senders", settings.allowlists.senders.as_ref())?;
    write_allowlist(out, "deployers", settings.allowlists.deployers.as_ref())?;
    // Omit the hardforks that are active from genesis.
    for (key, activation) in settings.forks.iter().filter(|(_, activation)| **activation > 0) {
        let source = if forks.contains_key(key) { "set" } else { genesis };
        let date = i64::try_from(*activation)
            .ok()
            .and_then(|activation| ASN1Time::from_timestamp(activation).ok());
        let activation = match date.filter(|_| key.ends_with("Time")) {
            Some(date) => format!("{activation} ({date})"),
            None => activation.to_string(),
        };
        writeln!(out, "  {key:<20}  {activation:<42}  {source}")?;
    }
    for (hardfork, blobs) in blob_schedule {
        let BlobLimits { target, max, base_fee_update_fraction } = blobs;
        let value = format!("{target} of {max}, fraction {base_fee_update_fraction}");
        writeln!(out, "  {:<20}  {value:<42}  set", format!("blobs of {hardfork}"))?;
    }
    if settings.awaits_take_over {
        writeln!(
            out,
            "Blocks come from another chain: gas limit, block times, minimum fee and fee recipient apply after a take-over"
        )?;
    }
    for change in &settings.waiting {
        let from = change.from_block.unwrap_or_default();
        writeln!(out, "From block {from} on: {}", format_changed_values(change))?;
    }
    let is_installing = settings.waiting.iter().chain([set]).any(|change| change.install_contracts);
    for address in &settings.missing_contracts {
        let advice = if is_installing {
            "it will be installed in the first block after the change"
        } else {
            "run `blockraft settings set --install-contracts`"
        };
        writeln!(
            out,
            "Amsterdam requires a system contract at {address}, which has no code: {advice}"
        )?;
    }
    for member in &settings.members {
        let id = member.id;
        match member.release {
            ReleaseCompatibility::Current => {}
            ReleaseCompatibility::Older => {
                writeln!(out, "Node {id} runs a release before 0.9.0 and is refused: upgrade it")?
            }
            ReleaseCompatibility::Unknown => {
                writeln!(out, "Node {id} does not respond: check that it is running this release")?
            }
        }
        if !member.missing_forks.is_empty() {
            let forks = member.missing_forks.join(", ");
            writeln!(out, "Node {id} cannot run {forks}: upgrade it before activation")?;
        }
    }
    Ok(())
}

fn write_allowlist(out: &mut String, name: &str, list: Option<&Allowlist>) -> std::fmt::Result {
    const SHOWN_COUNT_MAX: usize = 10;
    let lines = match list {
        None => vec!["any account".to_owned()],
        Some(list) if list.is_empty() => vec!["no account".to_owned()],
        Some(list) if list.len() > SHOWN_COUNT_MAX => {
            vec![format!("{} accounts; `-o json` lists them", list.len())]
        }
        Some(list) => list.to_sorted_vec().iter().map(ToString::to_string).collect(),
    };
    let mut names = [name].into_iter();
    lines.iter().try_for_each(|line| writeln!(out, "  {:<20}  {line}", names.next().unwrap_or("")))
}

fn format_block_time(ms: u64) -> String {
    match ms {
        0 => "as soon as there is a transaction".to_owned(),
        ms => format!("{ms} ms"),
    }
}

fn format_empty_block_time(ms: u64) -> String {
    match ms {
        0 => "the same".to_owned(),
        ms => format!("{ms} ms"),
    }
}
