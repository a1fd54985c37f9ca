//! Writes the JSON of logs directly. A response may have tens of thousands, and serde would search
//! every key and every hexadecimal string for characters to escape.

use crate::response::{BoundedJson, RpcMethodResult};
use alloy_primitives::{B256, hex};
use alloy_rpc_types_eth::Log;
use std::io::Write;

/// A list of logs, whose JSON equals that of a `Vec<Log>`.
#[derive(Debug)]
pub(crate) struct RpcLogList(pub(crate) Vec<Log>);

impl RpcMethodResult for RpcLogList {
    fn write_json(&self, out: &mut BoundedJson) -> serde_json::Result<()> {
        let mut json = vec![b'['];
        for (index, log) in self.0.iter().enumerate() {
            if index > 0 {
                json.push(b',');
            }
            write_log(&mut json, log);
            out.write_all(&json).map_err(serde_json::Error::io)?;
            json.clear();
        }
        json.push(b']');
        out.write_all(&json).map_err(serde_json::Error::io)
    }
}

fn write_log(out: &mut Vec<u8>, log: &Log) {
    out.extend_from_slice(br#"{"address":"#);
    write_bytes(out, log.inner.address.as_slice());
    out.extend_from_slice(br#","topics":["#);
    for (index, topic) in log.topics().iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_bytes(out, topic.as_slice());
    }
    out.extend_from_slice(br#"],"data":"#);
    write_bytes(out, &log.inner.data.data);

    out.extend_from_slice(br#","blockHash":"#);
    write_hash(out, log.block_hash);
    out.extend_from_slice(br#","blockNumber":"#);
    write_quantity(out, log.block_number);
    if log.block_timestamp.is_some() {
        out.extend_from_slice(br#","blockTimestamp":"#);
        write_quantity(out, log.block_timestamp);
    }
    out.extend_from_slice(br#","transactionHash":"#);
    write_hash(out, log.transaction_hash);
    out.extend_from_slice(br#","transactionIndex":"#);
    write_quantity(out, log.transaction_index);
    out.extend_from_slice(br#","logIndex":"#);
    write_quantity(out, log.log_index);
    let end = if log.removed { r#","removed":true}"# } else { r#","removed":false}"# };
    out.extend_from_slice(end.as_bytes());
}

fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(b"\"0x");
    let start = out.len();
    out.resize(start + 2 * bytes.len(), 0);
    hex::encode_to_slice(bytes, &mut out[start..]).expect("there are two digits for each byte");
    out.push(b'"');
}

fn write_hash(out: &mut Vec<u8>, hash: Option<B256>) {
    match hash {
        Some(hash) => write_bytes(out, hash.as_slice()),
        None => out.extend_from_slice(b"null"),
    }
}

fn write_quantity(out: &mut Vec<u8>, quantity: Option<u64>) {
    let Some(quantity) = quantity else { return out.extend_from_slice(b"null") };
    out.extend_from_slice(b"\"0x");
    for digit in (0..=quantity.max(1).ilog2() / 4).rev() {
        out.push(hex::HEX_CHARS_LOWER[((quantity >> (4 * digit)) & 0xf) as usize]);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::ResponseEncoder;
    use alloy_primitives::Address;
    use jsonrpsee::types::Id;

    #[test]
    fn json_of_logs_equals_that_of_alloy() {
        let quantities = [0, 1, 15, 16, 0xabc, 1 << 32, u64::MAX].map(Some);
        let mut logs = Vec::new();
        for (n, quantity) in quantities.into_iter().chain([None]).enumerate() {
            let topics = (0..n % 5).map(|topic| B256::repeat_byte(0xa0 + topic as u8)).collect();
            let data = vec![0xfe; 11 * n].into();
            logs.push(Log {
                inner: alloy_primitives::Log::new_unchecked(
                    Address::repeat_byte(0xab),
                    topics,
                    data,
                ),
                block_hash: quantity.map(|_| B256::with_last_byte(1)),
                block_number: quantity,
                block_timestamp: quantity.map(|value| value / 2),
                transaction_hash: quantity.map(|_| B256::repeat_byte(0xcd)),
                transaction_index: quantity.map(|value| value / 3),
                log_index: quantity.map(|value| value / 5),
                removed: n % 2 == 1,
            });
        }
        for logs in [Vec::new(), logs] {
            let encoder = ResponseEncoder::new(Id::Null, usize::MAX);
            let expected = encoder.respond(Ok(&logs));
            assert_eq!(encoder.respond(Ok(RpcLogList(logs))).as_json(), expected.as_json());
        }
    }
}
