//! Decides which addresses a member may dial after it was started at other addresses.
//!
//! A cluster whose `--members` shares no address with its stored membership has moved, or is a copy
//! of one that still runs. A copy has the Raft ids of its original, so it must never connect to it.
//! No stored address is probed to tell the two apart: it may be silent, or an alias.
//!
//! A starting member compares the addresses *listed* in `--members` with those *stored* in its data
//! directory:
//!
//! - If the list has a stored address, names only this member, or is absent, at most some members
//!   have moved. It dials the stored and the listed addresses.
//! - If the listed addresses are new, but it still listens at its stored one, the hosts were
//!   renamed. It also dials both.
//! - If the list has only addresses that the others have left, and it has not moved back itself,
//!   its configuration is out of date. It dials the stored addresses.
//! - If it is back at the addresses from before a move, it dials the listed ones, and those of the
//!   members that it knew there and has not dialled since.
//! - Otherwise the cluster has moved or was copied, and it dials only the listed addresses.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of addresses that a member remembers for its cluster.
const KNOWN_ADDRESS_COUNT_MAX: usize = 1024;
/// The maximum number of earlier sites that a member remembers.
const EARLIER_SITE_COUNT_MAX: usize = 64;

/// The Raft addresses from which a starting member decides whether its cluster has been relocated.
#[derive(Clone, Debug, Default)]
pub struct StartupAddresses {
    /// This member's node number.
    pub number: u64,
    /// The addresses in `--members`, by node number.
    pub listed: BTreeMap<u64, String>,
    /// The node numbers and addresses in the newest stored membership.
    pub stored: BTreeSet<(u64, String)>,
    /// The addresses in earlier memberships that are still stored. They matter only if
    /// [`Self::are_disjoint`] holds.
    pub logged: BTreeSet<String>,
}

impl StartupAddresses {
    /// Returns whether there are listed and stored addresses, and none is both.
    pub fn are_disjoint(&self) -> bool {
        let is_stored = |listed| self.stored.iter().any(|(_, stored)| stored == listed);
        !self.listed.is_empty() && !self.stored.is_empty() && !self.listed.values().any(is_stored)
    }

    /// Returns whether `--members` or the stored membership names another node.
    pub fn has_other_members(&self) -> bool {
        self.listed_for_others().next().is_some() || self.stores_others()
    }

    fn listed_for_others(&self) -> impl Iterator<Item = &String> {
        let others = self.listed.iter().filter(|(number, _)| **number != self.number);
        others.map(|(_, address)| address)
    }

    fn stores_others(&self) -> bool {
        self.stored.iter().any(|(number, _)| *number != self.number)
    }
}

/// The addresses that a member may dial. The default permits all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerDialPolicy {
    /// The only permitted addresses, from a relocation until the membership records it.
    pub only: Option<BTreeSet<String>>,
    /// The addresses that are permitted beside `only`, because the cluster has returned to them.
    pub restored: BTreeSet<String>,
    /// The addresses from before a relocation, at which the original of a copy may run.
    pub former: BTreeSet<String>,
    /// The addresses of a `--members` that the cluster has left, where its original may run too.
    pub stale: BTreeSet<String>,
}

impl PeerDialPolicy {
    /// Returns whether the member may connect to a Raft address.
    pub fn permits(&self, address: &str) -> bool {
        !self.former.contains(address)
            && !self.stale.contains(address)
            && (self.only.as_ref().is_none_or(|it| it.contains(address))
                || self.restored.contains(address))
    }

    /// Follows the cluster's membership, given the addresses of the newest one, of the applied one,
    /// and of the persisted one, from which a restart begins.
    pub fn observe_memberships(
        &mut self,
        newest: &BTreeSet<String>,
        applied: &BTreeSet<String>,
        persisted: &BTreeSet<String>,
    ) {
        self.stale.retain(|address| !newest.contains(address));
        match &self.only {
            // This member's directory may be older than the others that were copied.
            Some(listed) if listed.is_disjoint(applied) => {
                self.former.extend(applied.difference(&self.restored).cloned());
            }
            Some(_) => {
                self.only = None;
                self.restored.clear();
            }
            None => {
                let memberships = [newest, applied, persisted];
                self.former.retain(|address| memberships.iter().any(|it| it.contains(address)));
            }
        }
    }
}

