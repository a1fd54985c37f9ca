//! Installs the Debian package from which this program was unpacked, and goes back from it.

use super::{
    apt,
    services::remove_if_exists,
    system::{self, SERVICE_USER, Say},
};
use crate::{
    bundle::installed_datadir,
    protocol::{CACHE_DIR, PACKAGE_FILE},
};
use anyhow::{Context, ensure};
use blockraft_storage::AtomicFileWriter;
use std::{
    env,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

const INSTALLED_PROGRAM: &str = "/usr/bin/blockraft";
/// The program before an upgrade, until the upgrade has succeeded.
const PREVIOUS_PROGRAM: &str = "/var/cache/blockraft/previous-program";

/// Returns the packages that a machine lacks, by their names.
pub(super) fn missing_packages(is_member: bool) -> Vec<&'static str> {
    let has_services = || {
        system::run("systemctl", &["cat", "blockraft.service", "blockraft-forward.service"]).is_ok()
            && nix::unistd::User::from_name(SERVICE_USER).is_ok_and(|user| user.is_some())
    };
    let needs = [
        ("blockraft", is_member && !has_services()),
        ("nftables", system::find_program("nft").is_none()),
        ("haproxy", !is_member && system::find_program("haproxy").is_none()),
    ];
    needs.into_iter().filter_map(|(name, is_missing)| is_missing.then_some(name)).collect()
}

/// Returns whether this program comes from an unpacked package whose program is not installed.
pub(super) fn differs_from_installed() -> bool {
    unpacked_dir().is_some_and(|dir| {
        let own = dir.join(&INSTALLED_PROGRAM[1..]);
        system::run("cmp", &["--silent", &own.to_string_lossy(), INSTALLED_PROGRAM]).is_err()
    })
}

/// Returns the release of the installed program.
pub(super) fn installed_version() -> Option<String> {
    let shown = system::run(INSTALLED_PROGRAM, &["--version"]).ok()?;
    Some(shown.trim().trim_start_matches("blockraft ").to_owned())
}

/// Fails if this program's package has a lower version than the installed one.
pub(super) fn ensure_no_downgrade() -> anyhow::Result<()> {
    let installed = system::run("dpkg-query", &["-W", "-f", "${Version}", "blockraft"]);
    let (Some(dir), Ok(installed)) = (unpacked_dir(), installed) else { return Ok(()) };
    let own = system::run(
        "dpkg-deb",
        &["--field", &dir.join(PACKAGE_FILE).to_string_lossy(), "Version"],
    )?;
    let own = own.trim();
    ensure!(
        system::run("dpkg", &["--compare-versions", own, "ge", &installed]).is_ok(),
        "the package is release {own}, and this machine has {installed}: give the current package. \
         docs/operate/upgrade.md describes the way back"
    );
    Ok(())
}

/// Installs the packages that a machine lacks.
pub(super) fn install_missing(is_member: bool, say: Say<'_>) -> anyhow::Result<()> {
    let (own, others): (Vec<_>, Vec<_>) =
        missing_packages(is_member).into_iter().partition(|name| *name == "blockraft");
    if !others.is_empty() {
        say(&format!("installing {}", others.join(" and ")));
        apt::update(say)?;
        apt::install(&others, say)?;
    }
    if !own.is_empty() {
        install_own(say)?;
    }
    Ok(())
}

/// Installs this program's package, which restarts the services that run.
pub(super) fn install_own(say: Say<'_>) -> anyhow::Result<()> {
    let dir = unpacked_dir().context("the package is missing: give --package")?;
    say("installing the package");
    apt::install(&["--reinstall", &dir.join(PACKAGE_FILE).to_string_lossy()], say)?;
    ensure!(!differs_from_installed(), "apt has not replaced {INSTALLED_PROGRAM}");

    for entry in fs::read_dir(CACHE_DIR)? {
        let path = entry?.path();
        if path != dir && path.join(PACKAGE_FILE).exists() {
            remove_if_exists(&path)?;
        }
    }
    Ok(())
}

/// Copies the installed program, unless an interrupted upgrade has done that.
pub(super) fn save_program() -> anyhow::Result<()> {
    if has_previous_program() { Ok(()) } else { copy_program(INSTALLED_PROGRAM, PREVIOUS_PROGRAM) }
}

pub(super) fn has_previous_program() -> bool {
    Path::new(PREVIOUS_PROGRAM).exists()
}

/// Puts the previous program back, if it can open the stopped member's directory.
pub(super) fn restore_program(say: Say<'_>) -> anyhow::Result<()> {
    // Without further options, `recover` only reads the database and the log.
    let mut probe = system::command_as_service(Path::new(PREVIOUS_PROGRAM));
    match system::output_of(probe.args(["recover", "--datadir"]).arg(installed_datadir()), &|_| {})
    {
        Ok(_) => {
            say("putting the previous program back");
            copy_program(PREVIOUS_PROGRAM, INSTALLED_PROGRAM)
        }
        Err(error) => {
            say(&format!(
                "the new program stays, because the previous one cannot open the data: {error}"
            ));
            Ok(())
        }
    }
}

pub(super) fn forget_previous_program() -> anyhow::Result<()> {
    remove_if_exists(Path::new(PREVIOUS_PROGRAM))
}

/// Returns the folder of the unpacked package, if this program runs from one.
fn unpacked_dir() -> Option<PathBuf> {
    let program = env::current_exe().ok()?;
    let dir = program.ancestors().nth(3)?;
    dir.join(PACKAGE_FILE).exists().then(|| dir.to_owned())
}

fn copy_program(from: &str, to: &str) -> anyhow::Result<()> {
    let mut copy = AtomicFileWriter::create(Path::new(to))?;
    copy.set_permissions(Permissions::from_mode(0o755))?;
    io::copy(&mut File::open(from)?, &mut copy).with_context(|| format!("cannot write {to}"))?;
    Ok(copy.publish()?)
}
