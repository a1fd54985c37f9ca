//! Chooses the member that recovers the senders of a batch. Recovery is most of the work of a
//! transfer and needs only hash and signature, so a leader leaves it to the other members
//! ([`RecoveryPolicy::Auto`]).

use crate::Micros;
use alloy_consensus::TxEnvelope;
use alloy_primitives::{Address, B256, U256};
use blockraft_ecrecover::SignedHash;
use blockraft_primitives::{
    NodeId,
    limits::{RECOVERY_IN_FLIGHT_MAX, RECOVERY_PAUSE_US},
};
use blockraft_txpool::{AdmissionRules, PoolError, rejects_high_s, unsigned_sender};
use std::collections::BTreeMap;

/// A smaller batch is recovered locally: the round trip to another member would take longer.
const BATCH_LEN_MIN: usize = 16;
/// Bytes of a [`SignedHash`] between members.
const SIGNED_HASH_BYTES: usize = 32 + 65;
/// Offset of the recovery id in Ethereum's signatures.
const ID_OFFSET: u8 = 27;
/// Bytes of a recovered sender between members.
const SENDER_BYTES: usize = 1 + 20;

/// Most doublings of the pause after repeated failures.
const PAUSE_DOUBLINGS_MAX: u32 = 5;

/// Which member recovers senders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecoveryPolicy {
    /// The gateway; a leader delegates to other members as long as they keep up.
    #[default]
    Auto,
    /// The member that received the transactions.
    Gateway,
    /// The leader.
    Leader,
}

/// The signature and hash from which the sender is recovered. From Homestead on a high s is invalid
/// (EIP-2); this is checked here, so that recovery does not depend on the fork.
pub fn signed_hash(tx: &TxEnvelope, rules: &AdmissionRules) -> Result<SignedHash, PoolError> {
    let signature = tx.signature();
    let is_signed = unsigned_sender(tx, rules).is_none();
    if is_signed && rejects_high_s(rules) && signature.normalize_s().is_some() {
        return Err(PoolError::Signature);
    }
    Ok(SignedHash::new(signature, tx.signature_hash()))
}

pub(crate) fn encode_signed(all: &[SignedHash]) -> Vec<u8> {
    let encode = |signed: &SignedHash| {
        let [r, s] = [signed.r, signed.s].map(|number| number.to_be_bytes::<32>());
        [&signed.hash[..], &r, &s, &[signed.recovery_id.wrapping_add(ID_OFFSET)]].concat()
    };
    all.iter().flat_map(encode).collect()
}

/// Decodes the list; `None` if the length is not a multiple of the item size.
pub(crate) fn decode_signed(bytes: &[u8]) -> Option<Vec<SignedHash>> {
    let (chunks, []) = bytes.as_chunks::<SIGNED_HASH_BYTES>() else { return None };
    let decode = |chunk: &[u8; SIGNED_HASH_BYTES]| {
        let number = |at: usize| U256::from_be_slice(&chunk[at..at + 32]);
        SignedHash {
            hash: B256::from_slice(&chunk[..32]),
            r: number(32),
            s: number(64),
            // Any other byte becomes an id that has no sender.
            recovery_id: chunk[96].wrapping_sub(ID_OFFSET),
        }
    };
    Some(chunks.iter().map(decode).collect())
}

pub(crate) fn encode_senders(senders: &[Option<Address>]) -> Vec<u8> {
    let encode = |sender: &Option<Address>| {
        let address = sender.unwrap_or_default();
        std::iter::once(u8::from(sender.is_some())).chain(address.0.0)
    };
    senders.iter().flat_map(encode).collect()
}

/// Decodes the list; `None` if the length is not a multiple of the item size.
pub(crate) fn decode_senders(bytes: &[u8]) -> Option<Vec<Option<Address>>> {
    let (chunks, []) = bytes.as_chunks::<SENDER_BYTES>() else { return None };
    let decode = |[known, address @ ..]: &[u8; SENDER_BYTES]| match known {
        0 => Some(None),
        1 => Some(Some(Address::from_slice(address))),
        _ => None,
    };
    chunks.iter().map(decode).collect()
}

