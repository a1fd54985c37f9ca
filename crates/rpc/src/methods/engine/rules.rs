//! Which version of a method takes which fork's blocks, and in which shape.

use super::payload::PayloadParam;
use alloy_primitives::{B256, Bytes};
use alloy_rpc_types_engine::PayloadAttributes;
use blockraft_api::EngineError;
use blockraft_primitives::{ChainSpec, Hardfork};
use std::fmt;

/// The forks that changed the Engine API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fork {
    Paris,
    Shanghai,
    Cancun,
    Prague,
    Osaka,
    Amsterdam,
}

// A new hard fork that changes the Engine API needs a variant, and versions of the methods below.
const _: () = Hardfork::Amsterdam.assert_newest();

impl fmt::Display for Fork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Fork {
    /// The fork that is active at a time, of a chain that has merged.
    pub(super) fn at(spec: &ChainSpec, timestamp: u64) -> Self {
        let is_active = |fork: &Hardfork| spec.activation(*fork).active_at_timestamp(timestamp);
        match Hardfork::required().rfind(is_active) {
            Some(Hardfork::Amsterdam) => Self::Amsterdam,
            Some(Hardfork::Osaka) => Self::Osaka,
            Some(Hardfork::Prague) => Self::Prague,
            Some(Hardfork::Cancun) => Self::Cancun,
            Some(Hardfork::Shanghai) => Self::Shanghai,
            _ => Self::Paris,
        }
    }
}

/// The arguments besides a payload, from Cancun and Prague on.
#[derive(Debug, Default)]
pub(super) struct PayloadExtras {
    pub(super) versioned_hashes: Option<Vec<B256>>,
    pub(super) beacon_root: Option<B256>,
    pub(super) requests: Option<Vec<Bytes>>,
}

/// Checks the shape of `engine_newPayloadV<version>`'s arguments.
pub(super) fn check_new_payload(
    version: u8,
    fork: Fork,
    payload: &PayloadParam,
    beside: &PayloadExtras,
) -> Result<(), EngineError> {
    if version == 2 && fork >= Fork::Cancun {
        return Err(wrong_fork("newPayloadV2", fork));
    }
    let withdrawals = match version {
        1 => false,
        2 => fork >= Fork::Shanghai,
        _ => true,
    };
    let cancun = version >= 3;
    let present = [
        ("withdrawals", payload.withdrawals.is_some(), withdrawals),
        ("excessBlobGas", payload.excess_blob_gas.is_some(), cancun),
        ("blobGasUsed", payload.blob_gas_used.is_some(), cancun),
        ("versionedHashes", beside.versioned_hashes.is_some(), cancun),
        ("parentBeaconBlockRoot", beside.beacon_root.is_some(), cancun),
        ("executionRequests", beside.requests.is_some(), version >= 4),
        ("blockAccessList", payload.block_access_list.is_some(), version >= 5),
        ("slotNumber", payload.slot_number.is_some(), version >= 5),
    ];
    for (field, is, should) in present {
        if is != should {
            let is = if is { "unexpected" } else { "missing" };
            return Err(EngineError::InvalidParams(format!("{is} {field}")));
        }
    }
    let right = match version {
        1 | 2 => true,
        3 => fork == Fork::Cancun,
        4 => matches!(fork, Fork::Prague | Fork::Osaka),
        _ => fork == Fork::Amsterdam,
    };
    if !right {
        return Err(wrong_fork(&format!("newPayloadV{version}"), fork));
    }
    check_requests(beside.requests.as_deref().unwrap_or_default())
}

/// EIP-7685: one list a type, ascending, none empty.
fn check_requests(requests: &[Bytes]) -> Result<(), EngineError> {
    let mut last = None;
    for request in requests {
        let [request_type, _, ..] = request[..] else {
            let problem = format!("empty execution request {request}");
            return Err(EngineError::InvalidParams(problem));
        };
        if last.is_some_and(|last| last >= request_type) {
            let problem = format!("execution request of type {request_type} is out of order");
            return Err(EngineError::InvalidParams(problem));
        }
        last = Some(request_type);
    }
    Ok(())
}

