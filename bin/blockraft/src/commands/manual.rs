//! `blockraft completions` and `blockraft man`: generate shell completions and man pages from the command line definition.

use crate::{
    cli::{Cli, CompletionsArgs, ManArgs},
    system::output,
};
use anyhow::Context;
use clap::CommandFactory;
use clap_mangen::Man;
use std::{fs, process::ExitCode};

pub(crate) fn completions(args: &CompletionsArgs) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "blockraft", &mut script);
    output::print(
        String::from_utf8(script)
            .context("the generated shell completions are not valid UTF-8")?
            .trim_end(),
    );
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn man(args: &ManArgs) -> anyhow::Result<ExitCode> {
    if let Some(folder) = &args.folder {
        fs::create_dir_all(folder)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), folder))
            .with_context(|| format!("cannot write to {}", folder.display()))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut page = Vec::new();
    Man::new(Cli::command()).render(&mut page)?;
    output::print(
        String::from_utf8(page).context("the generated manual page is not valid UTF-8")?.trim_end(),
    );
    Ok(ExitCode::SUCCESS)
}
