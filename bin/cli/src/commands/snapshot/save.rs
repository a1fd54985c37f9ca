//! `blockraft snapshot save`: backs a running member up to a file, a folder or a bucket.

use super::describe_block_range;
use anyhow::Context;
use blockraft_bucket::{BackupOrigin, BackupRetention, SavedBucketBackup, is_url};
use blockraft_devnet::devnet_backup;
use blockraft_host::{
    output_file::{self, is_standard_output},
    signal_cleanup,
};
use blockraft_member::devnet_member::development_root;
use blockraft_node::backup::LiveBackupSource;
use blockraft_options::{BucketUrl, SnapshotSaveArgs};
use blockraft_primitives::node_number_from_raft_id;
use blockraft_storage::state_transfer::backup::{self, SavedBackup};
use blockraft_terminal::{
    progress_bar::copy_progress_printer,
    terminal_output::{self, shell_quote},
};
use serde_json::{Value, json};
use std::{
    io::{self, BufWriter, IsTerminal},
    path::{Path, PathBuf},
};

const STANDARD_OUTPUT: &str = "standard output";

/// Returns the result as JSON and as text.
pub(super) fn run(args: &SnapshotSaveArgs) -> anyhow::Result<(Value, String)> {
    let file = args.file.as_path();
    let datadir = args.node.datadir.as_path();
    let keep = args.keep;
    let bucket = is_url(file).then(|| file.to_string_lossy().parse::<BucketUrl>());
    let bucket = bucket.transpose().map_err(anyhow::Error::msg)?;
    anyhow::ensure!(
        keep.is_none() || bucket.is_some(),
        "only a bucket holds several backups: specify an s3:// URL, or remove --keep"
    );
    let is_stream = is_standard_output(file);
    let is_folder = args.incremental || (!is_stream && file.is_dir());
    anyhow::ensure!(
        !(is_stream && is_folder),
        "an incremental backup needs a folder: specify one, or remove --incremental"
    );
    anyhow::ensure!(
        !(is_stream && io::stdout().is_terminal()),
        "standard output is a terminal, which would garble the backup: redirect it to a file, and run `docker exec` or \
         `kubectl exec` without -t"
    );
    signal_cleanup::discard_pending_files_on_signal()?;
    let name = if is_stream { Path::new(STANDARD_OUTPUT) } else { file };
    let mut progress = copy_progress_printer("saved");
    let mut node = LiveBackupSource::connect(datadir)?;
    let development_root = development_root(datadir);
    if let Some(root) = &development_root {
        node = node.with_attachments(devnet_backup::collect_attachments(root)?);
    }

    let failure = || format!("cannot write {}", name.display());
    let mut in_bucket = None;
    let saved = if let Some(bucket) = &bucket {
        let origin = if args.scheduled { BackupOrigin::Schedule } else { BackupOrigin::Command };
        let retention = BackupRetention { origin, keep };
        let SavedBucketBackup { url, saved, warnings } =
            blockraft_bucket::save_to_bucket(&mut node, bucket, retention, &mut progress)
                .with_context(failure)?;
        in_bucket = Some((PathBuf::from(url), warnings));
        Ok(saved)
    } else if is_stream {
        let mut stdout = BufWriter::new(io::stdout().lock());
        backup::save_backup_to_stream(&mut node, &mut stdout, name, &mut progress)
    } else if is_folder {
        backup::save_backup_to_folder(&mut node, file, &mut progress)
    } else {
        backup::save_backup_to_file(&mut node, file, &mut progress)
    };
    let SavedBackup { first_block, has_all_blocks, last_block, written_bytes, kept_generation } =
        saved.with_context(failure)?;
    if is_stream {
        output_file::sync_stdout().with_context(|| format!("cannot write {STANDARD_OUTPUT}"))?;
    }

    let url = in_bucket.as_ref().map(|(url, _)| url.as_path());
    let (file, name) = (url.unwrap_or(file), url.unwrap_or(name));
    let mut result = json!({ "file": file, "block": last_block, "firstBlock": first_block, "bytes": written_bytes });
    if let Some((_, warnings)) = &in_bucket {
        for warning in warnings {
            terminal_output::print_warning(warning);
        }
        result["warnings"] = json!(warnings);
    }
    let argument = if is_stream { "FILE".to_owned() } else { shell_quote(file) };
    let mut advice = String::new();
    if let Some(generation) = kept_generation {
        let kept = backup::backup_generation_folder(file, generation);
        advice += &format!(
            "the chain was reverted or reset, so this is a new generation; the earlier backup can \
             still be restored from {}\nto delete it: rm -r {}\n\n",
            kept.display(),
            shell_quote(&kept)
        );
        result["earlierGeneration"] = json!(kept);
    }
    if development_root.is_some() {
        advice += &format!(
            "to start a devnet from it:\n  blockraft devnet --restore {argument} --datadir NEW-DATADIR\n\n"
        );
    }

    let number =
        node_number_from_raft_id(blockraft_storage::read_datadir_identity(datadir)?.node_id);
    let text = format!(
        "{} has {}, {written_bytes} bytes were written\n\n\
         {advice}to restore it on the machines of a cluster's folder:\n  \
         blockraft cluster restore --dir FOLDER {argument}\n\n\
         to start a new cluster from it by hand, on ONE machine, with the addresses at which others reach that machine:\n  \
         blockraft snapshot restore {argument} --datadir NEW-DATADIR \\\n    \
         --member {number}=RAFT-HOST:PORT/RPC-HOST:PORT",
        name.display(),
        describe_block_range((!has_all_blocks).then_some(first_block), last_block),
    );
    Ok((result, text))
}
