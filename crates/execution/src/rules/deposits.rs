//! Extracts deposit requests from the logs of the deposit contract (EIP-6110).

use alloy_eips::eip6110::MAINNET_DEPOSIT_CONTRACT_ADDRESS;
use alloy_evm::{
    block::BlockValidationError,
    eth::{eip6110::accumulate_deposits_from_logs, spec::EthExecutorSpec},
};
use alloy_primitives::{Address, B256, Bloom, BloomInput, Bytes, Log, b256};
use blockraft_primitives::{ChainSpec, Receipt};

/// keccak256 of `DepositEvent(bytes,bytes,bytes,bytes,bytes)`.
const DEPOSIT_EVENT_TOPIC: B256 =
    b256!("649bbc62d0e31342afea4e5cd82d4049e7e1ee912fc0889aa790803be39038c5");
/// Offset and length of each field in a deposit event's data; the contract emits no other layout.
const DEPOSIT_EVENT_FIELDS: [(usize, usize); 5] =
    [(160, 48), (256, 32), (320, 8), (384, 96), (512, 8)];
const DEPOSIT_EVENT_DATA_LEN: usize = 576;

/// Extracts a block's deposit requests from its receipts. An event that deviates from the deposit
/// contract's exact layout makes the block invalid, even if an ABI decoder would accept it.
pub(crate) fn parse_deposit_requests(
    spec: &ChainSpec,
    receipts: &[Receipt],
) -> Result<Bytes, BlockValidationError> {
    let contract = deposit_contract(spec);
    let mut requests = Vec::new();
    let is_deposit =
        |log: &&Log| log.address == contract && log.topics().first() == Some(&DEPOSIT_EVENT_TOPIC);
    for log in receipts.iter().flat_map(|receipt| &receipt.logs).filter(is_deposit) {
        if !is_deposit_layout(&log.data.data) {
            let message = "invalid deposit event layout".to_owned();
            return Err(BlockValidationError::DepositRequestDecode(message));
        }
        accumulate_deposits_from_logs(contract, [log], &mut requests)?;
    }
    Ok(requests.into())
}

/// Returns whether a block with this logs bloom may contain deposits.
pub(crate) fn may_have_deposits(spec: &ChainSpec, bloom: &Bloom) -> bool {
    bloom.contains_input(BloomInput::Raw(deposit_contract(spec).as_slice()))
}

fn deposit_contract(spec: &ChainSpec) -> Address {
    spec.deposit_contract_address().unwrap_or(MAINNET_DEPOSIT_CONTRACT_ADDRESS)
}

fn is_deposit_layout(data: &[u8]) -> bool {
    let word = |start: usize| {
        let (high, low) = data[start..start + 32].split_at(24);
        let low = u64::from_be_bytes(low.try_into().expect("eight bytes"));
        high.iter().all(|byte| *byte == 0).then_some(low)
    };
    data.len() == DEPOSIT_EVENT_DATA_LEN
        && DEPOSIT_EVENT_FIELDS.iter().enumerate().all(|(index, (offset, length))| {
            word(index * 32) == Some(*offset as u64) && word(*offset) == Some(*length as u64)
        })
}
