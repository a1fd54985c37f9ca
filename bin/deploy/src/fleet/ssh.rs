//! Runs a script as root on a machine. The operator's own `ssh` configuration decides how the
//! machine is reached, and which host keys are trusted.

use anyhow::{Context, bail};
use blockraft_host::network_names::HostName;
use std::{
    io::{self, BufRead, BufReader, Read, Write},
    process::{Command, Stdio},
    thread,
};

pub(super) const CONNECT_SECONDS: u32 = 10;
/// The line with which a script begins its output, since a login script may print others before.
pub(super) const OUTPUT_MARK: &str = "blockraft-output";
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@""#;
const ERROR_LINE_COUNT_MAX: usize = 4;
/// The errors of `ssh` and `sudo` when a live machine refuses the operator, with the remedies. The
/// exit code of `ssh` is the same as for a dead machine.
const REFUSALS: [(&str, &str); 5] = [
    ("Host key verification failed", "connect once with `ssh`, and check the machine's host key"),
    ("Permission denied (", "`ssh` must log in without a question: add your key to its agent"),
    ("Too many authentication failures", "name your key with `IdentityFile` and `IdentitiesOnly`"),
    ("sudo: ", SUDO_REMEDY),
    ("sudo-rs: ", SUDO_REMEDY),
];
const SUDO_REMEDY: &str = "log in as root, or as a user whose `sudo` needs no password";

/// Returns the command that runs `script`, which must be one line. The `arguments` stay text.
pub(super) fn command(host: &HostName, script: &str, arguments: &[&str]) -> Command {
    command_within(CONNECT_SECONDS, host, script, arguments)
}

pub(super) fn command_within(
    connect_seconds: u32,
    host: &HostName,
    script: &str,
    arguments: &[&str],
) -> Command {
    let mut command = Command::new("ssh");
    // Several machines are reached at once, so none may ask a question.
    command.args(["-T", "-oBatchMode=yes", "-oServerAliveInterval=5"]);
    // As for scp, the parts of the configuration that are meant for a login do not apply.
    command.args(["-oRemoteCommand=none", "-oClearAllForwardings=yes", "-oPermitLocalCommand=no"]);
    // Other sessions must not share this connection, because they would end with this process.
    command.arg("-oControlMaster=no");
    // A configured `QUIET` would hide the messages of `REFUSALS`.
    command.arg("-oLogLevel=INFO");
    command.arg(format!("-oConnectTimeout={connect_seconds}"));
    command.args(["--", host.as_str(), &remote_line(script, arguments)]);
    command
}

/// Runs a command, whose input `feed` writes.
pub(super) fn upload(
    command: Command,
    feed: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send,
) -> anyhow::Result<()> {
    transfer(command, feed, &mut io::sink(), &|_| {})
}

/// Runs a command without input, and copies its output after [`OUTPUT_MARK`]. Lines of progress go
/// to `say`.
pub(super) fn download(
    command: Command,
    output: &mut (dyn Write + Send),
    say: &dyn Fn(&str),
) -> anyhow::Result<()> {
    transfer(command, |_| Ok(()), output, say)
}

fn transfer(
    mut command: Command,
    feed: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send,
    output: &mut (dyn Write + Send),
    say: &dyn Fn(&str),
) -> anyhow::Result<()> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot run ssh")?;
    let mut stdin = child.stdin.take().expect("it is piped");
    let stdout = child.stdout.take().expect("it is piped");
    let stderr = child.stderr.take().expect("it is piped");

    let (errors, fed, copied) = thread::scope(|scope| {
        let fed = scope.spawn(move || feed(&mut stdin));
        let copied = scope.spawn(move || copy_after_mark(stdout, output));
        let errors = last_lines(stderr, |line| {
            if line.contains('%') {
                say(line);
            }
        });
        (errors, fed.join().expect("it only copies"), copied.join().expect("it only copies"))
    });
    let status = child.wait()?;
    copied.context("cannot write what the machine has sent")?;
    if !status.success() {
        bail!("{}", if errors.is_empty() { format!("ssh has failed ({status})") } else { errors });
    }
    fed.context("cannot send the file")
}

/// Runs a command without input, and returns its output after [`OUTPUT_MARK`].
pub(super) fn output_of(command: Command) -> anyhow::Result<String> {
    let mut output = Vec::new();
    download(command, &mut output, &|_| {})?;
    Ok(String::from_utf8_lossy(&output).into_owned())
}

/// Copies what a script has printed after [`OUTPUT_MARK`], or nothing if it has printed no mark.
fn copy_after_mark(stdout: impl Read, output: &mut dyn Write) -> io::Result<()> {
    let mut stdout = BufReader::new(stdout);
    for line in stdout.by_ref().split(b'\n') {
        if line?.ends_with(OUTPUT_MARK.as_bytes()) {
            break;
        }
    }
    io::copy(&mut stdout, output).map(drop)
}

/// Reads a command's standard error to its end, and returns the last lines as one.
pub(super) fn last_lines(stderr: impl Read, mut inspect: impl FnMut(&str)) -> String {
    let mut lines = Vec::new();
    for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line).trim().to_owned();
        inspect(&line);
        if lines.len() == ERROR_LINE_COUNT_MAX {
            lines.remove(0);
        }
        lines.push(line);
    }
    lines.join(" ").trim().to_owned()
}

/// Returns the remedy if the standard error of `ssh` shows that a live machine has refused it.
pub(super) fn remedy_for_refusal(stderr: &str) -> Option<&'static str> {
    REFUSALS.into_iter().find_map(|(text, remedy)| stderr.contains(text).then_some(remedy))
}

/// Returns the line that the machine's login shell reads.
fn remote_line(script: &str, arguments: &[&str]) -> String {
    let words = ["sh", "-c", AS_ROOT, "sh", "sh", "-c", script, "sh"]
        .into_iter()
        .chain(arguments.iter().copied());
    words.map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_stay_text_in_the_remote_shell() {
        let arguments =
            ["a b", "$(id)", "`id`", "'; id; '", "\"", "\\", "*", "", "-n", "two\nlines"];
        // The test must not depend on `sudo`.
        let line = remote_line(r#"printf '<%s>' "$@""#, &arguments).replace("sudo -n", "");
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        let expected: String = arguments.map(|argument| format!("<{argument}>")).concat();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
    }

    #[test]
    fn refusals_differ_from_dead_machines() {
        for (stderr, is_refusal) in [
            ("Host key verification failed.", true),
            ("root@a: Permission denied (publickey,password).", true),
            ("Received disconnect from ::1 port 22:2: Too many authentication failures", true),
            ("sudo: a password is required", true),
            ("sudo-rs: interactive authentication is required", true),
            ("ssh: connect to host a port 22: Permission denied", false),
            ("ssh: connect to host a port 22: Connection timed out", false),
        ] {
            assert_eq!(remedy_for_refusal(stderr).is_some(), is_refusal, "{stderr}");
        }
    }

    #[test]
    fn text_of_a_login_script_is_no_output() {
        for (login, printed) in [("", "a\nb"), ("Welcome!\n", "\n"), ("no line break", OUTPUT_MARK)]
        {
            let mut output = Vec::new();
            let stdout = format!("{login}{OUTPUT_MARK}\n{printed}");
            copy_after_mark(stdout.as_bytes(), &mut output).unwrap();
            assert_eq!(output, printed.as_bytes(), "{login}");
        }
    }
}
