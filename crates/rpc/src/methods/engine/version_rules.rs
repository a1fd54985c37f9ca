//! Checks that the version of an Engine API method matches the hardfork and the fields of its
//! arguments.

use super::{
    hardfork::EngineHardfork,
    payload::{NewPayloadExtraParams, PayloadParam},
};
use alloy_primitives::Bytes;
use alloy_rpc_types_engine::PayloadAttributes;
use blockraft_api::EngineApiError;

/// Checks the shape of `engine_newPayloadV<version>`'s arguments.
pub(super) fn check_new_payload(
    version: u8,
    hardfork: EngineHardfork,
    payload: &PayloadParam,
    extra_params: &NewPayloadExtraParams,
) -> Result<(), EngineApiError> {
    if version == 2 && hardfork >= EngineHardfork::Cancun {
        return Err(unsupported_hardfork_error("newPayloadV2", hardfork));
    }
    let withdrawals = match version {
        1 => false,
        2 => hardfork >= EngineHardfork::Shanghai,
        _ => true,
    };
    let cancun = version >= 3;
    let fields = [
        ("withdrawals", payload.withdrawals.is_some(), withdrawals),
        ("excessBlobGas", payload.excess_blob_gas.is_some(), cancun),
        ("blobGasUsed", payload.blob_gas_used.is_some(), cancun),
        ("versionedHashes", extra_params.versioned_hashes.is_some(), cancun),
        ("parentBeaconBlockRoot", extra_params.beacon_root.is_some(), cancun),
        ("executionRequests", extra_params.requests.is_some(), version >= 4),
        ("blockAccessList", payload.block_access_list.is_some(), version >= 5),
        ("slotNumber", payload.slot_number.is_some(), version >= 5),
    ];
    for (field, is_present, is_required) in fields {
        if is_present != is_required {
            let problem = if is_present { "unexpected" } else { "missing" };
            return Err(EngineApiError::InvalidParams(format!("{problem} {field}")));
        }
    }
    let is_supported = match version {
        1 | 2 => true,
        3 => hardfork == EngineHardfork::Cancun,
        4 => matches!(hardfork, EngineHardfork::Prague | EngineHardfork::Osaka),
        _ => hardfork == EngineHardfork::Amsterdam,
    };
    if !is_supported {
        return Err(unsupported_hardfork_error(&format!("newPayloadV{version}"), hardfork));
    }
    check_execution_requests(extra_params.requests.as_deref().unwrap_or_default())
}

/// Checks that execution requests have one non-empty entry per type, in ascending order (EIP-7685).
fn check_execution_requests(requests: &[Bytes]) -> Result<(), EngineApiError> {
    let mut last = None;
    for request in requests {
        let [request_type, _, ..] = request[..] else {
            let detail = format!("empty execution request {request}");
            return Err(EngineApiError::InvalidParams(detail));
        };
        if last.is_some_and(|last| last >= request_type) {
            let detail = format!("execution request of type {request_type} is out of order");
            return Err(EngineApiError::InvalidParams(detail));
        }
        last = Some(request_type);
    }
    Ok(())
}

/// Checks the attributes of `engine_forkchoiceUpdatedV<version>`.
pub(super) fn check_payload_attributes(
    version: u8,
    hardfork: EngineHardfork,
    attributes: &PayloadAttributes,
) -> Result<(), EngineApiError> {
    let withdrawals = match version {
        1 => false,
        2 => hardfork >= EngineHardfork::Shanghai,
        _ => true,
    };
    let fields = [
        ("parentBeaconBlockRoot", attributes.parent_beacon_block_root.is_some(), version >= 3),
        ("withdrawals", attributes.withdrawals.is_some(), withdrawals),
        ("slotNumber", attributes.slot_number.is_some(), version >= 4),
        ("targetGasLimit", attributes.target_gas_limit.is_some(), version >= 4),
    ];
    for (field, is_present, is_required) in fields {
        // V1 and V2 report an unsupported hardfork in preference to a wrong field from Cancun on.
        if is_present != is_required && (version >= 3 || hardfork < EngineHardfork::Cancun) {
            let problem = if is_present { "unexpected" } else { "missing" };
            return Err(EngineApiError::InvalidAttributes(format!("{problem} {field}")));
        }
    }
    let is_supported = match version {
        1 => hardfork == EngineHardfork::Paris,
        2 => hardfork <= EngineHardfork::Shanghai,
        3 => (EngineHardfork::Cancun..=EngineHardfork::Osaka).contains(&hardfork),
        _ => hardfork == EngineHardfork::Amsterdam,
    };
    if is_supported {
        Ok(())
    } else {
        Err(unsupported_hardfork_error(&format!("forkchoiceUpdatedV{version}"), hardfork))
    }
}

/// Checks that `engine_getPayloadV<version>` may return a block of this hardfork.
pub(super) fn check_get_payload(
    version: u8,
    hardfork: EngineHardfork,
) -> Result<(), EngineApiError> {
    let is_supported = match version {
        1 => hardfork == EngineHardfork::Paris,
        2 => hardfork <= EngineHardfork::Shanghai,
        3 => hardfork == EngineHardfork::Cancun,
        4 => hardfork == EngineHardfork::Prague,
        5 => hardfork == EngineHardfork::Osaka,
        _ => hardfork == EngineHardfork::Amsterdam,
    };
    if is_supported {
        Ok(())
    } else {
        Err(unsupported_hardfork_error(&format!("getPayloadV{version}"), hardfork))
    }
}

