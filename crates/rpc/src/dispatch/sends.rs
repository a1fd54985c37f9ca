//! A second path for batches of `eth_sendRawTransaction` alone, which make up most of the load: they are read and answered
//! in one piece.

use crate::{
    SubmitError, Verdict,
    context::api::Api,
    dispatch::calls::{CountedSends, SEND, refusal},
    error::RpcError,
};
use alloy_primitives::{Bytes, hex};
use blockraft_primitives::limits::RPC_BATCH_LEN_MAX;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::{iter::repeat_with, sync::Arc};

/// A shorter body is no load.
const BODY_BYTES_MIN: usize = 512;
/// Where a batch's first method is named, if it is a plain one.
const METHOD_WITHIN_BYTES: usize = 128;
/// Room made for each answer.
const ANSWER_BYTES_EXPECTED: usize = 112;

/// The answer to a batch of plain sends; `None` for any other.
pub(crate) async fn answer(api: &Arc<Api>, body: &[u8]) -> Option<String> {
    if body.len() < BODY_BYTES_MIN {
        return None;
    }
    let (ids, raw) = read_sends(body)?;
    let counted = CountedSends::start(ids.len());
    let (body, successes) = body_of(&ids, api.submit_all(raw).await);
    counted.end(successes);
    Some(body)
}

/// One call, with nothing about it that would have to be told of.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Call<'a> {
    jsonrpc: &'a str,
    #[serde(borrow)]
    id: &'a RawValue,
    method: &'a str,
    #[serde(borrow)]
    params: [&'a str; 1],
}

/// Ids and raw transactions of a batch of plain calls; `None` for any other.
fn read_sends(body: &[u8]) -> Option<(Vec<&str>, Vec<Bytes>)> {
    let beginning = &body[..body.len().min(METHOD_WITHIN_BYTES)];
    if !beginning.windows(SEND.len()).any(|text| text == SEND.as_bytes()) {
        return None;
    }
    let calls: Vec<Call<'_>> = serde_json::from_slice(body).ok()?;
    if !(2..=RPC_BATCH_LEN_MAX as usize).contains(&calls.len()) {
        return None;
    }
    let (mut ids, mut raw) = (Vec::with_capacity(calls.len()), Vec::with_capacity(calls.len()));
    for Call { jsonrpc, id, method, params: [text] } in calls {
        if jsonrpc != "2.0" || method != SEND || id.get().starts_with(['{', '[']) {
            return None;
        }
        ids.push(id.get());
        raw.push(hex::decode(text.strip_prefix("0x")?).ok()?.into());
    }
    Some((ids, raw))
}

/// The answer to a batch, and how many of its calls succeeded. A node that is stopping may have no verdict on the
/// last ones.
fn body_of(ids: &[&str], verdicts: Vec<Verdict>) -> (String, u64) {
    let mut body = String::with_capacity(ANSWER_BYTES_EXPECTED * ids.len());
    let mut successes = 0;
    let verdicts = verdicts.into_iter().chain(repeat_with(|| Err(SubmitError::ShuttingDown)));
    for (id, verdict) in ids.iter().zip(verdicts) {
        body.push(if body.is_empty() { '[' } else { ',' });
        match verdict {
            Ok(hash) => {
                successes += 1;
                let mut text = hex::Buffer::<32, true>::new();
                for part in [
                    r#"{"jsonrpc":"2.0","id":"#,
                    id,
                    r#","result":""#,
                    text.format(&hash.0),
                    r#""}"#,
                ] {
                    body.push_str(part);
                }
            }
            Err(error) => body.push_str(&refusal(id, &RpcError::from(error))),
        }
    }
    body.push(']');
    (body, successes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_primitives::B256;
    use serde_json::{Value, json};

    fn call(id: &str, method: &str, params: &str) -> String {
        format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"{method}","params":{params}}}"#)
    }

    #[test]
    fn only_plain_batches_are_taken() {
        let plain = call("7", SEND, r#"["0x02aa"]"#);
        let body = format!("[{plain}, {}]", call(r#""a""#, SEND, r#"["0x"]"#));
        let (ids, raw) = read_sends(body.as_bytes()).unwrap();
        assert_eq!(ids, ["7", r#""a""#]);
        assert_eq!(raw, [Bytes::from_static(&[2, 0xaa]), Bytes::new()]);
        for other in [
            call("1", "eth_chainId", "[]"),
            call("1", SEND, "[]"),
            call("1", SEND, r#"["0x02aa", 1]"#),
            call("1", SEND, r#"["0x02a"]"#),
            call("1", SEND, r#"["02aa"]"#),
            call("1", SEND, r#"["0xzz"]"#),
            call("[]", SEND, r#"["0x02aa"]"#),
            format!(r#"{{"id":1,"method":"{SEND}","params":["0x02aa"]}}"#),
            format!(r#"{{"jsonrpc":"2.0","method":"{SEND}","params":["0x02aa"]}}"#),
            "1".to_owned(),
        ] {
            let body = format!("[{plain},{other}]");
            assert!(read_sends(body.as_bytes()).is_none(), "{body}");
        }
        assert!(read_sends(format!("[{plain}]").as_bytes()).is_none());
        let many = vec![plain.as_str(); RPC_BATCH_LEN_MAX as usize + 1].join(",");
        assert!(read_sends(format!("[{many}]").as_bytes()).is_none());
    }

    #[test]
    fn each_call_is_answered_though_there_is_no_verdict_on_it() {
        let hash = B256::repeat_byte(7);
        let (body, successes) = body_of(&["1", r#""b""#], vec![Ok(hash)]);
        let answers: Value = serde_json::from_str(&body).unwrap();
        let stopping = RpcError::from(SubmitError::ShuttingDown);
        let expected = json!([
            { "jsonrpc": "2.0", "id": 1, "result": hash },
            { "jsonrpc": "2.0", "id": "b", "error": stopping },
        ]);
        assert_eq!((answers, successes), (expected, 1));
    }
}