/// Checks the attributes of `engine_forkchoiceUpdatedV<version>`.
pub(super) fn check_attributes(
    version: u8,
    fork: Fork,
    attributes: &PayloadAttributes,
) -> Result<(), EngineError> {
    let withdrawals = match version {
        1 => false,
        2 => fork >= Fork::Shanghai,
        _ => true,
    };
    let present = [
        ("parentBeaconBlockRoot", attributes.parent_beacon_block_root.is_some(), version >= 3),
        ("withdrawals", attributes.withdrawals.is_some(), withdrawals),
        ("slotNumber", attributes.slot_number.is_some(), version >= 4),
        ("targetGasLimit", attributes.target_gas_limit.is_some(), version >= 4),
    ];
    for (field, is, should) in present {
        // Attributes of a fork that the method is not for are of the wrong fork first.
        if is != should && (version >= 3 || fork < Fork::Cancun) {
            let is = if is { "unexpected" } else { "missing" };
            return Err(EngineError::InvalidAttributes(format!("{is} {field}")));
        }
    }
    let right = match version {
        1 => fork == Fork::Paris,
        2 => fork <= Fork::Shanghai,
        3 => (Fork::Cancun..=Fork::Osaka).contains(&fork),
        _ => fork == Fork::Amsterdam,
    };
    if right { Ok(()) } else { Err(wrong_fork(&format!("forkchoiceUpdatedV{version}"), fork)) }
}

/// Checks that `engine_getPayloadV<version>` may return a block of this fork.
pub(super) fn check_get_payload(version: u8, fork: Fork) -> Result<(), EngineError> {
    let right = match version {
        1 => fork == Fork::Paris,
        2 => fork <= Fork::Shanghai,
        3 => fork == Fork::Cancun,
        4 => fork == Fork::Prague,
        5 => fork == Fork::Osaka,
        _ => fork == Fork::Amsterdam,
    };
    if right { Ok(()) } else { Err(wrong_fork(&format!("getPayloadV{version}"), fork)) }
}

