//! `blockraft export`: a data directory's chain into a chain file.

use crate::{
    cli::ExportArgs,
    commands::node::start_logging,
    system::{
        datadir, interrupt,
        output::{self, OutputFormat},
        progress::Progress,
    },
};
use anyhow::Context;
use blockraft_node::import::{ExportSummary, export_chain, export_range};
use blockraft_storage::{PendingFile, StoreOptions};
use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::Path,
    process::ExitCode,
};

/// Size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;

pub(crate) fn run(args: ExportArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    start_logging(false);
    let store = datadir::open(&args.datadir, StoreOptions::default())?;
    let blocks = export_range(&store, args.from, args.to)?;
    let (from, to) = (*blocks.start(), *blocks.end());
    let count = to - from + 1;
    let to_stdout = args.out == Path::new("-");
    let cannot = || format!("cannot write {}", args.out.display());
    let mut pending = None;
    let file: Box<dyn Write + '_> = if to_stdout {
        Box::new(io::stdout().lock())
    } else if args.out.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        // A device, a pipe or a link must not be replaced.
        Box::new(File::create(&args.out).with_context(cannot)?)
    } else {
        interrupt::discard_pending_files_on_signal()?;
        Box::new(pending.insert(PendingFile::create(&args.out).with_context(cannot)?))
    };
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
    let mut progress = Progress::start("exported", Some(count));
    let mut done = 0;
    let ExportSummary { bytes, not_carried } = export_chain(&store, blocks, &mut out, &mut || {
        done += 1;
        progress.show(done, 0);
    })
    .with_context(|| args.out.display().to_string())?;
    drop(out);
    pending.map(PendingFile::publish).transpose().with_context(cannot)?;
    progress.finish();
    if !not_carried.is_empty() {
        output::progress(&format!(
            "warning: the exported file does not include these settings: {}. Add them to the genesis file used for the \
             import, or use `blockraft snapshot save`, which keeps all settings",
            not_carried.join(", ")
        ));
    }
    let text = format!("exported {count} blocks from {from} to {to} {bytes} bytes");
    match format {
        _ if to_stdout => output::progress(&text),
        OutputFormat::Text => output::print(&text),
        OutputFormat::Json => output::print_json(&serde_json::json!({
            "exported": count,
            "from": from,
            "to": to,
            "bytes": bytes,
            "notCarried": not_carried,
            "file": args.out,
        })),
    }
    Ok(ExitCode::SUCCESS)
}
