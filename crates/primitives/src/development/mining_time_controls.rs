//! The mining, time and impersonation controls of a development chain.

use crate::{ChainRules, ClusterOptions};
use alloy_consensus::Header;
use alloy_primitives::{Address, B256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A development RPC method's change to one of the mining, time or impersonation settings in
/// [`DevelopmentControls`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DevelopmentControlChange {
    /// Sets whether each transaction triggers a block immediately.
    Automine(bool),
    /// Sets the block time in milliseconds; 0 disables interval mining.
    BlockTimeMs(u64),
    /// Advances the chain's clock by this many seconds.
    IncreaseTime(u64),
    /// Sets the chain's clock, as Unix time in seconds.
    Time(u64),
    /// Sets the next block's timestamp, as Unix time in seconds.
    NextTimestamp(u64),
    /// Sets the seconds between consecutive block timestamps; `None` uses the chain's clock.
    TimestampInterval(Option<u64>),
    /// Sets the next block's base fee, in wei per gas.
    NextBaseFee(u64),
    /// Sets the next block's PREVRANDAO.
    NextPrevRandao(B256),
    /// Sets the next block's parent beacon block root (EIP-4788).
    NextBeaconRoot(B256),
    /// Sets the account that receives priority fees.
    FeeRecipient(Address),
    /// Sets the block gas limit.
    GasLimit(u64),
    /// Sets whether an account may send transactions without a signature.
    Impersonation(Address, bool),
    /// Sets whether all accounts may send transactions without a signature.
    ImpersonateAll(bool),
    /// Sets whether blocks order transactions by tip instead of by age.
    OrderByTip(bool),
    /// Sets the suggested gas price before London, in wei per gas. Only `blockraft anvil` sets it.
    GasPrice(u64),
    /// Extends the pause of a lease to instant blocks, until that lease ends. It needs cluster
    /// version 9.
    PauseInstantBlocks,
}

/// The mining, time and impersonation settings that clients have made on a development chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct DevelopmentControls {
    /// Whether each transaction triggers a block while the block time is zero.
    pub automine: bool,
    /// Overrides the block time, in milliseconds.
    pub block_time_ms: Option<u64>,
    /// Offset of the chain's clock from the leader's, in milliseconds.
    pub time_offset_ms: i64,
    /// The fixed number of seconds between consecutive block timestamps; `None` uses the chain's
    /// clock.
    pub timestamp_interval: Option<u64>,
    /// Overrides the recipient of priority fees.
    pub fee_recipient: Option<Address>,
    /// Overrides the block gas limit, from the next block on.
    pub gas_limit: Option<u64>,
    /// Accounts that send transactions without a signature.
    pub impersonated: BTreeSet<Address>,
    /// Whether all accounts may send transactions without a signature.
    pub impersonates_all: bool,
    /// Whether blocks order transactions by tip instead of by age.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub orders_by_tip: bool,
    /// Overrides the suggested gas price before London, in wei per gas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gas_price: Option<u64>,
    /// Header overrides that apply only to the next block.
    pub next: NextBlockOverrides,
    /// The blocks that clients have requested and that are still to be mined.
    #[serde(rename = "owed")]
    pub requested: Option<PendingMiningRequest>,
    /// The Raft term in which a load has paused interval mining.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_term: Option<u64>,
    /// Whether the pause of [`Self::load_term`] also covers instant blocks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pauses_instant_blocks: bool,
}

/// Header overrides that development RPC methods set for the next block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct NextBlockOverrides {
    /// The next block's timestamp, as Unix time in seconds.
    pub timestamp: Option<u64>,
    /// The next block's base fee, in wei per gas.
    pub base_fee: Option<u64>,
    /// The next block's PREVRANDAO.
    pub prev_randao: Option<B256>,
    /// The next block's parent beacon block root (EIP-4788).
    pub beacon_root: Option<B256>,
    /// The timestamp to use in place of the parent's, because the clock may have been set below it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent_timestamp: Option<u64>,
}

/// A client's request to mine blocks, which is not complete yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PendingMiningRequest {
    /// The number of blocks that remain to be mined.
    pub count: u64,
    /// Seconds between the timestamps of the mined blocks; `None` uses the chain's clock.
    pub interval: Option<u64>,
    /// Whether none of the requested blocks has been mined yet.
    pub is_first: bool,
}

