//! Reads the files that `[backup]` names: the bucket's variables, and its authority.

use super::inventory::ClusterInventory;
use crate::{
    bucket_access::{BUCKET_PROXY_PREFIX, BucketAccess},
    bundle::BACKUP_FILE,
    variables::{parse_shell_variables, parse_variables},
};
use anyhow::{Context, bail, ensure};
use blockraft_host::text_file::read_text_file;
use blockraft_options::BUCKET_VARIABLES;
use std::path::Path;

/// The similarity, from 0 to 1, above which a known name is suggested for an unknown one.
const SUGGESTION_SIMILARITY_MIN: f64 = 0.6;

/// Returns the access to the description's bucket, unless the description names no file for it.
pub(crate) fn read_bucket_access(
    folder: &Path,
    inventory: &ClusterInventory,
) -> anyhow::Result<Option<BucketAccess>> {
    let Some(backup) = &inventory.description.backup else { return Ok(None) };
    let mut access = None;
    if let Some(file) = &backup.credentials {
        let path = folder.join(file);
        let read = read_variables(&path, folder, inventory);
        access = Some(read.with_context(|| format!("cannot use {}", path.display()))?);
    }
    if let Some(file) = &backup.authority {
        let trusted = access.get_or_insert_default().trust(&folder.join(file));
        trusted.context("cannot use the `authority` of [backup] in cluster.toml")?;
    }
    Ok(access)
}

/// Returns a warning for each variable that nothing reads.
pub(super) fn unread_variable_warnings(access: &BucketAccess) -> Vec<String> {
    let names = access.credentials.keys().filter(|name| !name.starts_with(BUCKET_PROXY_PREFIX));
    let unread = names.filter(|name| !BUCKET_VARIABLES.contains(&name.as_str()));
    unread.map(|name| format!("in the `credentials` of [backup], {}", explain(name))).collect()
}

fn read_variables(
    path: &Path,
    folder: &Path,
    inventory: &ClusterInventory,
) -> anyhow::Result<BucketAccess> {
    let variables = parse_shell_variables(&read_text_file(path)?)?;
    ensure!(!variables.is_empty(), "it must have lines such as AWS_ACCESS_KEY_ID=..");

    // A name that the members have already must not hold up their upgrade.
    let is_in_use = |name: &str| {
        inventory.state.members().any(|(_, member)| {
            let generated = read_text_file(&folder.join(member.host.as_str()).join(BACKUP_FILE));
            generated.is_ok_and(|text| parse_variables(&text).contains_key(name))
        })
    };
    for name in variables.keys() {
        if !BUCKET_VARIABLES.contains(&name.as_str()) && !is_in_use(name) {
            bail!(explain(name));
        }
    }
    BucketAccess::from_variables(variables, folder)
}

/// Says that nothing reads a variable, and which one may be meant.
fn explain(name: &str) -> String {
    let capitals = name.to_ascii_uppercase();
    let similarity = |known: &&str| strsim::normalized_damerau_levenshtein(&capitals, known);
    let closest =
        BUCKET_VARIABLES.into_iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    if let Some(known) = closest.filter(|known| similarity(known) >= SUGGESTION_SIMILARITY_MIN) {
        return format!("nothing reads {name}: did you mean {known}?");
    }

    // The last line of a secret in Base64 also looks like an assignment.
    let shown = if name.contains('_') && name == capitals { name } else { "one of the variables" };
    format!("nothing reads {shown}: remove it. These are read: {}", BUCKET_VARIABLES.join(", "))
}
