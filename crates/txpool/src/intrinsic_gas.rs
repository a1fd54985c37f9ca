//! Intrinsic gas: the cost of a transaction before any code runs.
//!
//! The prices restate revm's, so that this crate does not depend on the EVM. The test
//! `tests/txpool/intrinsic_gas.rs` compares them under every hardfork.

use alloy_eips::{
    eip2930::AccessList,
    eip7623::{tokens_in_calldata, transaction_floor_cost},
};

/// Base intrinsic gas of a transaction (Yellow Paper, G_transaction).
const TX_BASE_GAS: u64 = 21_000;
/// Additional intrinsic gas of a contract creation (EIP-2).
const CREATE_GAS: u64 = 32_000;
/// Intrinsic gas per zero byte of data.
const ZERO_BYTE_GAS: u64 = 4;
/// Intrinsic gas per non-zero byte of data before Istanbul.
const FRONTIER_NONZERO_BYTE_GAS: u64 = 68;
/// Intrinsic gas per non-zero byte of data (EIP-2028).
const NONZERO_BYTE_GAS: u64 = 16;
/// Intrinsic gas per 32-byte word of init code (EIP-3860).
const INIT_CODE_WORD_GAS: u64 = 2;
/// Intrinsic gas per access list address (EIP-2930).
const ACCESS_LIST_ADDRESS_GAS: u64 = 2_400;
/// Intrinsic gas per access list slot (EIP-2930).
const ACCESS_LIST_SLOT_GAS: u64 = 1_900;
/// Intrinsic gas per authorization (EIP-7702, PER_EMPTY_ACCOUNT_COST).
const AUTHORIZATION_GAS: u64 = 25_000;

/// The parts of a transaction that its intrinsic gas depends on.
#[derive(Clone, Copy, Debug)]
pub struct IntrinsicGasInput<'a> {
    /// Call data, or init code.
    pub data: &'a [u8],
    /// Whether the transaction creates a contract.
    pub is_create: bool,
    /// The access list (EIP-2930).
    pub access_list: Option<&'a AccessList>,
    /// The number of EIP-7702 authorizations.
    pub authorization_count: u64,
}

/// Activation flags of the hardforks that change intrinsic gas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IntrinsicGasRules {
    /// Whether Homestead is active, under which a contract creation costs more gas (EIP-2).
    pub homestead: bool,
    /// Whether Istanbul is active, under which calldata costs less gas (EIP-2028).
    pub istanbul: bool,
    /// Whether Shanghai is active, under which init code costs gas per word (EIP-3860).
    pub shanghai: bool,
}

/// Returns the transaction's intrinsic gas. Nothing here can overflow: a raw transaction is at most
/// [`TX_SIZE_MAX`](blockraft_primitives::limits::TX_SIZE_MAX) bytes.
pub fn intrinsic_gas(input: IntrinsicGasInput<'_>, rules: IntrinsicGasRules) -> u64 {
    let zeros = input.data.iter().filter(|byte| **byte == 0).count() as u64;
    let nonzeros = input.data.len() as u64 - zeros;
    let nonzero_cost = if rules.istanbul { NONZERO_BYTE_GAS } else { FRONTIER_NONZERO_BYTE_GAS };
    let mut gas = TX_BASE_GAS + zeros * ZERO_BYTE_GAS + nonzeros * nonzero_cost;
    if input.is_create && rules.homestead {
        gas += CREATE_GAS;
    }
    if input.is_create && rules.shanghai {
        gas += (input.data.len() as u64).div_ceil(32) * INIT_CODE_WORD_GAS;
    }
    if let Some(list) = input.access_list {
        gas += list.0.len() as u64 * ACCESS_LIST_ADDRESS_GAS;
        gas += list.storage_keys_count() as u64 * ACCESS_LIST_SLOT_GAS;
    }
    gas + input.authorization_count * AUTHORIZATION_GAS
}

