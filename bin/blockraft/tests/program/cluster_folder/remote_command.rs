//! Tests of the files of `cluster run`, with an `ssh` that runs its script in another directory.

use super::{Workplace, machines::assert_contains};
use crate::cluster::harness::blockraft_command;
use std::{env, fs, process::Command};

const ACCOUNT: &str = "0x1111111111111111111111111111111111111111";

/// Stand-ins for the programs of a machine. Its `blockraft` prints what it has been given.
const PROGRAMS: [(&str, &str); 3] = [
    (
        "ssh",
        r#"echo "$*" >>reached; while [ "$1" != -- ]; do shift; done
case "$3" in *is-active*) printf 'blockraft-output\nready\n' ;; *) cd machine && exec sh -c "$3" ;; esac"#,
    ),
    ("id", "echo 0"),
    ("blockraft", r#"echo "$* $AWS_SECRET_ACCESS_KEY"; cat ./* 2>/dev/null; exit 7"#),
];

impl Workplace {
    /// Runs `cluster run`, which must end with this exit code, and returns its output.
    fn run_remotely(&self, line: &str, expected_code: i32) -> String {
        for dir in ["machine", "programs", "temporary"] {
            fs::create_dir_all(self.path(dir)).unwrap();
        }
        // The shell writes the scripts, because another thread's child could inherit them open.
        for (name, script) in PROGRAMS {
            let mut write = Command::new("sh");
            write.args([
                "-c",
                r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#,
                name,
                script,
            ]);
            assert!(write.current_dir(self.path("programs")).status().unwrap().success());
        }

        let line = format!("cluster run --dir prod {line}");
        let mut command = blockraft_command(&line.split(' ').collect::<Vec<_>>());
        let path = format!("{}:{}", self.path("programs").display(), env::var("PATH").unwrap());
        command.env("PATH", path).env("TMPDIR", self.path("temporary"));
        let output = command.current_dir(&self.0).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(expected_code), "{line}: {text}");
        assert_eq!(fs::read_dir(self.path("temporary")).unwrap().count(), 0, "{line}");
        text
    }
}

#[test]
fn allowlists_are_read_on_the_operators_computer() {
    let place = Workplace::with_cluster();
    fs::write(place.path("team.txt"), format!("\u{feff}{ACCOUNT} # Ann\n")).unwrap();
    for (flags, sent) in [
        ("--senders-file team.txt --gas-limit 9", "--senders-file=senders --gas-limit 9"),
        ("--deployers-file=team.txt", "--deployers-file=deployers"),
    ] {
        let text = place.run_remotely(&format!("settings set {flags}"), 7);
        assert_contains(&text, &format!("settings set {sent} "));
        assert_contains(&text, ACCOUNT);
    }
    let text = place.run_remotely("settings set --senders-file absent.txt", 1);
    assert_contains(&text, "cannot read the allowlist absent.txt");
}

#[test]
fn commands_on_a_bucket_get_the_access_of_the_description() {
    let place = Workplace::with_bucket("AWS_SECRET_ACCESS_KEY='a $b'", "authority = 'company.pem'");
    let text = place.run_remotely("snapshot list s3://backups/chain", 7);
    assert_contains(&text, "snapshot list s3://backups/chain a $b\n");
    assert_contains(&text, "AWS_CA_BUNDLE=bucket-ca.pem\n");
    assert_contains(&text, &place.read("prod/certificates/ca.pem"));

    let text = place.run_remotely("snapshot verify s3://backups/chain --genesis genesis.json", 7);
    assert_contains(&text, &place.read("genesis.json"));
    assert!(!place.read("reached").contains("$b"));
}

#[test]
fn backup_files_are_on_the_operators_computer() {
    let place = Workplace::with_cluster();
    for (line, cause) in [
        ("snapshot save genesis.json", "genesis.json exists already"),
        ("snapshot save chain --incremental", "a bucket for incremental backups"),
        ("snapshot save chain.snap", "cannot save a backup of node"),
        ("snapshot verify absent.snap", "absent.snap"),
    ] {
        assert_contains(&place.run_remotely(line, 1), cause);
    }
    assert!(!place.path("chain.snap").exists());
    assert!(!place.read("reached").contains(".snap"));
}