impl Default for DevelopmentControls {
    /// Returns controls without overrides, so that the chain's settings decide how blocks are
    /// built.
    fn default() -> Self {
        Self {
            automine: true,
            block_time_ms: None,
            time_offset_ms: 0,
            timestamp_interval: None,
            fee_recipient: None,
            gas_limit: None,
            impersonated: BTreeSet::new(),
            impersonates_all: false,
            orders_by_tip: false,
            gas_price: None,
            next: NextBlockOverrides::default(),
            requested: None,
            load_term: None,
            pauses_instant_blocks: false,
        }
    }
}

/// The reason why a change of a development chain's mining or time settings is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DevelopmentControlError {
    /// The next block would be older than its parent.
    #[error("timestamp {timestamp} is lower than previous block's timestamp {parent_timestamp}")]
    TimestampTooLow {
        /// The requested timestamp.
        timestamp: u64,
        /// The parent's timestamp.
        parent_timestamp: u64,
    },
    /// A base fee cannot be set, because London is not active.
    #[error("blocks have no base fee before London")]
    NoBaseFee,
}

impl DevelopmentControls {
    /// Returns the mining, time and impersonation settings after a change on top of block `head`,
    /// or the reason why the change is invalid.
    pub fn with_change(
        &self,
        change: &DevelopmentControlChange,
        head: &Header,
        now_ms: u64,
        rules: ChainRules,
    ) -> Result<Self, DevelopmentControlError> {
        let mut updated = self.clone();
        let parent_timestamp = self.next.parent_timestamp.unwrap_or(head.timestamp);
        match *change {
            DevelopmentControlChange::Automine(automine) => {
                updated.automine = automine;
                updated.pauses_instant_blocks = false;
                if automine {
                    updated.block_time_ms = Some(0);
                }
            }
            DevelopmentControlChange::BlockTimeMs(block_time_ms) => {
                updated.block_time_ms = Some(block_time_ms);
                updated.load_term = None;
                updated.pauses_instant_blocks = false;
            }
            DevelopmentControlChange::PauseInstantBlocks => {
                updated.pauses_instant_blocks = self.load_term.is_some();
            }
            DevelopmentControlChange::IncreaseTime(seconds) => updated.advance_clock(seconds),
            DevelopmentControlChange::Time(seconds) => {
                updated.set_clock(seconds, now_ms);
                updated.next.timestamp = None;
                updated.next.parent_timestamp = rules.allows_past_timestamps.then_some(seconds);
            }
            DevelopmentControlChange::NextTimestamp(timestamp) => {
                if timestamp < parent_timestamp {
                    return Err(DevelopmentControlError::TimestampTooLow {
                        timestamp,
                        parent_timestamp,
                    });
                }
                updated.next.timestamp = Some(timestamp);
                updated.set_clock(timestamp, now_ms);
            }
            DevelopmentControlChange::TimestampInterval(interval) => {
                updated.timestamp_interval = interval;
                // Fixed intervals may have moved block times ahead of the clock; later timestamps
                // would then stall.
                let is_behind = self.chain_time_ms(now_ms)
                    < clamped_signed_ms(parent_timestamp.saturating_mul(1000));
                if rules.clock_follows_head_timestamp && interval.is_none() && is_behind {
                    updated.set_clock(parent_timestamp.saturating_add(1), now_ms);
                }
            }
            DevelopmentControlChange::NextBaseFee(base_fee) => {
                if head.base_fee_per_gas.is_none() {
                    return Err(DevelopmentControlError::NoBaseFee);
                }
                updated.next.base_fee = Some(base_fee);
            }
            DevelopmentControlChange::NextPrevRandao(prev_randao) => {
                updated.next.prev_randao = Some(prev_randao)
            }
            DevelopmentControlChange::NextBeaconRoot(root) => updated.next.beacon_root = Some(root),
            DevelopmentControlChange::FeeRecipient(recipient) => {
                updated.fee_recipient = Some(recipient)
            }
            DevelopmentControlChange::GasLimit(gas_limit) => updated.gas_limit = Some(gas_limit),
            DevelopmentControlChange::Impersonation(address, true) => {
                updated.impersonated.insert(address);
            }
            DevelopmentControlChange::Impersonation(address, false) => {
                updated.impersonated.remove(&address);
            }
            DevelopmentControlChange::ImpersonateAll(all) => updated.impersonates_all = all,
            DevelopmentControlChange::OrderByTip(by_tip) => updated.orders_by_tip = by_tip,
            DevelopmentControlChange::GasPrice(price) => updated.gas_price = Some(price),
        }
        Ok(updated)
    }