/// Chooses the member that recovers a node's next batch.
#[derive(Clone, Debug, Default)]
pub struct RecoveryBalancer {
    recover_at: RecoveryPolicy,
    peers: BTreeMap<NodeId, Peer>,
    batches: u64,
}

#[derive(Clone, Debug, Default)]
struct Peer {
    /// Batches that it has been given and has not answered.
    in_flight: usize,
    /// When it was last given one, counted in batches.
    last: u64,
    /// Number of failures in a row, and the end of the pause.
    failures: u32,
    avoided_until: Micros,
}

impl RecoveryBalancer {
    /// Creates a balancer with no batches in flight.
    pub fn new(recover_at: RecoveryPolicy) -> Self {
        Self { recover_at, ..Self::default() }
    }

    /// The member that recovers a batch of `count` transactions; `None` for this node. The caller
    /// reports the result with [`Self::record_result`]. `others` are the other voters.
    pub fn choose(
        &mut self,
        now: Micros,
        (node, leader): (NodeId, Option<NodeId>),
        others: impl IntoIterator<Item = NodeId>,
        count: usize,
    ) -> Option<NodeId> {
        let leads = leader == Some(node);
        let may = |peer: &NodeId| match self.recover_at {
            RecoveryPolicy::Auto => leads && count >= BATCH_LEN_MIN,
            RecoveryPolicy::Gateway => false,
            RecoveryPolicy::Leader => leader == Some(*peer),
        };
        let is_free = |peer: &NodeId| {
            self.peers.get(peer).is_none_or(|known| {
                known.in_flight < RECOVERY_IN_FLIGHT_MAX && known.avoided_until <= now
            })
        };
        let free = others.into_iter().filter(|peer| *peer != node && may(peer) && is_free(peer));
        let burden = |peer: &NodeId| self.peers.get(peer).map(|p| (p.in_flight, p.last));
        let chosen = free.min_by_key(burden)?;
        self.batches += 1;
        let peer = self.peers.entry(chosen).or_default();
        peer.in_flight += 1;
        peer.last = self.batches;
        Some(chosen)
    }

