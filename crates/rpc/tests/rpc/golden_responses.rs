//! Tests that the responses to valid and malformed requests are, byte for byte, those that release
//! 86d84a7 gave on the development genesis.

use crate::fixture::start_node;

/// The recorded exchanges, as pairs of lines: `>> request` and `<< response`. When a response
/// changes deliberately, update its line.
const RECORDED_EXCHANGES: &str = include_str!("../../testdata/responses.txt");

#[tokio::test]
async fn rpc_responses_match_golden_responses_recorded_from_a_release() {
    let node = start_node().await;
    let lines: Vec<&str> = RECORDED_EXCHANGES.lines().map(|line| line[2..].trim_start()).collect();
    let mut differences = Vec::new();
    for [request, expected] in lines.as_chunks().0 {
        let got = node.client.post(request).await.body;
        if got != *expected {
            differences.push(format!("{request}\nexpected {expected}\n     got {got}"));
        }
    }
    assert!(lines.len() > 600 && differences.is_empty(), "{}", differences.join("\n\n"));
}