fn wrong_fork(method: &str, fork: Fork) -> EngineError {
    EngineError::UnsupportedFork(format!("{method} is not for blocks of {fork}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use Fork::{Amsterdam, Cancun, Osaka, Paris, Prague, Shanghai};
    use alloy_primitives::bytes;

    const FORKS: [Fork; 6] = [Paris, Shanghai, Cancun, Prague, Osaka, Amsterdam];

    /// Returns a payload and its extra parameters with the fields that `fork` requires.
    fn of(fork: Fork) -> (PayloadParam, PayloadExtras) {
        let cancun = fork >= Cancun;
        let payload = PayloadParam {
            withdrawals: (fork >= Shanghai).then(Vec::new),
            blob_gas_used: cancun.then_some(0),
            excess_blob_gas: cancun.then_some(0),
            block_access_list: (fork >= Amsterdam).then(Bytes::new),
            slot_number: (fork >= Amsterdam).then_some(0),
            ..PayloadParam::default()
        };
        let beside = PayloadExtras {
            versioned_hashes: cancun.then(Vec::new),
            beacon_root: cancun.then_some(B256::ZERO),
            requests: (fork >= Prague).then(Vec::new),
        };
        (payload, beside)
    }

    fn code(result: Result<(), EngineError>) -> i32 {
        match result {
            Ok(()) => 0,
            Err(EngineError::InvalidParams(_)) => -32602,
            Err(EngineError::InvalidAttributes(_)) => -38003,
            Err(EngineError::UnsupportedFork(_)) => -38005,
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn new_payload_version_must_match_the_hardfork() {
        // Rows are versions, columns the forks, each payload shaped as its fork wants it.
        let expected = [
            (1, [0, -32602, -32602, -32602, -32602, -32602]),
            (2, [0, 0, -38005, -38005, -38005, -38005]),
            (3, [-32602, -32602, 0, -32602, -32602, -32602]),
            (4, [-32602, -32602, -32602, 0, 0, -32602]),
            (5, [-32602, -32602, -32602, -32602, -32602, 0]),
        ];
        for (version, codes) in expected {
            for (fork, expected) in FORKS.into_iter().zip(codes) {
                let (payload, beside) = of(fork);
                let got = code(check_new_payload(version, fork, &payload, &beside));
                assert_eq!(got, expected, "V{version} of {fork}");
            }
        }
        // Cancun's shape at another fork's time.
        let (payload, beside) = of(Cancun);
        for fork in [Shanghai, Prague, Osaka] {
            assert_eq!(code(check_new_payload(3, fork, &payload, &beside)), -38005, "{fork}");
        }
        let (payload, beside) = of(Prague);
        for fork in [Cancun, Amsterdam] {
            assert_eq!(code(check_new_payload(4, fork, &payload, &beside)), -38005, "{fork}");
        }
        let (payload, beside) = of(Amsterdam);
        assert_eq!(code(check_new_payload(5, Osaka, &payload, &beside)), -38005);
    }

    #[test]
    fn execution_requests_must_be_sorted_and_nonempty() {
        let rows: [(Vec<Bytes>, i32); 6] = [
            (vec![bytes!("0001"), bytes!("0101"), bytes!("0203")], 0),
            (vec![bytes!("0001"), bytes!("02ff")], 0),
            (vec![bytes!("00")], -32602),
            (vec![bytes!("")], -32602),
            (vec![bytes!("0101"), bytes!("0001")], -32602),
            (vec![bytes!("0101"), bytes!("0102")], -32602),
        ];
        for (requests, expected) in rows {
            assert_eq!(code(check_requests(&requests)), expected, "{requests:?}");
        }
    }

    #[test]
    fn payload_attributes_version_must_match_the_hardfork() {
        let of = |fork| PayloadAttributes {
            withdrawals: (fork >= Shanghai).then(Vec::new),
            parent_beacon_block_root: (fork >= Cancun).then_some(B256::ZERO),
            slot_number: (fork >= Amsterdam).then_some(0),
            target_gas_limit: (fork >= Amsterdam).then_some(0),
            ..Default::default()
        };
        let expected = [
            (1, [0, -38003, -38005, -38005, -38005, -38005]),
            (2, [0, 0, -38005, -38005, -38005, -38005]),
            (3, [-38003, -38003, 0, 0, 0, -38003]),
            (4, [-38003, -38003, -38003, -38003, -38003, 0]),
        ];
        for (version, codes) in expected {
            for (fork, expected) in FORKS.into_iter().zip(codes) {
                let got = code(check_attributes(version, fork, &of(fork)));
                assert_eq!(got, expected, "V{version} of {fork}");
            }
        }
        assert_eq!(code(check_attributes(2, Shanghai, &of(Paris))), -38003);
        assert_eq!(code(check_attributes(2, Paris, &of(Shanghai))), -38003);
        assert_eq!(code(check_attributes(3, Shanghai, &of(Cancun))), -38005);
        assert_eq!(code(check_attributes(3, Amsterdam, &of(Osaka))), -38005);
        assert_eq!(code(check_attributes(4, Osaka, &of(Amsterdam))), -38005);
    }

    #[test]
    fn get_payload_version_must_match_the_hardfork() {
        for (version, forks) in [
            (1, &[Paris][..]),
            (2, &[Paris, Shanghai]),
            (3, &[Cancun]),
            (4, &[Prague]),
            (5, &[Osaka]),
            (6, &[Amsterdam]),
        ] {
            for fork in FORKS {
                let expected = if forks.contains(&fork) { 0 } else { -38005 };
                assert_eq!(
                    code(check_get_payload(version, fork)),
                    expected,
                    "V{version} of {fork}"
                );
            }
        }
    }
}
