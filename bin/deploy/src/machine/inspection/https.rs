//! Checks the certificate for HTTPS that a machine is to get, and the one that it serves.

use super::Inspection;
use crate::{
    bundle::{CONFIG_DIR, FORWARDER_FILE, HTTPS_CERT_FILE, NAMES_VARIABLE},
    https_certificate::CertificateChain,
    machine::files::{self, FileState},
    variables::parse_variables,
};
use anyhow::Context;
use blockraft_host::text_file::read_text_file;
use std::path::Path;

const CERTIFICATE_VARIABLE: &str = "BLOCKRAFT_HTTP_TLS_CERT";

/// Fails if clients would refuse a certificate that is new on this machine, or has new names. One
/// that is installed already must not hold up an upgrade or a repair.
pub(super) fn check_new_certificate(inspection: &Inspection<'_>) -> anyhow::Result<()> {
    let names = inspection.identity.list(NAMES_VARIABLE);
    let installed_names = inspection.installed.as_ref().map(|it| it.list(NAMES_VARIABLE));
    let has_new_names = installed_names
        .is_some_and(|known| !known.is_empty() && names.iter().any(|name| !known.contains(name)));

    let described = inspection.file(HTTPS_CERT_FILE);
    if let Some(text) = &described.content
        && (described.state == FileState::Outdated || has_new_names)
    {
        CertificateChain::from_pem(text)
            .check(&names)
            .context("clients would refuse the certificate of [https] in cluster.toml")?;
    }

    // A forwarder's options may name a file that is on the machine already.
    let Some(options) = inspection.files.iter().find(|file| file.name == FORWARDER_FILE) else {
        return Ok(());
    };
    let path_in = |text: &str| parse_variables(text).remove(CERTIFICATE_VARIABLE);
    let installed = files::read_if_exists(&options.target)?.unwrap_or_default();
    if let Some(path) = path_in(&options.effective_text()?.unwrap_or_default())
        && Path::new(&path) != Path::new(CONFIG_DIR).join(HTTPS_CERT_FILE)
        && (has_new_names || path_in(&String::from_utf8_lossy(&installed)).as_ref() != Some(&path))
        && let Ok(text) = read_text_file(Path::new(&path))
    {
        CertificateChain::from_pem(&text)
            .check(&names)
            .with_context(|| format!("clients would refuse the certificate {path}"))?;
    }
    Ok(())
}

/// Returns the reason why clients refuse the certificate of the running forwarder or balancer.
pub(super) fn served_certificate_problem(inspection: &Inspection<'_>) -> Option<String> {
    if !inspection.identity.has(NAMES_VARIABLE) {
        return None;
    }
    let names = inspection.identity.list(NAMES_VARIABLE);
    // A balancer may choose among several certificates by the name.
    let check = |name: Option<&str>| {
        inspection.member.served_certificates(name)?.check(name.as_slice()).err()
    };
    let error = if names.is_empty() {
        check(None)
    } else {
        names.into_iter().find_map(|name| check(Some(name)))
    };
    Some(format!("clients refuse its certificate for HTTPS: {}", error?))
}