/// The Raft addresses that a member remembers across restarts, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerAddressHistory {
    /// Addresses that the cluster has had, oldest first. They identify a stale `--members`.
    known: Vec<String>,
    /// The value of [`PeerDialPolicy::former`].
    pub former: BTreeSet<String>,
    /// The value of `former` before the last relocation, for a member that returns from it.
    earlier_former: BTreeSet<String>,
    /// For each site that the cluster has left, the addresses that it dialled there and at no later
    /// site; oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier_sites: Vec<BTreeSet<String>>,
}

impl PeerAddressHistory {
    /// Records a start, and returns the addresses that the member may dial. `is_own_socket` tells
    /// whether an address denotes the socket that this process listens on.
    pub fn record_start(
        &mut self,
        addresses: &StartupAddresses,
        is_own_socket: impl Fn(&str) -> bool,
    ) -> PeerDialPolicy {
        let listed: BTreeSet<String> = addresses.listed.values().cloned().collect();
        let stored = addresses.stored.iter().map(|(_, address)| address);
        let is_relocated = self.is_relocated(addresses, &is_own_socket);
        let mut stale = BTreeSet::new();
        if !is_relocated && self.has_stale_list(addresses) {
            let known = listed.iter().filter(|address| self.is_known(addresses, address));
            stale.extend(known.filter(|address| !is_own_socket(address)).cloned());
        }

        // This member's stored address, if it has left it and the membership has not followed.
        let mut entries = addresses.stored.iter();
        let left = entries.find(|it| it.0 == addresses.number && self.former.contains(&it.1));
        if is_relocated {
            if left.is_none() {
                self.earlier_former.clone_from(&self.former);
                self.record_departure(addresses);
            }
            self.former.extend(stored.clone().chain(&addresses.logged).cloned());
        } else if left.is_some_and(|it| listed.contains(&it.1) || is_own_socket(&it.1)) {
            // The start at other addresses was a mistake.
            self.former = std::mem::take(&mut self.earlier_former);
        }
        let restored = self.site_of_return(addresses, &is_own_socket).cloned().unwrap_or_default();
        self.former.retain(|address| !listed.contains(address) && !restored.contains(address));

        // A list of entirely new addresses becomes known when the membership has them.
        for address in stored.chain(listed.iter().filter(|_| !addresses.are_disjoint())) {
            if !self.known.contains(address) {
                self.known.push(address.clone());
            }
        }
        self.known.drain(..self.known.len().saturating_sub(KNOWN_ADDRESS_COUNT_MAX));

        PeerDialPolicy {
            only: is_relocated.then_some(listed),
            restored: if is_relocated { restored } else { BTreeSet::new() },
            former: self.former.clone(),
            stale,
        }
    }

    /// Remembers the site that the cluster leaves. Its members are removed from all earlier sites:
    /// if this is a copy, they belong to the original.
    fn record_departure(&mut self, addresses: &StartupAddresses) {
        let stored = addresses.stored.iter().map(|(_, address)| address);
        let site: BTreeSet<_> = stored.filter(|it| !self.former.contains(*it)).cloned().collect();
        self.earlier_sites.retain_mut(|earlier| {
            earlier.retain(|address| !site.contains(address));
            !earlier.is_empty()
        });

        self.earlier_sites.push(site);
        let excess = self.earlier_sites.len().saturating_sub(EARLIER_SITE_COUNT_MAX);
        self.earlier_sites.drain(..excess);
    }

    /// Returns the earlier site at which this member listens, and at which it lists the others.
    fn site_of_return(
        &self,
        addresses: &StartupAddresses,
        is_own_socket: impl Fn(&str) -> bool,
    ) -> Option<&BTreeSet<String>> {
        addresses.listed_for_others().next()?;
        // The list may still name a member that had moved or been removed before the departure.
        let is_obsolete = |address: &String| {
            self.is_known(addresses, address) && addresses.stored.iter().all(|it| it.1 != *address)
        };
        self.earlier_sites.iter().rfind(|site| {
            addresses.listed_for_others().all(|it| site.contains(it) || is_obsolete(it))
                && site.iter().any(|address| is_own_socket(address))
        })
    }

