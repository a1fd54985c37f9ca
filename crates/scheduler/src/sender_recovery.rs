//! Chooses the member that recovers the senders of a batch. Sender recovery is most of the work of
//! a value transfer and needs only hash and signature, so a leader leaves it to the other members
//! ([`SenderRecoveryPolicy::Auto`]).

use crate::MonotonicMicros;
use alloy_consensus::TxEnvelope;
use blockraft_ecrecover::SignedHash;
use blockraft_primitives::{
    NodeId,
    limits::{SENDER_RECOVERY_BACKOFF_US, SENDER_RECOVERY_IN_FLIGHT_MAX},
};
use blockraft_txpool::{PoolError, TxAdmissionRules, allowed_impersonated_sender, rejects_high_s};
use std::collections::BTreeMap;

/// Minimum number of transactions in a batch whose sender recovery is delegated to another member.
/// For a smaller one, the round trip to another member would take longer than recovering locally.
const DELEGATED_BATCH_LEN_MIN: usize = 16;
/// Maximum number of times that a peer's backoff doubles after repeated failures.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// The policy for which member recovers the senders of submitted transactions from their
/// signatures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SenderRecoveryPolicy {
    /// The member that received the transactions recovers their senders, but a leader delegates to
    /// other members as long as they keep up.
    #[default]
    Auto,
    /// The member that received the transactions always recovers their senders.
    Gateway,
    /// The leader recovers all senders.
    Leader,
}

/// Returns the signature and hash from which the sender is recovered. From Homestead on a high s is
/// invalid (EIP-2); this is checked here, so that sender recovery does not depend on the hardfork.
pub fn sender_recovery_input(
    tx: &TxEnvelope,
    rules: &TxAdmissionRules,
) -> Result<SignedHash, PoolError> {
    let signature = tx.signature();
    let is_signed = allowed_impersonated_sender(tx, rules).is_none();
    if is_signed && rejects_high_s(rules) && signature.normalize_s().is_some() {
        return Err(PoolError::Signature);
    }
    Ok(SignedHash::new(signature, tx.signature_hash()))
}

/// Chooses the member that recovers the senders of a node's next batch of transactions.
#[derive(Clone, Debug, Default)]
pub struct SenderRecoveryBalancer {
    policy: SenderRecoveryPolicy,
    peers: BTreeMap<NodeId, SenderRecoveryPeer>,
    batch_count: u64,
}

#[derive(Clone, Debug, Default)]
struct SenderRecoveryPeer {
    /// Number of sender recovery batches sent to the peer that have had no response.
    in_flight: usize,
    /// Sequence number of the last sender recovery batch that was sent to the peer.
    last_batch: u64,
    /// Number of consecutive sender recovery requests that the peer has failed.
    failures: u32,
    /// The time until which the peer gets no sender recovery requests, after its last failure.
    backoff_until: MonotonicMicros,
}

impl SenderRecoveryBalancer {
    /// Creates a balancer with no sender recovery requests in flight.
    pub fn new(policy: SenderRecoveryPolicy) -> Self {
        Self { policy, ..Self::default() }
    }

    /// Chooses the member that recovers the senders of `count` transactions; `None` for this node.
    /// The caller reports the result with [`Self::record_result`]. `voters` are the candidates,
    /// among which `node` itself is ignored.
    pub fn choose_peer(
        &mut self,
        now: MonotonicMicros,
        node: NodeId,
        leader: Option<NodeId>,
        voters: impl IntoIterator<Item = NodeId>,
        count: usize,
    ) -> Option<NodeId> {
        let is_leader = leader == Some(node);
        let is_allowed = |peer: &NodeId| match self.policy {
            SenderRecoveryPolicy::Auto => is_leader && count >= DELEGATED_BATCH_LEN_MIN,
            SenderRecoveryPolicy::Gateway => false,
            SenderRecoveryPolicy::Leader => leader == Some(*peer),
        };
        let is_free = |peer: &NodeId| {
            self.peers.get(peer).is_none_or(|known| {
                known.in_flight < SENDER_RECOVERY_IN_FLIGHT_MAX && known.backoff_until <= now
            })
        };
        let free =
            voters.into_iter().filter(|peer| *peer != node && is_allowed(peer) && is_free(peer));
        let load = |peer: &NodeId| self.peers.get(peer).map(|p| (p.in_flight, p.last_batch));
        let chosen = free.min_by_key(load)?;
        self.batch_count += 1;
        let peer = self.peers.entry(chosen).or_default();
        peer.in_flight += 1;
        peer.last_batch = self.batch_count;
        Some(chosen)
    }