    /// Returns the mining settings with `blocks` more blocks to be mined immediately.
    pub fn with_requested_blocks(&self, blocks: u64, interval: Option<u64>) -> Self {
        let before = self.requested.map_or(0, |requested| requested.count);
        let count = before.saturating_add(blocks);
        let requested =
            (count > 0).then_some(PendingMiningRequest { count, interval, is_first: true });
        Self { requested, ..self.clone() }
    }

    /// Returns whether an account is impersonated, so that it may send transactions without a
    /// signature.
    pub fn impersonates(&self, address: &Address) -> bool {
        self.impersonates_all || self.impersonated.contains(address)
    }

    /// Returns whether the next block has no header overrides other than its timestamp.
    pub fn has_no_header_overrides(&self) -> bool {
        self.next == NextBlockOverrides::default() && self.gas_limit.is_none()
    }

    /// Returns the next block's options: the cluster's settings, with the overrides of development
    /// RPC methods applied.
    pub fn override_block_options(&self, options: ClusterOptions) -> ClusterOptions {
        let block_time_ms = if self.load_term.is_some() { Some(0) } else { self.block_time_ms };
        ClusterOptions {
            block_time_ms: block_time_ms.unwrap_or(options.block_time_ms),
            empty_block_time_ms: match block_time_ms {
                Some(_) => 0,
                None => options.empty_block_time_ms,
            },
            fee_recipient: self.fee_recipient.unwrap_or(options.fee_recipient),
            gas_limit: self.gas_limit.or(options.gas_limit),
            ..options
        }
    }

    /// Returns the chain's clock as Unix time in milliseconds, given the leader's clock `now_ms`.
    pub fn chain_time_ms(&self, now_ms: u64) -> i64 {
        clamped_signed_ms(now_ms).saturating_add(self.time_offset_ms)
    }

    /// Returns the next block's timestamp, which is at least `earliest`.
    pub fn next_block_timestamp(&self, now_ms: u64, parent: &Header, earliest: u64) -> u64 {
        let later_interval = self
            .requested
            .filter(|requested| !requested.is_first)
            .and_then(|requested| requested.interval);
        let interval = later_interval.or(self.timestamp_interval);
        let clock = || (self.chain_time_ms(now_ms) / 1000).max(0) as u64;
        let last_timestamp = self.next.parent_timestamp.unwrap_or(parent.timestamp);
        let earliest = earliest.saturating_add(last_timestamp).saturating_sub(parent.timestamp);
        let by_interval = interval.map(|interval| last_timestamp.saturating_add(interval));
        let timestamp = self.next.timestamp.or(by_interval).unwrap_or_else(clock);
        timestamp.max(earliest)
    }

    /// Returns the mining and time settings after one more block has been mined.
    pub fn after_block(&self) -> Self {
        let mut after = Self { next: NextBlockOverrides::default(), ..self.clone() };
        if let Some(requested) = self.requested {
            if !requested.is_first
                && let Some(interval) = requested.interval
            {
                after.advance_clock(interval);
            }
            let count = requested.count - 1;
            after.requested =
                (count > 0).then_some(PendingMiningRequest { count, is_first: false, ..requested });
        }
        after
    }

    /// Returns the mining and time settings after a revert to a snapshot that had
    /// `snapshot_controls` and the clock `time_ms`.
    pub(super) fn after_revert(&self, snapshot_controls: &Self, time_ms: i64, now_ms: u64) -> Self {
        Self {
            time_offset_ms: time_ms.saturating_sub(clamped_signed_ms(now_ms)),
            fee_recipient: snapshot_controls.fee_recipient,
            next: snapshot_controls.next,
            requested: None,
            ..self.clone()
        }
    }

    fn set_clock(&mut self, seconds: u64, now_ms: u64) {
        self.time_offset_ms =
            clamped_signed_ms(seconds.saturating_mul(1000)) - clamped_signed_ms(now_ms);
    }

    fn advance_clock(&mut self, seconds: u64) {
        let ms = clamped_signed_ms(seconds.saturating_mul(1000));
        self.time_offset_ms = self.time_offset_ms.saturating_add(ms);
    }
}