/// Returns the minimum gas for a transaction with this data (EIP-7623, from Prague).
pub fn calldata_floor_gas(data: &[u8]) -> u64 {
    transaction_floor_cost(tokens_in_calldata(data))
}

/// Intrinsic gas prices from Amsterdam on (EIP-2780, EIP-7976, EIP-7981).
mod amsterdam {
    /// Base intrinsic gas of a transaction.
    pub(super) const TX_BASE_GAS: u64 = 12_000;
    /// Additional intrinsic gas of a contract creation.
    pub(super) const CREATE_GAS: u64 = 12_000;
    /// Additional intrinsic gas if the recipient is not the sender.
    pub(super) const OTHER_RECIPIENT_GAS: u64 = 3_000;
    /// Additional intrinsic gas if ether is sent to another account.
    pub(super) const VALUE_TRANSFER_GAS: u64 = 6_000;
    /// Intrinsic gas per access list address, including its 20 bytes.
    pub(super) const ACCESS_LIST_ADDRESS_GAS: u64 = 2_900 + 20 * FLOOR_BYTE_GAS;
    /// Intrinsic gas per access list slot, including its 32 bytes.
    pub(super) const ACCESS_LIST_SLOT_GAS: u64 = 2_000 + 32 * FLOOR_BYTE_GAS;
    /// Intrinsic gas per EIP-7702 authorization.
    pub(super) const AUTHORIZATION_GAS: u64 = 7_816;
    /// Floor gas per byte of calldata or access list.
    pub(super) const FLOOR_BYTE_GAS: u64 = 64;
}

/// The kind of a transaction's recipient, on which its intrinsic gas depends from Amsterdam on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxRecipientKind {
    /// The recipient is the sender's own account; also assumed while the sender is unknown, since
    /// nothing is cheaper.
    Sender,
    /// The recipient is an account other than the sender.
    Other {
        /// Whether the transaction sends ether to the recipient.
        receives_value: bool,
    },
    /// The transaction creates a contract.
    NewContract,
}

