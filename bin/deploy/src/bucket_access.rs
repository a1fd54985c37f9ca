//! The means by which a machine reaches a bucket: its variables, and its private authority.

use crate::{
    bundle::{BACKUP_FILE, BUCKET_AUTHORITY_FILE, MachineBundle},
    variables::{Variables, parse_variables},
};
use anyhow::{Context, ensure};
use blockraft_host::text_file::read_text_file;
use serde::{Deserialize, Serialize};
use std::{
    env, fs::Permissions, io::Write, os::unix::fs::PermissionsExt, path::Path, process::Command,
};
use tempfile::NamedTempFile;

const AUTHORITY_VARIABLE: &str = "AWS_CA_BUNDLE";
/// The prefix under which a proxy's variable applies to the bucket alone.
pub(crate) const BUCKET_PROXY_PREFIX: &str = "BLOCKRAFT_BUCKET_";
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// The access to a bucket. It holds secrets, and so has no `Debug`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct BucketAccess {
    /// The variables for a machine. None of them affects a member's other connections.
    pub(crate) credentials: Variables,
    /// The certificates of private authorities, in PEM.
    #[serde(default)]
    pub(crate) authority: Option<String>,
}

impl BucketAccess {
    /// Converts the variables that an operator has written. The files that they name are relative
    /// to `base`. An absolute path that this computer lacks is one of the machines.
    pub(crate) fn from_variables(variables: Variables, base: &Path) -> anyhow::Result<Self> {
        let mut access = Self::default();
        // A name in small letters comes later, and so takes precedence, as in curl.
        for (name, value) in variables {
            let capitals = name.to_ascii_uppercase();
            if capitals.ends_with("_PROXY") {
                access.credentials.insert(format!("{BUCKET_PROXY_PREFIX}{capitals}"), value);
            } else if ![AUTHORITY_VARIABLE, "SSL_CERT_FILE"].contains(&name.as_str()) {
                access.credentials.insert(name, value);
            } else if Path::new(&value).is_absolute() && !Path::new(&value).exists() {
                access.credentials.entry(AUTHORITY_VARIABLE.to_owned()).or_insert(value);
            } else if !value.is_empty() {
                access.trust(&base.join(value)).with_context(|| format!("cannot use {name}"))?;
            }
        }
        Ok(access)
    }

    /// Returns the access of this process's `AWS_*` variables. Its proxies are not the machines'.
    pub(crate) fn from_environment() -> anyhow::Result<Self> {
        let variables = env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let variables = variables.filter(|(name, _)| name.starts_with("AWS_"));
        Self::from_variables(variables.collect(), Path::new(""))
    }

    /// Returns the access that a member has once its folder is installed.
    pub(crate) fn from_bundle(bundle: &MachineBundle) -> Self {
        Self {
            credentials: parse_variables(bundle.text(BACKUP_FILE)),
            authority: bundle.files.get(BUCKET_AUTHORITY_FILE).cloned(),
        }
    }

    /// Adds the certificates of a PEM file. A key in that file stays on this computer.
    pub(crate) fn trust(&mut self, path: &Path) -> anyhow::Result<()> {
        let text =
            read_text_file(path).with_context(|| format!("cannot read {}", path.display()))?;
        let bodies = text.split(PEM_BEGIN).skip(1).filter_map(|rest| rest.split_once(PEM_END));
        let blocks: Vec<_> = bodies.map(|(body, _)| [PEM_BEGIN, body, PEM_END].concat()).collect();
        ensure!(!blocks.is_empty(), "{} has no certificate in PEM format", path.display());

        let authority = self.authority.get_or_insert_default();
        *authority += &blocks.join("\n");
        authority.push('\n');
        Ok(())
    }

    /// Returns the variables for a machine that has the authority's file at this path.
    pub(crate) fn variables_with_authority_at(&self, path: &str) -> Variables {
        let mut variables = self.credentials.clone();
        if self.authority.is_some() {
            variables.insert(AUTHORITY_VARIABLE.to_owned(), path.to_owned());
        }
        variables
    }

    /// Gives the access to a command on a machine. The returned file has the authority, and must
    /// outlive the command.
    pub(crate) fn lend_to(&self, command: &mut Command) -> anyhow::Result<Option<NamedTempFile>> {
        command.envs(&self.credentials);
        let Some(authority) = &self.authority else { return Ok(None) };

        let mut file = tempfile::Builder::new().prefix("blockraft-bucket-").tempfile_in("/run")?;
        file.write_all(authority.as_bytes())?;
        // The command may run as the services' user.
        file.as_file().set_permissions(Permissions::from_mode(0o644))?;
        command.env(AUTHORITY_VARIABLE, file.path());
        Ok(Some(file))
    }
}
