//! `blockraft-bench paper` in tiny runs, with the `blockraft` program beside it.

#![expect(clippy::disallowed_methods, reason = "the proxy of these tests runs on threads")]

use blockraft_test_support::{ChildProcessGuard, NodeProcess, reserve_ports, send_signal};
use serde_json::{Value, json};
use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};
use tempfile::TempDir;

const BENCH_BINARY: &str = env!("CARGO_BIN_EXE_blockraft-bench");
const FIGURE_NAMES: [&str; 7] =
    ["conflicts", "block-size", "threads", "members", "crashes", "stages", "merkle"];

/// The working directory and the first port of one run of `blockraft-bench paper`.
struct PaperBenchmarkRun {
    dir: TempDir,
    port: u16,
}

impl PaperBenchmarkRun {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("tmp")).unwrap();
        // The Raft ports begin 100 above the RPC ports.
        Self { dir, port: reserve_ports(200) }
    }

    fn command(&self, arguments: &str) -> Command {
        let tiny = format!("paper --transactions 24 --weight 0 --port {} {arguments}", self.port);
        let mut command = Command::new(BENCH_BINARY);
        command.args(tiny.split_whitespace()).current_dir(&self.dir);
        command.env("TMPDIR", self.dir.path().join("tmp"));
        command
    }

    fn read_file(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).expect(file)
    }

    fn assert_cleaned_up(&self) {
        assert_eq!(fs::read_dir(self.dir.path().join("tmp")).unwrap().count(), 0);
        for port in self.port..self.port + 8 {
            assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "a node listens at {port}");
        }
    }
}

#[test]
fn paper_benchmark_writes_seven_figures_and_cleans_up() {
    let run = PaperBenchmarkRun::new();
    fs::write(run.dir.path().join("paper.md"), include_str!("../../../docs/paper.md")).unwrap();
    let arguments =
        "--workloads voting --repeats 1 --members 1,3 --operations 200 --quota 0 --docs .";
    let output = run.command(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    run.assert_cleaned_up();
    let notes = String::from_utf8_lossy(&output.stderr);
    let estimates: Vec<_> = notes.lines().filter(|line| line.ends_with(" left")).collect();
    assert!(estimates[0].starts_with("figure 1 of 7"), "{notes}");
    assert!(estimates[estimates.len() - 1].ends_with("; about 0 s left"), "{notes}");

    let data: Value = serde_json::from_str(&run.read_file("paper-report/data.json")).unwrap();
    let names: Vec<_> = data["figures"].as_array().unwrap().iter().map(|f| &f["name"]).collect();
    assert_eq!(json!(names), json!(FIGURE_NAMES));
    let page = run.read_file("paper-report/index.html");
    let document = run.read_file("paper.md");
    for name in FIGURE_NAMES {
        assert!(run.read_file(&format!("paper-report/{name}.csv")).lines().count() > 3, "{name}");
        assert!(run.read_file(&format!("paper/{name}.svg")).starts_with("<svg"), "{name}");
        assert_eq!(document.matches(&format!("](paper/{name}.svg)")).count(), 1, "{name}");
    }
    assert_eq!(page.matches("<figure>").count(), 7);
    assert!(page.contains(data["version"].as_str().unwrap()) && page.contains("No CPU quotas"));
    let without_namespace = page.replace("xmlns=\"http://www.w3.org/2000/svg\"", "");
    assert!(!without_namespace.contains("//") && !page.contains("<script"));

    for series in ["\"cluster\",ms", "\"auto\",ms"] {
        assert_eq!(run.read_file("paper-report/conflicts.csv").matches(series).count(), 4);
    }
    for name in FIGURE_NAMES.iter().filter(|name| **name != "merkle") {
        assert!(run.read_file(&format!("paper/{name}.svg")).contains(">serial<"), "{name}");
    }
    assert!(document.contains("| voting, weight 0 | 3 % | 3 members, auto |"), "{document}");
    assert!(!document.contains("| wallet, weight"), "the rows of the earlier run are replaced");
    let crashes = run.read_file("paper-report/crashes.csv");
    for row in
        ["1,\"followers die\"", "1,\"leader dies\"", "2,\"no majority\"", "3,\"no majority\""]
    {
        assert!(crashes.contains(row), "{crashes}");
    }
}

#[test]
fn interrupted_benchmark_cleans_up() {
    let run = PaperBenchmarkRun::new();
    let mut command = run.command("--only conflicts --workloads wallet --repeats 3 --quota 0");
    let mut bench = ChildProcessGuard::spawn(command.stderr(Stdio::piped()));
    let mut lines = BufReader::new(bench.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("conflicts at 0 %")));
    send_signal(bench.id(), "INT");
    assert_eq!(lines.last().as_deref(), Some("error: interrupted"));
    assert_eq!(bench.wait_for_exit().code(), Some(1));
    run.assert_cleaned_up();
}

#[test]
fn corrupt_execution_result_fails_the_benchmark_and_identifies_the_data_point() {
    let run = PaperBenchmarkRun::new();
    let node_port = reserve_ports(1);
    let mut node = Command::new(Path::new(BENCH_BINARY).with_file_name("blockraft"));
    node.args(["dev", "--port", &node_port.to_string(), "--datadir"]);
    let mut node = NodeProcess::spawn(node.arg(run.dir.path().join("node")));
    let client = node.wait_for_rpc(node_port);
    let is_automining = || client.try_call("anvil_getAutomine", json!([])) == Ok(json!(true));
    node.wait_until(|_| is_automining().then_some(())).unwrap();
    for (method, field, expected) in [
        ("debug_getRawReceipts", "\"result\":[\"0x", "member's receipts differ"),
        ("eth_getProof", "\"accountProof\":[\"0x", "member's state root differs"),
    ] {
        let proxy = corrupting_proxy(node_port, method, field);
        let arguments = format!("--only block-size --workloads wallet --repeats 1 --hosts {proxy}");
        let output = run.command(&arguments).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{errors}");
        let point =
            "error: block-size at 12 transactions (wallet, weight 0), cluster, repetition 1";
        assert!(errors.contains(point) && errors.contains(expected), "{errors}");
        assert!(!run.dir.path().join("paper-report/index.html").exists());
        assert!(is_automining(), "mining is resumed");
        run.assert_cleaned_up();
    }
}

/// Starts a proxy that changes the digit after `field` in the third response to `method`: after the
/// warm-up and the first point. Returns its address.
fn corrupting_proxy(node_port: u16, method: &'static str, field: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let calls = Arc::new(AtomicUsize::new(0));
    let serve = move |client: TcpStream, calls: &AtomicUsize| -> io::Result<()> {
        let mut client = BufReader::new(client);
        loop {
            let request = read_http_message(&mut client)?;
            let mut response = forward_request(node_port, &request)?;
            if request.contains(method) && calls.fetch_add(1, Ordering::Relaxed) == 2 {
                let at = response.find(field).unwrap() + field.len();
                response.replace_range(at..=at, "1");
            }
            client.get_mut().write_all(response.as_bytes())?;
        }
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let calls = Arc::clone(&calls);
            thread::spawn(move || serve(client, &calls));
        }
    });
    address
}

fn forward_request(port: u16, request: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.write_all(request.as_bytes())?;
    read_http_message(&mut BufReader::new(stream))
}

/// Reads one HTTP message that has a `Content-Length`.
fn read_http_message(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut message = String::new();
    while !message.ends_with("\r\n\r\n") {
        if stream.read_line(&mut message)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let head = message.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    stream.take(length.unwrap().parse().unwrap()).read_to_string(&mut message)?;
    Ok(message)
}