    fn is_relocated(
        &self,
        addresses: &StartupAddresses,
        is_own_socket: impl Fn(&str) -> bool,
    ) -> bool {
        if !addresses.are_disjoint() {
            return false;
        }
        // A member that lists only itself has moved within its cluster.
        if addresses.listed_for_others().next().is_none() && addresses.stores_others() {
            return false;
        }
        // A copy cannot listen on the socket of its original, so the list is stale or has aliases.
        let mut own_stored = addresses.stored.iter().filter(|entry| entry.0 == addresses.number);
        if own_stored.any(|(_, address)| is_own_socket(address)) {
            return false;
        }

        // A list of earlier addresses is stale, unless this member is back at its earlier one.
        let own_listed = addresses.listed.get(&addresses.number);
        !self.has_stale_list(addresses)
            || own_listed.is_some_and(|it| self.is_known(addresses, it) && is_own_socket(it))
    }

    /// Returns whether `--members` names the other members only at addresses that they have left.
    fn has_stale_list(&self, addresses: &StartupAddresses) -> bool {
        addresses.are_disjoint()
            && addresses.listed_for_others().next().is_some()
            && addresses.listed_for_others().all(|address| self.is_known(addresses, address))
    }

    fn is_known(&self, addresses: &StartupAddresses, address: &String) -> bool {
        self.known.contains(address) || addresses.logged.contains(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a set of addresses. Each is a site's letter and a node's number, such as `a1`.
    fn set(addresses: &str) -> BTreeSet<String> {
        addresses.split_whitespace().map(str::to_owned).collect()
    }

    /// Starts node 1, which listens at `socket`.
    fn start(
        history: &mut PeerAddressHistory,
        listed: &str,
        stored: &str,
        socket: &str,
    ) -> PeerDialPolicy {
        let numbered = |address: String| (address[1..].parse::<u64>().unwrap(), address);
        let addresses = StartupAddresses {
            number: 1,
            listed: set(listed).into_iter().map(numbered).collect(),
            stored: set(stored).into_iter().map(numbered).collect(),
            logged: BTreeSet::new(),
        };
        history.record_start(&addresses, |address| address == socket)
    }

    #[test]
    fn stored_addresses_are_forbidden_only_after_a_relocation() {
        for (case, listed, stored, socket, is_relocated) in [
            ("a restart", "a1 a2 a3", "a1 a2 a3", "a1", false),
            ("no list", "", "a1 a2 a3", "b1", false),
            ("one member moves", "b1 a2 a3", "a1 a2 a3", "b1", false),
            ("it lists only itself", "b1", "a1 a2 a3", "b1", false),
            ("it moves after the others", "b1 a2 a3", "a1 b2 b3", "b1", false),
            ("the old list after a move", "a1 a2 a3", "b1 b2 b3", "b1", false),
            ("the same behind NAT", "a1 a2 a3", "b1 b2 b3", "n1", false),
            ("a stale list without this node", "a2 a3", "a1 b2 b3", "n1", false),
            ("aliases", "x1 x2 x3", "a1 a2 a3 a4", "a1", false),
            ("a copy", "b1 b2 b3", "a1 a2 a3", "b1", true),
            ("a copy behind NAT", "b1 b2 b3", "a1 a2 a3", "n1", true),
            ("a copy without the replica", "b1 b2 b3", "a1 a2 a3 a4", "b1", true),
            ("a copy of the replica", "b2 b3", "a1 a2 a3", "b1", true),
            ("a copy on the earlier machines", "a1 a2 a3", "b1 b2 b3", "a1", true),
            ("a copy on one earlier machine", "c1 a2 c3", "b1 b2 b3", "c1", true),
            ("a copy of a single member", "b1", "a1", "b1", true),
        ] {
            let mut history = PeerAddressHistory::default();
            start(&mut history, "a1 a2 a3", "", "a1");
            for _restart in 0..2 {
                let policy = start(&mut history, listed, stored, socket);
                assert_eq!(policy.only.is_some(), is_relocated, "{case}");
                let is_stale = !is_relocated && listed.ends_with("a3") && stored.ends_with("b3");
                for address in set(listed) {
                    let is_permitted = !is_stale || address == socket;
                    assert_eq!(policy.permits(&address), is_permitted, "{case}: {address}");
                }
                assert!(set(stored).iter().all(|it| policy.permits(it) != is_relocated), "{case}");
            }
        }
    }

    #[test]
    fn member_that_returns_to_its_stored_address_dials_unlisted_members_again() {
        for (listed, socket) in [("a1 a2 a3", "a1"), ("a1 a2 a3", "n1"), ("", "a1")] {
            let mut history = PeerAddressHistory::default();
            for _restart in 0..2 {
                assert!(!start(&mut history, "b1 b2 b3", "a1 a2 a3 a4", "b1").permits("a4"));
            }
            let policy = start(&mut history, listed, "a1 a2 a3 a4", socket);
            assert_eq!(policy, PeerDialPolicy::default(), "{listed} at {socket}");
        }
    }

    #[test]
    fn return_to_earlier_addresses_restores_what_held_there() {
        const A: &str = "a1 a2 a3";
        const B: &str = "b1 b2 b3";
        const C: &str = "c1 c2 c3";
        // A run has its list, and the founders' addresses in the membership at its end. Node 4
        // stays at `a4`.
        for (case, runs, is_permitted) in [
            ("a return", &[(B, B), (A, A)][..], true),
            ("it is not recorded yet", &[(B, B), (A, B)], true),
            ("through a third site", &[(B, B), (C, C), (A, A)], true),
            ("twice", &[(B, B), (A, A), (B, B), (A, A)], true),
            ("from a partly recorded move", &[(B, "b1 a2 a3"), (A, A)], true),
            ("with a removed founder", &[(A, "a1 a2"), (B, "b1 b2"), (A, "a1 a2")], true),
            ("away again", &[(B, B), (A, A), (B, B)], false),
            ("an abandoned return", &[(B, B), (A, B), (B, B)], false),
            ("a copy returns to its own site", &[(B, B), (C, C), (B, B)], false),
            ("one member of a copy moves back", &[(B, B), ("a1 b2 b3", B)], false),
            ("it lists only itself", &[(B, B), ("a1", B)], false),
            ("a copy on one earlier machine", &[(B, B), ("a1 c2 c3", B)], false),
            ("the original has kept node 4", &[(B, B), ("b1 b2 b3 a4", B), (A, A)], false),
        ] {
            let mut history = PeerAddressHistory::default();
            let mut stored = format!("{A} a4");
            let mut verdicts = Vec::new();
            for (listed, recorded) in runs {
                let socket = &listed[..2];
                verdicts = vec![start(&mut history, listed, &stored, socket).permits("a4")];
                let mut policy = start(&mut history, listed, &stored, socket);
                let before = std::mem::replace(&mut stored, format!("{recorded} a4"));
                for membership in [&before, &stored, &stored].map(|it| set(it)) {
                    policy.observe_memberships(&membership, &membership, &membership);
                    verdicts.push(policy.permits("a4"));
                }
                history.former = policy.former;
            }
            assert_eq!(verdicts, [is_permitted; 4], "{case}");
        }
    }

    #[test]
    fn former_address_stays_forbidden_for_as_long_as_a_membership_has_it() {
        let mut history = PeerAddressHistory::default();
        let mut policy = start(&mut history, "b1 b2 b3", "a1 a2 a3", "b1");
        let [original, relocated] = ["a1 a2 a3 a4", "b1 b2 b3 a4"].map(set);
        policy.observe_memberships(&original, &original, &original);
        assert!(!policy.permits("c5"));
        for _ in 0..2 {
            policy.observe_memberships(&relocated, &relocated, &original);
        }
        assert_eq!(policy, PeerDialPolicy { former: original, ..PeerDialPolicy::default() });

        policy.observe_memberships(&relocated, &relocated, &relocated);
        history.former = policy.former;
        let restarted = start(&mut history, "b1 b2 b3", "b1 b2 b3 a4", "b1");
        assert_eq!(restarted, PeerDialPolicy { former: set("a4"), ..PeerDialPolicy::default() });
        assert!(start(&mut history, "b1 b2 b3 a4", "b1 b2 b3 a4", "b1").permits("a4"));
    }
}
