//! Extracts and runs the shell blocks of Markdown pages.

use crate::{ChildProcessGuard, wait_until::try_wait_until};
use std::{
    env,
    fs::{self, File},
    path::Path,
    process::{Command, Stdio},
};

/// The time limit of a documentation page's shell script, in multiples of [`crate::WAIT_TIMEOUT`].
const SCRIPT_TIMEOUT_FACTOR: usize = 4;

/// Returns the lines of a page's `sh` blocks, with continuation lines joined.
///
/// # Panics
/// If a fenced block is marked neither as `sh` nor as data, so that no shell block is overlooked.
pub fn extract_shell_lines(page: &str) -> Vec<String> {
    let page = page.replace("\\\n", "");
    let mut lines = page.lines().map(str::trim);
    let mut commands = Vec::new();
    while let Some(opening) = lines.find(|line| line.starts_with("```") || line.starts_with("~~~"))
    {
        let (fence, language) = opening.split_at(3);
        let block: Vec<_> = lines.by_ref().take_while(|line| *line != fence).collect();
        match language {
            "sh" => commands
                .extend(block.into_iter().filter(|line| !line.is_empty()).map(str::to_owned)),
            "text" | "json" | "toml" => {}
            _ => panic!("mark this block as sh, text, json or toml: {block:?}"),
        }
    }
    commands
}

/// Runs a script with `sh -e` in `dir`, with the directory of `program` first in `PATH`, and
/// returns its output.
///
/// # Panics
/// If the script fails or hangs. Its process group is killed in any case.
pub fn run_shell_script(script: &str, dir: &Path, program: &str) -> String {
    let programs = Path::new(program).parent().unwrap().display();
    let log = dir.join("transcript");
    let output = File::create(&log).unwrap();
    let mut shell = ChildProcessGuard::spawn_group(
        Command::new("sh")
            .args(["-ec", script])
            .current_dir(dir)
            .env_clear()
            .env("PATH", format!("{programs}:{}", env::var("PATH").unwrap_or_default()))
            .env("TMPDIR", dir)
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output),
    );
    let status = (0..SCRIPT_TIMEOUT_FACTOR).find_map(|_| try_wait_until(|| shell.exit_status()));
    let transcript = fs::read_to_string(log).unwrap();
    assert!(
        status.is_some_and(|status| status.success()),
        "{status:?} from:\n{script}\n\n{transcript}"
    );
    transcript
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_parser_extracts_only_shell_code_blocks() {
        let page = "a\n```sh\nb \\\nc\n```\n```text\nd\n```\n- e\n  ~~~sh\n  f\n  ~~~\n";
        assert_eq!(extract_shell_lines(page), ["b c", "f"]);
    }

    #[test]
    #[should_panic(expected = "mark this block")]
    fn markdown_code_block_without_a_language_is_rejected() {
        extract_shell_lines("```\nblockraft dev\n```\n");
    }
}
