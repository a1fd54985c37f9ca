//! The files of the operator's computer that a command of `cluster run` needs on a machine.

use crate::{
    bucket_access::BucketAccess,
    bundle::{BACKUP_FILE, BUCKET_AUTHORITY_FILE},
    variables::format_variables,
};
use anyhow::Context;
use blockraft_options::SettingsCommand;
use blockraft_primitives::AllowlistChange;
use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

const GENESIS_NAME: &str = "genesis";

/// A command's words, and the files that it finds in its working directory.
pub(super) struct CommandWithFiles {
    pub(super) words: Vec<String>,
    texts: Vec<(&'static str, String)>,
    /// A genesis may be too large for memory.
    genesis: Option<File>,
}

impl CommandWithFiles {
    pub(super) const fn new(words: Vec<String>) -> Self {
        Self { words, texts: Vec::new(), genesis: None }
    }

    pub(super) const fn has_files(&self) -> bool {
        !self.texts.is_empty() || self.genesis.is_some()
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.texts.iter().any(|(name, _)| *name == BACKUP_FILE)
    }

    /// Reads the files of allowlists here, so that an error names the operator's file.
    pub(super) fn add_allowlists(&mut self, command: &SettingsCommand) -> anyhow::Result<()> {
        let SettingsCommand::Set(args) = command else { return Ok(()) };
        let change = args.to_settings_change()?;
        for (flag, name, list) in [
            ("--senders-file", "senders", change.senders),
            ("--deployers-file", "deployers", change.deployers),
        ] {
            if let Some(AllowlistChange::Replace(list)) = list
                && self.replace_value(flag, name)
            {
                let lines: Vec<_> = list.to_sorted_vec().iter().map(ToString::to_string).collect();
                self.texts.push((name, lines.join("\n")));
            }
        }
        Ok(())
    }

    pub(super) fn add_genesis(&mut self, path: &Path) -> anyhow::Result<()> {
        let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
        if self.replace_value("--genesis", GENESIS_NAME) {
            self.genesis = Some(file);
        }
        Ok(())
    }

    pub(super) fn add_bucket_access(&mut self, access: BucketAccess) {
        let variables = access.variables_with_authority_at(BUCKET_AUTHORITY_FILE);
        self.texts.push((BACKUP_FILE, format_variables(&variables)));
        self.texts.extend(access.authority.map(|pem| (BUCKET_AUTHORITY_FILE, pem)));
    }

    /// Writes the files as a tar archive.
    pub(super) fn write_archive(self, output: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(output);
        for (name, text) in &self.texts {
            archive.append_data(&mut private_header(text.len() as u64), name, text.as_bytes())?;
        }
        if let Some(file) = self.genesis {
            archive.append_data(&mut private_header(file.metadata()?.len()), GENESIS_NAME, file)?;
        }
        archive.finish()
    }

    /// Gives a flag another value. Returns whether the command has that flag.
    fn replace_value(&mut self, flag: &str, value: &str) -> bool {
        let has_flag = |word: &String| word.split('=').next() == Some(flag);
        let Some(index) = self.words.iter().position(has_flag) else { return false };
        let end = if self.words[index] == flag { index + 2 } else { index + 1 };
        self.words.splice(index..end, [format!("{flag}={value}")]);
        true
    }
}

fn private_header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_size(size);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header
}