/// Converts milliseconds to a signed value, clamped far beyond any real date so that a few can be
/// added without overflow.
fn clamped_signed_ms(ms: u64) -> i64 {
    const MAX: u64 = i64::MAX as u64 / 4;
    ms.min(MAX) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_000_000;

    fn head(timestamp: u64) -> Header {
        Header { timestamp, base_fee_per_gas: Some(7), ..Header::default() }
    }

    /// Returns the timestamps of the next blocks, all of them built at `NOW_MS`.
    fn next_timestamps(
        mut controls: DevelopmentControls,
        mut parent: u64,
        count: usize,
    ) -> Vec<u64> {
        let mut times = Vec::new();
        for _ in 0..count {
            parent = controls.next_block_timestamp(NOW_MS, &head(parent), parent + 1);
            times.push(parent);
            controls = controls.after_block();
        }
        times
    }

    fn controls_after(controls: &[DevelopmentControlChange]) -> DevelopmentControls {
        controls_under_rules(ChainRules::default(), controls)
    }

    fn controls_under_rules(
        rules: ChainRules,
        controls: &[DevelopmentControlChange],
    ) -> DevelopmentControls {
        let set = |before: DevelopmentControls, control| {
            before.with_change(control, &head(900), NOW_MS, rules).unwrap()
        };
        controls.iter().fold(DevelopmentControls::default(), set)
    }

    #[test]
    fn chain_time_moves_backwards_only_where_allowed() {
        let rows: [(&[DevelopmentControlChange], _); 3] = [
            (&[DevelopmentControlChange::IncreaseTime(60)], [65, 66]),
            (&[DevelopmentControlChange::NextTimestamp(20)], [20, 21]),
            (&[DevelopmentControlChange::TimestampInterval(Some(40))], [45, 85]),
        ];
        for (later, expected) in rows {
            let controls = [&[DevelopmentControlChange::Time(5)], later].concat();
            let rules = ChainRules {
                allows_past_timestamps: true,
                clock_follows_head_timestamp: true,
                ..Default::default()
            };
            let controls = controls_under_rules(rules, &controls);
            assert_eq!(next_timestamps(controls, 900, 2), expected, "{later:?}");
        }
    }

    #[test]
    fn chain_clock_follows_time_control_commands() {
        let rows = [
            (controls_after(&[]), vec![1000, 1001, 1002]),
            (controls_after(&[DevelopmentControlChange::IncreaseTime(60)]), vec![1060, 1061, 1062]),
            (controls_after(&[DevelopmentControlChange::Time(5000)]), vec![5000, 5001, 5002]),
            // Never before the last block.
            (controls_after(&[DevelopmentControlChange::Time(5)]), vec![901, 902, 903]),
            (controls_after(&[DevelopmentControlChange::NextTimestamp(950)]), vec![950, 951, 952]),
            (
                controls_after(&[
                    DevelopmentControlChange::NextTimestamp(9000),
                    DevelopmentControlChange::IncreaseTime(5),
                ]),
                vec![9000, 9005, 9006],
            ),
            (
                controls_after(&[DevelopmentControlChange::TimestampInterval(Some(40))]),
                vec![940, 980, 1020],
            ),
            (controls_after(&[]).with_requested_blocks(2, Some(12)), vec![1000, 1012, 1013]),
            (
                controls_after(&[DevelopmentControlChange::IncreaseTime(12)])
                    .with_requested_blocks(3, Some(12)),
                vec![1012, 1024, 1036],
            ),
        ];
        for (controls, expected) in rows {
            assert_eq!(next_timestamps(controls.clone(), 900, 3), expected, "{controls:?}");
        }
        let late = controls_after(&[]).with_change(
            &DevelopmentControlChange::NextTimestamp(899),
            &head(900),
            NOW_MS,
            ChainRules::default(),
        );
        let text = "timestamp 899 is lower than previous block's timestamp 900";
        assert_eq!(late.unwrap_err().to_string(), text);
        // No number is too large.
        controls_after(&[
            DevelopmentControlChange::IncreaseTime(u64::MAX),
            DevelopmentControlChange::Time(u64::MAX),
        ])
        .with_requested_blocks(u64::MAX, None);
    }

    #[test]
    fn mining_a_block_decrements_the_number_of_blocks_left_to_mine() {
        let mut controls = DevelopmentControls::default().with_requested_blocks(2, None);
        controls = controls.after_block();
        assert_eq!(controls.requested.map(|requested| requested.count), Some(1));
        assert_eq!(controls.after_block(), DevelopmentControls::default());
    }
}
