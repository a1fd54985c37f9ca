//! `blockraft export`: writes a data directory's blocks to a chain file.

use crate::{
    cli::ExportArgs,
    system::{
        datadir, interrupt,
        logging::start_logging,
        output::{self, OutputFormat},
        output_file,
        progress::Progress,
    },
};
use anyhow::Context;
use blockraft_node::import::{ExportSummary, export_chain, export_range};
use blockraft_storage::{RetiredCopy, Store, StoreOptions};
use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

pub(crate) fn run(args: ExportArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    start_logging(false);
    let (_copy, store) = open(&args)?;
    let blocks = export_range(&store, args.from, args.to)?;
    let from = *blocks.start();
    let to = *blocks.end();
    let count = to - from + 1;
    let to_stdout = args.out == Path::new("-");
    let mut progress = Progress::start("exported", Some(count));
    let mut exported_count = 0;
    let export = |mut out: &mut dyn Write| {
        let summary = export_chain(&store, blocks, &mut out, &mut || {
            exported_count += 1;
            progress.show(exported_count, 0);
        });
        anyhow::Ok(summary?)
    };
    let exported = if to_stdout {
        output_file::buffered(io::stdout().lock(), export)
    } else if output_file::is_stream(&args.out) {
        output_file::write_in_place(&args.out, export)
    } else {
        interrupt::discard_pending_files_on_signal()?;
        output_file::write_with(&args.out, export)
    };
    let write_error = || format!("cannot write {}", args.out.display());
    let ExportSummary { bytes, not_carried } = exported.with_context(write_error)?;
    if to_stdout {
        output_file::sync_stdout().with_context(write_error)?;
    }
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

/// Opens the directory, or a temporary copy of a retired generation whose disk is full.
fn open(args: &ExportArgs) -> anyhow::Result<(Option<RetiredCopy>, Store)> {
    let error = match datadir::open(&args.datadir, StoreOptions::default()) {
        Err(error) if error.is_full() => error,
        opened => return Ok((None, opened?)),
    };
    let copy_location = if args.out == Path::new("-") || output_file::is_stream(&args.out) {
        std::env::temp_dir().join(format!("blockraft-export-{}", std::process::id()))
    } else {
        args.out.clone()
    };
    let copy = RetiredCopy::create(&args.datadir, &copy_location)?.ok_or(error)?;
    let store = Store::open(copy.path())?;
    Ok((Some(copy), store))
}