    /// Records that a peer has recovered a batch, or failed to.
    pub fn record_result(&mut self, now: Micros, peer: NodeId, recovered: bool) {
        let Some(peer) = self.peers.get_mut(&peer) else { return };
        peer.in_flight = peer.in_flight.saturating_sub(1);
        if recovered {
            peer.failures = 0;
        } else if peer.avoided_until <= now {
            // Batches that were in flight together count as one failure.
            peer.avoided_until = now.after(RECOVERY_PAUSE_US << peer.failures);
            peer.failures = (peer.failures + 1).min(PAUSE_DOUBLINGS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloy_consensus::{
        Header, SignableTransaction, TxEip1559, TxLegacy, transaction::SignerRecoverable,
    };
    use alloy_primitives::Signature;
    use blockraft_primitives::{ChainSpec, ClusterOptions, network};
    use blockraft_test_support::CHAIN_ID;

    const NOW: Micros = Micros(5);

    fn choose(recoverers: &mut RecoveryBalancer, node: NodeId, count: usize) -> Option<NodeId> {
        recoverers.choose(NOW, (node, Some(1)), [1, 2, 3], count)
    }

    fn rules() -> AdmissionRules {
        let spec = ChainSpec::new(&network("Osaka", CHAIN_ID).unwrap()).unwrap();
        AdmissionRules::at(&spec, &Header::default(), &ClusterOptions::default())
    }

    #[test]
    fn sender_recovery_batches_are_assigned_round_robin_within_capacity() {
        let mut recoverers = RecoveryBalancer::new(RecoveryPolicy::Auto);
        let mut given = Vec::new();
        while let Some(peer) = choose(&mut recoverers, 1, 50) {
            given.push(peer);
        }
        assert_eq!(given, [2, 3].repeat(RECOVERY_IN_FLIGHT_MAX));
        recoverers.record_result(NOW, 3, true);
        assert_eq!(choose(&mut recoverers, 1, 50), Some(3));
        assert_eq!(choose(&mut recoverers, 1, 50), None);
    }

    #[test]
    fn failed_recovery_worker_is_skipped_during_backoff() {
        let mut recoverers = RecoveryBalancer::new(RecoveryPolicy::Auto);
        assert_eq!(choose(&mut recoverers, 1, 50), Some(2));
        recoverers.record_result(NOW, 2, false);
        assert_eq!(choose(&mut recoverers, 1, 50), Some(3));
        assert_eq!(choose(&mut recoverers, 1, 50), Some(3));
        let later = NOW.after(RECOVERY_PAUSE_US);
        assert_eq!(recoverers.choose(later, (1, Some(1)), [2, 3], 50), Some(2));
    }

    #[test]
    fn repeated_failures_of_a_sender_recovery_worker_increase_its_backoff() {
        let mut recoverers = RecoveryBalancer::new(RecoveryPolicy::Auto);
        let choose = |recoverers: &mut RecoveryBalancer, at: Micros| {
            recoverers.choose(at, (1, Some(1)), [2], 50)
        };
        let mut now = NOW;
        for pause in [1, 2, 4, 8, 16, 32, 32] {
            // Two are on their way when it stops, and fail one after the other.
            assert_eq!(choose(&mut recoverers, now), Some(2));
            assert_eq!(choose(&mut recoverers, now), Some(2));
            recoverers.record_result(now, 2, false);
            recoverers.record_result(now.after(1), 2, false);
            let until = now.after(RECOVERY_PAUSE_US * pause);
            assert_eq!(choose(&mut recoverers, Micros(until.0 - 1)), None);
            now = until;
        }
        assert_eq!(choose(&mut recoverers, now), Some(2));
        recoverers.record_result(now, 2, true);
        assert_eq!(choose(&mut recoverers, now), Some(2));
        recoverers.record_result(now, 2, false);
        assert_eq!(choose(&mut recoverers, now.after(RECOVERY_PAUSE_US)), Some(2));
    }

    #[test]
    fn config_and_leadership_decide_whether_senders_are_recovered_locally_or_remotely() {
        let chosen =
            |recover_at, node, count| choose(&mut RecoveryBalancer::new(recover_at), node, count);
        assert_eq!(chosen(RecoveryPolicy::Auto, 1, 1), None, "too few");
        assert_eq!(chosen(RecoveryPolicy::Auto, 2, 50), None, "a gateway that does not lead");
        assert_eq!(chosen(RecoveryPolicy::Gateway, 1, 50), None);
        assert_eq!(chosen(RecoveryPolicy::Leader, 1, 50), None, "it is the leader");
        assert_eq!(chosen(RecoveryPolicy::Leader, 2, 1), Some(1));
        let mut recoverers = RecoveryBalancer::new(RecoveryPolicy::Leader);
        assert_eq!(recoverers.choose(NOW, (2, None), [1, 3], 50), None, "nobody leads");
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
            let key = signed_hash(&tx, &rules()).unwrap().recover().unwrap();
            let sender = Address::from_raw_public_key(key.as_slice());
            assert_eq!(tx.recover_signer().ok(), Some(sender));
        }
    }

    #[test]
    fn high_s_signature_is_rejected() {
        let signature = Signature::new(U256::from(7), U256::MAX >> 1, false);
        let high = TxEnvelope::from(TxEip1559::default().into_signed(signature));
        assert_eq!(signed_hash(&high, &rules()), Err(PoolError::Signature));
    }

    #[test]
    fn malformed_sender_recovery_messages_are_rejected() {
        let one = SignedHash::new(&Signature::test_signature(), B256::repeat_byte(1));
        let bytes = encode_signed(&[one, one]);
        assert_eq!(decode_signed(&bytes), Some(vec![one, one]));
        assert_eq!(decode_signed(&bytes[1..]), None);
        let senders = [None, Some(Address::repeat_byte(3))];
        let bytes = encode_senders(&senders);
        assert_eq!(decode_senders(&bytes), Some(senders.to_vec()));
        assert_eq!(decode_senders(&bytes[1..]), None);
        assert_eq!(decode_senders(&[2; SENDER_BYTES]), None);
    }
}
