//! `blockraft import`: imports the blocks of a chain file into a data directory.

use crate::{
    cli::{DEFAULT_CLUSTER_NAME, History, ImportArgs},
    commands::init,
    system::{
        datadir,
        logging::start_logging,
        output::{self, OutputFormat},
        processors,
        progress::{self, Progress},
    },
};
use anyhow::{Context, ensure};
use blockraft_node::{
    import::{
        ChainSource, ImportProgress, ImportStages, ImportSummary, Workers, count_blocks,
        import_chain,
    },
    is_read_only,
};
use blockraft_storage::StoreOptions;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Seek},
    path::Path,
    process::ExitCode,
    time::Duration,
};

/// Node id of a data directory that an import creates.
const NODE_ID: u64 = 1;

pub(crate) fn run(args: ImportArgs, format: OutputFormat) -> anyhow::Result<ExitCode> {
    start_logging(false);
    let threads = processors::threads(args.threads);
    let workers = Workers { executors: args.executors, threads };
    rayon::ThreadPoolBuilder::new().num_threads(workers.threads).build_global()?;
    let genesis = init::read_genesis(&args.genesis)?;
    let (total, file) = open(&args.chain)?;
    match blockraft_storage::read_genesis(&args.datadir)? {
        None => init::prepare(&args.datadir, &genesis, NODE_ID, DEFAULT_CLUSTER_NAME)?,
        Some(stored) => ensure!(
            stored.hash() == genesis.hash(),
            "data directory {} belongs to the chain with genesis hash {}, not {}: use that chain's genesis file, or a \
             new --datadir",
            args.datadir.display(),
            stored.hash(),
            genesis.hash()
        ),
    }
    let mut options = StoreOptions::default();
    options.history_blocks = args.history.map_or(options.history_blocks, History::blocks);
    let store = datadir::open(&args.datadir, options)?;
    let mut progress = Progress::start("imported", total);
    let trie_bytes = args.trie_memory.map(|mib| mib as usize * (1 << 20));
    let imported = import_chain(
        &store,
        &genesis,
        workers,
        trie_bytes,
        ChainSource::new(file),
        &mut |counts| {
            progress.show(counts.blocks(), counts.gas);
        },
    )
    .with_context(|| format!("cannot import into {}", args.datadir.display()))?;
    let elapsed = progress.finish();
    if imported.progress.imported > 0 {
        let ImportProgress { imported: blocks, gas, .. } = imported.progress;
        output::progress(&progress::speed("imported", blocks, gas, elapsed));
        output::progress(&busy_stages(&imported.stages, elapsed));
    }
    print(&imported, elapsed, format);
    if imported.failure.is_none() && genesis.spec.signers().is_some() && is_read_only(&store) {
        output::progress(&format!(
            "the chain is read-only. Once its signers have stopped and all blocks are here, continue it with: \
             blockraft take-over --datadir {}",
            output::shell_word(&args.datadir)
        ));
    }
    let Some(failure) = imported.failure else { return Ok(ExitCode::SUCCESS) };
    let source = if args.chain == Path::new("-") {
        "standard input".to_owned()
    } else {
        args.chain.display().to_string()
    };
    Err(failure).context(format!(
        "cannot import all blocks from {source} (earlier blocks are kept; fix the cause, and run the command again to continue)"
    ))
}

/// Opens the chain file, and returns its block count too if that is cheap to determine.
fn open(path: &Path) -> anyhow::Result<(Option<u64>, Box<dyn Read + Send>)> {
    if path == Path::new("-") {
        return Ok((None, Box::new(io::stdin())));
    }
    let read_error = || format!("cannot read chain file {}", path.display());
    let mut file = File::open(path).with_context(read_error)?;
    if !file.metadata().with_context(read_error)?.is_file() {
        return Ok((None, Box::new(file)));
    }
    let total = count_blocks(&file).with_context(read_error)?;
    file.rewind().with_context(read_error)?;
    Ok((total, Box::new(file)))
}

/// Formats the percentage of the elapsed time for which each import stage was busy.
fn busy_stages(stages: &ImportStages, elapsed: Duration) -> String {
    let share = |(name, busy): (&str, Duration)| {
        format!("{name} {:.0} %", 100.0 * busy.as_secs_f64() / elapsed.as_secs_f64())
    };
    let shares: Vec<String> = named_stages(stages).into_iter().map(share).collect();
    format!("utilisation of the import stages: {}", shares.join(", "))
}

fn named_stages(stages: &ImportStages) -> [(&'static str, Duration); 5] {
    let ImportStages { decode, recover, execute, hash, write } = *stages;
    [
        ("decode", decode),
        ("recover", recover),
        ("execute", execute),
        ("hash", hash),
        ("write", write),
    ]
}

fn print(imported: &ImportSummary, elapsed: Duration, format: OutputFormat) {
    let ImportSummary { progress, stages, number, head, root, failure } = imported;
    match format {
        OutputFormat::Text => {
            output::print(&format!(
                "imported {} blocks head {head} root {root}",
                progress.imported
            ));
        }
        OutputFormat::Json => output::print_json(&serde_json::json!({
            "imported": progress.imported,
            "known": progress.known,
            "transactions": progress.transactions,
            "gas": progress.gas,
            "number": number,
            "head": head,
            "root": root,
            "seconds": elapsed.as_secs_f64(),
            "busySeconds": named_stages(stages)
                .map(|(name, busy)| (name, busy.as_secs_f64()))
                .into_iter()
                .collect::<BTreeMap<_, _>>(),
            "mgasPerSecond": progress.gas as f64 / 1e6 / elapsed.as_secs_f64(),
            "error": failure.as_ref().map(ToString::to_string),
        })),
    }
}