    /// Records that a peer has recovered the senders of a batch, or failed to.
    pub fn record_result(&mut self, now: MonotonicMicros, peer: NodeId, recovered: bool) {
        let Some(peer) = self.peers.get_mut(&peer) else { return };
        peer.in_flight = peer.in_flight.saturating_sub(1);
        if recovered {
            peer.failures = 0;
        } else if peer.backoff_until <= now {
            // Batches that were in flight together count as one failure.
            peer.backoff_until = now.add_micros(SENDER_RECOVERY_BACKOFF_US << peer.failures);
            peer.failures = (peer.failures + 1).min(BACKOFF_DOUBLINGS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{
        Header, SignableTransaction, TxEip1559, TxLegacy, transaction::SignerRecoverable,
    };
    use alloy_primitives::{Address, Signature, U256};
    use blockraft_primitives::{ChainSpec, ClusterOptions, fixture_network_config};
    use blockraft_test_support::TEST_CHAIN_ID;

    const NOW: MonotonicMicros = MonotonicMicros(5);

    fn choose(balancer: &mut SenderRecoveryBalancer, node: NodeId, count: usize) -> Option<NodeId> {
        balancer.choose_peer(NOW, node, Some(1), [1, 2, 3], count)
    }

    fn rules() -> TxAdmissionRules {
        let spec =
            ChainSpec::new(&fixture_network_config("Osaka", TEST_CHAIN_ID).unwrap()).unwrap();
        TxAdmissionRules::after_head(&spec, &Header::default(), &ClusterOptions::default())
    }

    #[test]
    fn sender_recovery_batches_are_assigned_round_robin_within_capacity() {
        let mut balancer = SenderRecoveryBalancer::new(SenderRecoveryPolicy::Auto);
        let mut assigned = Vec::new();
        while let Some(peer) = choose(&mut balancer, 1, 50) {
            assigned.push(peer);
        }
        assert_eq!(assigned, [2, 3].repeat(SENDER_RECOVERY_IN_FLIGHT_MAX));
        balancer.record_result(NOW, 3, true);
        assert_eq!(choose(&mut balancer, 1, 50), Some(3));
        assert_eq!(choose(&mut balancer, 1, 50), None);
    }

    #[test]
    fn failed_recovery_worker_is_skipped_during_backoff() {
        let mut balancer = SenderRecoveryBalancer::new(SenderRecoveryPolicy::Auto);
        assert_eq!(choose(&mut balancer, 1, 50), Some(2));
        balancer.record_result(NOW, 2, false);
        assert_eq!(choose(&mut balancer, 1, 50), Some(3));
        assert_eq!(choose(&mut balancer, 1, 50), Some(3));
        let later = NOW.add_micros(SENDER_RECOVERY_BACKOFF_US);
        assert_eq!(balancer.choose_peer(later, 1, Some(1), [2, 3], 50), Some(2));
    }

    #[test]
    fn repeated_failures_of_a_sender_recovery_worker_increase_its_backoff() {
        let mut balancer = SenderRecoveryBalancer::new(SenderRecoveryPolicy::Auto);
        let choose = |balancer: &mut SenderRecoveryBalancer, at: MonotonicMicros| {
            balancer.choose_peer(at, 1, Some(1), [2], 50)
        };
        let mut now = NOW;
        for backoff_factor in [1, 2, 4, 8, 16, 32, 32] {
            // Two batches are in flight when the peer stops, and fail one after the other.
            assert_eq!(choose(&mut balancer, now), Some(2));
            assert_eq!(choose(&mut balancer, now), Some(2));
            balancer.record_result(now, 2, false);
            balancer.record_result(now.add_micros(1), 2, false);
            let until = now.add_micros(SENDER_RECOVERY_BACKOFF_US * backoff_factor);
            assert_eq!(choose(&mut balancer, MonotonicMicros(until.0 - 1)), None);
            now = until;
        }
        assert_eq!(choose(&mut balancer, now), Some(2));
        balancer.record_result(now, 2, true);
        assert_eq!(choose(&mut balancer, now), Some(2));
        balancer.record_result(now, 2, false);
        assert_eq!(choose(&mut balancer, now.add_micros(SENDER_RECOVERY_BACKOFF_US)), Some(2));
    }

    #[test]
    fn config_and_leadership_decide_whether_senders_are_recovered_locally_or_remotely() {
        let chosen =
            |policy, node, count| choose(&mut SenderRecoveryBalancer::new(policy), node, count);
        assert_eq!(chosen(SenderRecoveryPolicy::Auto, 1, 1), None, "too few");
        assert_eq!(chosen(SenderRecoveryPolicy::Auto, 2, 50), None, "a gateway that does not lead");
        assert_eq!(chosen(SenderRecoveryPolicy::Gateway, 1, 50), None);
        assert_eq!(chosen(SenderRecoveryPolicy::Leader, 1, 50), None, "it is the leader");
        assert_eq!(chosen(SenderRecoveryPolicy::Leader, 2, 1), Some(1));
        let mut balancer = SenderRecoveryBalancer::new(SenderRecoveryPolicy::Leader);
        assert_eq!(balancer.choose_peer(NOW, 2, None, [1, 3], 50), None, "nobody leads");
    }

    #[test]
    fn signing_payload_recovers_the_transaction_sender() {
        let signature = Signature::test_signature();
        let legacy = TxLegacy { nonce: 3, ..TxLegacy::default() };
        let eip1559 = TxEip1559 { chain_id: 1337, nonce: 4, ..TxEip1559::default() };
        for tx in [
            TxEnvelope::from(legacy.into_signed(signature)),
            TxEnvelope::from(eip1559.into_signed(signature)),
        ] {
            let key = sender_recovery_input(&tx, &rules()).unwrap().recover_key().unwrap();
            let sender = Address::from_raw_public_key(key.as_slice());
            assert_eq!(tx.recover_signer().ok(), Some(sender));
        }
    }

    #[test]
    fn high_s_signature_is_rejected() {
        let signature = Signature::new(U256::from(7), U256::MAX >> 1, false);
        let high = TxEnvelope::from(TxEip1559::default().into_signed(signature));
        assert_eq!(sender_recovery_input(&high, &rules()), Err(PoolError::Signature));
    }
}