/// Returns the intrinsic gas and the floor gas of a transaction from Amsterdam on. State-dependent
/// costs (new accounts and slots, delegations) are charged in addition during execution.
pub fn amsterdam_intrinsic_and_floor_gas(
    input: IntrinsicGasInput<'_>,
    recipient: TxRecipientKind,
) -> (u64, u64) {
    use amsterdam as price;
    let base = price::TX_BASE_GAS
        + match recipient {
            TxRecipientKind::Sender => 0,
            TxRecipientKind::Other { receives_value: false } => price::OTHER_RECIPIENT_GAS,
            TxRecipientKind::Other { receives_value: true } => {
                price::OTHER_RECIPIENT_GAS + price::VALUE_TRANSFER_GAS
            }
            TxRecipientKind::NewContract => price::CREATE_GAS,
        };
    let bytes = input.data.len() as u64;
    let zeros = input.data.iter().filter(|byte| **byte == 0).count() as u64;
    let (addresses, slots) = input
        .access_list
        .map_or((0, 0), |list| (list.0.len() as u64, list.storage_keys_count() as u64));
    let init_code = if input.is_create { bytes.div_ceil(32) * INIT_CODE_WORD_GAS } else { 0 };
    let intrinsic = base
        + zeros * ZERO_BYTE_GAS
        + (bytes - zeros) * NONZERO_BYTE_GAS
        + init_code
        + addresses * price::ACCESS_LIST_ADDRESS_GAS
        + slots * price::ACCESS_LIST_SLOT_GAS
        + input.authorization_count * price::AUTHORIZATION_GAS;
    (intrinsic, base + (bytes + 20 * addresses + 32 * slots) * price::FLOOR_BYTE_GAS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_eips::eip2930::AccessListItem;
    use alloy_primitives::{Address, B256};

    const FRONTIER: IntrinsicGasRules =
        IntrinsicGasRules { homestead: false, istanbul: false, shanghai: false };
    const HOMESTEAD: IntrinsicGasRules = IntrinsicGasRules { homestead: true, ..FRONTIER };
    const ISTANBUL: IntrinsicGasRules = IntrinsicGasRules { istanbul: true, ..HOMESTEAD };
    const SHANGHAI: IntrinsicGasRules = IntrinsicGasRules { shanghai: true, ..ISTANBUL };

    fn assert_intrinsic_gas(data: &[u8], is_create: bool, rules: IntrinsicGasRules, expected: u64) {
        let input =
            IntrinsicGasInput { data, is_create, access_list: None, authorization_count: 0 };
        assert_eq!(intrinsic_gas(input, rules), expected, "{data:?} {is_create} {rules:?}");
    }

    #[test]
    fn calldata_and_creation_gas_depend_on_the_hardfork() {
        assert_intrinsic_gas(&[], false, FRONTIER, 21_000);
        assert_intrinsic_gas(&[], true, FRONTIER, 21_000);
        assert_intrinsic_gas(&[], true, HOMESTEAD, 53_000);
        assert_intrinsic_gas(&[0, 0, 1], false, FRONTIER, 21_000 + 8 + 68);
        assert_intrinsic_gas(&[0, 0, 1], false, ISTANBUL, 21_000 + 8 + 16);
        assert_intrinsic_gas(&[1; 33], true, ISTANBUL, 53_000 + 33 * 16);
        assert_intrinsic_gas(&[1; 33], true, SHANGHAI, 53_000 + 33 * 16 + 2 * 2);
        assert_intrinsic_gas(&[1; 33], false, SHANGHAI, 21_000 + 33 * 16);
    }

    #[test]
    fn access_and_authorization_lists_are_charged_per_item() {
        let item = |slots| AccessListItem {
            address: Address::ZERO,
            storage_keys: vec![B256::ZERO; slots],
        };
        let list = AccessList(vec![item(0), item(3)]);
        let input = IntrinsicGasInput {
            data: &[],
            is_create: false,
            access_list: Some(&list),
            authorization_count: 2,
        };
        assert_eq!(intrinsic_gas(input, SHANGHAI), 21_000 + 2 * 2_400 + 3 * 1_900 + 2 * 25_000);
    }

    #[test]
    fn amsterdam_intrinsic_gas_depends_on_recipient_and_data_size() {
        let bare = IntrinsicGasInput {
            data: &[],
            is_create: false,
            access_list: None,
            authorization_count: 0,
        };
        let gas = |recipient| amsterdam_intrinsic_and_floor_gas(bare, recipient);
        assert_eq!(gas(TxRecipientKind::Sender), (12_000, 12_000));
        assert_eq!(gas(TxRecipientKind::Other { receives_value: false }), (15_000, 15_000));
        assert_eq!(gas(TxRecipientKind::Other { receives_value: true }), (21_000, 21_000));
        let create = IntrinsicGasInput { data: &[0; 33], is_create: true, ..bare };
        assert_eq!(
            amsterdam_intrinsic_and_floor_gas(create, TxRecipientKind::NewContract),
            (24_000 + 4 * 33 + 4, 24_000 + 64 * 33)
        );
        let storage_keys = vec![B256::ZERO; 3];
        let list = AccessList(vec![AccessListItem { address: Address::ZERO, storage_keys }]);
        let lists = IntrinsicGasInput { access_list: Some(&list), authorization_count: 2, ..bare };
        let intrinsic = 12_000 + 4_180 + 3 * 4_048 + 2 * 7_816;
        assert_eq!(
            amsterdam_intrinsic_and_floor_gas(lists, TxRecipientKind::Sender),
            (intrinsic, 12_000 + 64 * 116)
        );
    }

    #[test]
    fn calldata_floor_counts_a_nonzero_byte_as_four_tokens() {
        assert_eq!(calldata_floor_gas(&[]), 21_000);
        assert_eq!(calldata_floor_gas(&[0; 10]), 21_000 + 100);
        assert_eq!(calldata_floor_gas(&[1; 10]), 21_000 + 400);
    }
}
