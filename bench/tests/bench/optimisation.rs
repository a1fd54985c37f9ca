//! The benchmarks refuse to measure unoptimised code.

use std::process::Command;

#[test]
fn in_process_benchmark_is_refused_only_in_a_development_build() {
    // The missing program ends the run before anything is measured.
    let output = Command::new(env!("CARGO_BIN_EXE_blockraft-bench"))
        .args(["paper", "--bin", "absent"])
        .env_remove("BLOCKRAFT_ALLOW_UNOPTIMISED")
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let expected = if cfg!(debug_assertions) {
        "blockraft-bench is not optimised"
    } else {
        "absent does not exist"
    };
    assert!(!output.status.success() && text.contains(expected), "{text}");
}
