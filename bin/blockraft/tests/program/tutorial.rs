//! The shell blocks of `docs/tutorial.md`, run as written.
#![expect(clippy::disallowed_methods, reason = "tests of real processes read clocks")]

use crate::cluster::harness::{BLOCKRAFT, free_ports};
use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

const PATIENCE: Duration = Duration::from_secs(120);

#[test]
fn the_tutorial_works_as_written() {
    let page = include_str!("../../../../docs/tutorial.md");
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let script: String = blocks.collect();
    assert!(script.contains("blockraft snapshot restore"));

    let dir = tempfile::tempdir().unwrap();
    let folder = Path::new(BLOCKRAFT).parent().unwrap().display();
    let transcript = File::create(dir.path().join("transcript")).unwrap();
    let mut shell = Command::new("sh")
        .args(["-ec", &script])
        .current_dir(dir.path())
        .env_clear()
        .env("PATH", format!("{folder}:{}", std::env::var("PATH").unwrap_or_default()))
        .env("PORT", (free_ports(11) + 1).to_string())
        .stdin(Stdio::null())
        .stdout(transcript.try_clone().unwrap())
        .stderr(transcript)
        .process_group(0)
        .spawn()
        .unwrap();
    let deadline = Instant::now() + PATIENCE;
    while shell.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
    }
    // Ends what a failed script has left in its process group.
    let group = format!("-{}", shell.id());
    Command::new("kill").args(["-KILL", "--", &group]).stderr(Stdio::null()).status().unwrap();
    let transcript = fs::read_to_string(dir.path().join("transcript")).unwrap();
    assert!(shell.wait().unwrap().success(), "{transcript}");
    assert!(transcript.contains("partition 0xe9, shard 3 · executed by node "), "{transcript}");
    assert_eq!(transcript.matches("002a\"}").count(), 4, "{transcript}");
}
