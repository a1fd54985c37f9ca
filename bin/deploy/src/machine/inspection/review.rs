//! Collects what the operator should know of a machine's folder before it is installed.

use super::Inspection;
use crate::{
    bundle::{NODE_FILE, installed_datadir},
    cluster_folder::flatten_options,
    machine::{
        files::{self, FileState},
        ineffective_options::{self, OptionContext, SETTING_OPTIONS},
        package,
        retention::shortened_retentions,
        setting_changes, settings_check,
    },
    protocol::{FolderReview, SettingChange},
};
use blockraft_host::{text_file::parse_toml, version::full_version};
use blockraft_options::config_file::parse_config;
use blockraft_rollout::MachineData;
use blockraft_storage::{read_recorded_state_retention, read_stored_rules};

/// Compares the folder with the installed files. A machine that starts afresh has no old values.
pub(super) fn review(inspection: &Inspection<'_>) -> anyhow::Result<FolderReview> {
    let mut review = FolderReview::default();
    if inspection.bundle.is_leaving {
        return Ok(review);
    }

    let is_member = inspection.identity.node_id().is_some();
    let has_own_data = inspection.data()? == MachineData::Own;
    if is_member {
        review.warnings = option_warnings(inspection, has_own_data);
    }
    if inspection.installed.is_none() || (is_member && !has_own_data) {
        return Ok(review);
    }

    if let Some(old) = inspection.upgrades.then(package::installed_version).flatten() {
        let new = full_version().to_owned();
        review.changes.push(SettingChange { name: "the program".to_owned(), old, new });
    }
    for file in inspection.files.iter().filter(|file| file.state == FileState::Outdated) {
        let old = files::read_if_exists(&file.target)?.unwrap_or_default();
        let old = String::from_utf8_lossy(&old);
        let new = file.content.as_deref().unwrap_or_default();
        review.changes.extend(setting_changes::compare(&file.name, &old, new));

        // The check of the settings reports new options that cannot be read.
        if file.name == NODE_FILE
            && let Ok(new) = parse_config(new)
        {
            let recorded = read_recorded_state_retention(&installed_datadir());
            let old = parse_config(&old).unwrap_or_default();
            review.shortened_retentions = shortened_retentions(&old, &new, recorded);
        }
    }
    Ok(review)
}

fn option_warnings(inspection: &Inspection<'_>, has_own_data: bool) -> Vec<String> {
    let options = parse_toml(inspection.bundle.text(NODE_FILE)).unwrap_or_default();
    let options = flatten_options(&options);
    let mut context =
        OptionContext { variables: settings_check::default_variables(), ..Default::default() };

    if has_own_data {
        let genesis = read_stored_rules(&installed_datadir()).ok().flatten();
        context.is_production_chain = genesis.is_some_and(|genesis| !genesis.options.development);
        // These requests involve the other members, so they are sent only if they matter.
        if SETTING_OPTIONS.iter().any(|key| options.contains_key(*key)) {
            context.settings = inspection.member.settings_of_operators().unwrap_or_default();
        }
        if ineffective_options::has_own_public_groups(&options) {
            context.public_groups = inspection.member.public_groups();
        }
    }
    ineffective_options::warnings(&options, &context)
}