fn unsupported_hardfork_error(method: &str, hardfork: EngineHardfork) -> EngineApiError {
    EngineApiError::UnsupportedHardfork(format!(
        "{method} is not supported under {hardfork}: use the method version for that hard fork"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use EngineHardfork::{Amsterdam, Cancun, Osaka, Paris, Prague, Shanghai};
    use alloy_primitives::{B256, bytes};

    const HARDFORKS: [EngineHardfork; 6] = [Paris, Shanghai, Cancun, Prague, Osaka, Amsterdam];

    /// Returns a payload and its extra parameters with the fields that `hardfork` requires.
    fn payload_for_hardfork(hardfork: EngineHardfork) -> (PayloadParam, NewPayloadExtraParams) {
        let cancun = hardfork >= Cancun;
        let payload = PayloadParam {
            withdrawals: (hardfork >= Shanghai).then(Vec::new),
            blob_gas_used: cancun.then_some(0),
            excess_blob_gas: cancun.then_some(0),
            block_access_list: (hardfork >= Amsterdam).then(Bytes::new),
            slot_number: (hardfork >= Amsterdam).then_some(0),
            ..PayloadParam::default()
        };
        let extra_params = NewPayloadExtraParams {
            versioned_hashes: cancun.then(Vec::new),
            beacon_root: cancun.then_some(B256::ZERO),
            requests: (hardfork >= Prague).then(Vec::new),
        };
        (payload, extra_params)
    }

    fn error_code(result: Result<(), EngineApiError>) -> i32 {
        match result {
            Ok(()) => 0,
            Err(EngineApiError::InvalidParams(_)) => -32602,
            Err(EngineApiError::InvalidAttributes(_)) => -38003,
            Err(EngineApiError::UnsupportedHardfork(_)) => -38005,
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn new_payload_version_must_match_the_hardfork() {
        // Rows are versions, columns are hardforks. Each payload has the fields of its hardfork.
        let expected = [
            (1, [0, -32602, -32602, -32602, -32602, -32602]),
            (2, [0, 0, -38005, -38005, -38005, -38005]),
            (3, [-32602, -32602, 0, -32602, -32602, -32602]),
            (4, [-32602, -32602, -32602, 0, 0, -32602]),
            (5, [-32602, -32602, -32602, -32602, -32602, 0]),
        ];
        for (version, codes) in expected {
            for (hardfork, expected) in HARDFORKS.into_iter().zip(codes) {
                let (payload, extra_params) = payload_for_hardfork(hardfork);
                let got = error_code(check_new_payload(version, hardfork, &payload, &extra_params));
                assert_eq!(got, expected, "V{version} of {hardfork}");
            }
        }
        // Cancun's fields with a timestamp of another hardfork.
        let (payload, extra_params) = payload_for_hardfork(Cancun);
        for hardfork in [Shanghai, Prague, Osaka] {
            assert_eq!(
                error_code(check_new_payload(3, hardfork, &payload, &extra_params)),
                -38005,
                "{hardfork}"
            );
        }
        let (payload, extra_params) = payload_for_hardfork(Prague);
        for hardfork in [Cancun, Amsterdam] {
            assert_eq!(
                error_code(check_new_payload(4, hardfork, &payload, &extra_params)),
                -38005,
                "{hardfork}"
            );
        }
        let (payload, extra_params) = payload_for_hardfork(Amsterdam);
        assert_eq!(error_code(check_new_payload(5, Osaka, &payload, &extra_params)), -38005);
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
            assert_eq!(error_code(check_execution_requests(&requests)), expected, "{requests:?}");
        }
    }

    #[test]
    fn payload_attributes_version_must_match_the_hardfork() {
        let attributes_for = |hardfork| PayloadAttributes {
            withdrawals: (hardfork >= Shanghai).then(Vec::new),
            parent_beacon_block_root: (hardfork >= Cancun).then_some(B256::ZERO),
            slot_number: (hardfork >= Amsterdam).then_some(0),
            target_gas_limit: (hardfork >= Amsterdam).then_some(0),
            ..Default::default()
        };
        let expected = [
            (1, [0, -38003, -38005, -38005, -38005, -38005]),
            (2, [0, 0, -38005, -38005, -38005, -38005]),
            (3, [-38003, -38003, 0, 0, 0, -38003]),
            (4, [-38003, -38003, -38003, -38003, -38003, 0]),
        ];
        for (version, codes) in expected {
            for (hardfork, expected) in HARDFORKS.into_iter().zip(codes) {
                let got = error_code(check_payload_attributes(
                    version,
                    hardfork,
                    &attributes_for(hardfork),
                ));
                assert_eq!(got, expected, "V{version} of {hardfork}");
            }
        }
        assert_eq!(
            error_code(check_payload_attributes(2, Shanghai, &attributes_for(Paris))),
            -38003
        );
        assert_eq!(
            error_code(check_payload_attributes(2, Paris, &attributes_for(Shanghai))),
            -38003
        );
        assert_eq!(
            error_code(check_payload_attributes(3, Shanghai, &attributes_for(Cancun))),
            -38005
        );
        assert_eq!(
            error_code(check_payload_attributes(3, Amsterdam, &attributes_for(Osaka))),
            -38005
        );
        assert_eq!(
            error_code(check_payload_attributes(4, Osaka, &attributes_for(Amsterdam))),
            -38005
        );
    }

    #[test]
    fn get_payload_version_must_match_the_hardfork() {
        for (version, hardforks) in [
            (1, &[Paris][..]),
            (2, &[Paris, Shanghai]),
            (3, &[Cancun]),
            (4, &[Prague]),
            (5, &[Osaka]),
            (6, &[Amsterdam]),
        ] {
            for hardfork in HARDFORKS {
                let expected = if hardforks.contains(&hardfork) { 0 } else { -38005 };
                assert_eq!(
                    error_code(check_get_payload(version, hardfork)),
                    expected,
                    "V{version} of {hardfork}"
                );
            }
        }
    }
}
