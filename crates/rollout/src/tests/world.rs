//! A model of machines, of Raft and of the folder. It carries steps out without judging them, as
//! far as a real machine would, and asserts the conditions that the planner must keep.

mod restore;

use crate::{
    ChainOrigin, FolderRevision, MachineData, MachineRole, ObservedCluster, ObservedMachine,
    ObservedMember, ObservedMembership, ObservedRestore, ObservedState, RolloutDecision,
    RolloutStep,
};
use rand::{RngExt, rngs::SmallRng};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hasher},
};

pub(super) const HOST_COUNT: usize = 7;
/// The number of decisions to wait in a row after which a command gives up.
const WAIT_COUNT_MAX: u32 = 30;

#[derive(Clone, Debug)]
pub(super) struct Folder {
    pub(super) members: Vec<Member>,
    leaving: Vec<Member>,
    last_id: u64,
    pub(super) settings: u32,
    /// Whether the machines' check refuses the settings.
    pub(super) has_mistake: bool,
    pub(super) release: u32,
    pub(super) is_founded: bool,
    generation: u64,
    restore: Option<ChainOrigin>,
    /// The last node id of an unfinished restore, and whether that restore has a backup.
    unfinished_restore: Option<(u64, bool)>,
    /// The members that the last restore has taken out of the folder.
    dropped: Vec<Member>,
    revision: FolderRevision,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    id: u64,
    pub(super) host: usize,
    pub(super) is_voter: bool,
}

/// A running `cluster apply` or `cluster restore`.
pub(super) struct Command {
    operator: usize,
    /// The hosts to which it is connected.
    sessions: BTreeSet<usize>,
    has_backup: bool,
    is_restore: bool,
    /// For a restore that has not begun its generation yet, whether it has a backup.
    stopping: Option<bool>,
    needs_take_over: bool,
    wait_count: u32,
    /// The last observation, on which its next step rests.
    seen: RefCell<Option<ObservedCluster>>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct World {
    pub(super) hosts: [Host; HOST_COUNT],
    /// The members of each generation that has a chain, and whether they vote.
    chains: BTreeMap<u64, BTreeMap<u64, bool>>,
    /// The id of the newest generation's leader.
    pub(super) leader: Option<u64>,
    log_end: u64,
    /// The generation that may save backups.
    prefix_writer: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Host {
    pub(super) is_up: bool,
    /// Whether `ssh` hangs or is refused, while the services run.
    is_silent: bool,
    locked_by: Option<usize>,
    /// The node id and the generation.
    identity: Option<(u64, u64)>,
    /// The settings, the release, and whether it may found a chain.
    installed: Option<(u32, u32, bool)>,
    is_enabled: bool,
    is_stopped_for_restore: bool,
    /// The end of the log; `None` for an empty data directory.
    data: Option<u64>,
    /// The number of rounds until the member has caught up.
    lag: u32,
    admitted: BTreeSet<usize>,
    revision: Option<FolderRevision>,
}

impl Default for Host {
    fn default() -> Self {
        Self {
            is_up: true,
            is_silent: false,
            locked_by: None,
            identity: None,
            installed: None,
            is_enabled: false,
            is_stopped_for_restore: false,
            data: None,
            lag: 0,
            admitted: BTreeSet::new(),
            revision: None,
        }
    }
}

impl Folder {
    pub(super) fn new(founder_count: usize) -> Self {
        let members =
            (0..founder_count).map(|host| Member { id: host as u64 + 1, host, is_voter: true });
        Self {
            members: members.collect(),
            leaving: Vec::new(),
            last_id: founder_count as u64,
            settings: 0,
            has_mistake: false,
            release: 0,
            is_founded: false,
            generation: 0,
            restore: None,
            unfinished_restore: None,
            dropped: Vec::new(),
            revision: FolderRevision::default(),
        }
    }

    pub(super) fn edit(&mut self, change: impl FnOnce(&mut Self)) {
        change(self);
        let mut hasher = DefaultHasher::new();
        hasher.write(format!("{self:?}").as_bytes());
        self.revision.advance(hasher.finish().to_string());
    }

    pub(super) fn add(&mut self, host: usize, is_voter: bool) {
        self.edit(|folder| {
            folder.last_id += 1;
            folder.members.push(Member { id: folder.last_id, host, is_voter });
        });
    }

    /// Returns the removed member's host.
    pub(super) fn remove(&mut self, index: usize) -> usize {
        let member = self.members.remove(index);
        self.edit(|folder| folder.leaving.push(member));
        member.host
    }

    fn machines(&self) -> Vec<Member> {
        self.members.iter().chain(&self.leaving).copied().collect()
    }

    fn admitted(&self) -> BTreeSet<usize> {
        self.machines().iter().map(|member| member.host).collect()
    }

    fn wanted(&self) -> (u32, u32, bool) {
        (self.settings, self.release, !self.is_founded)
    }
}

impl Command {
    /// Connects and takes the locks. Returns `None` if another command has one of them.
    pub(super) fn start(world: &mut World, folder: &Folder, operator: usize) -> Option<Self> {
        let sessions: BTreeSet<_> =
            folder.admitted().into_iter().filter(|host| world.responds(*host)).collect();
        if sessions.iter().any(|host| world.hosts[*host].locked_by.is_some()) {
            return None;
        }
        for host in &sessions {
            world.hosts[*host].locked_by = Some(operator);
        }
        Some(Self {
            operator,
            sessions,
            has_backup: false,
            is_restore: false,
            stopping: None,
            needs_take_over: false,
            wait_count: 0,
            seen: None.into(),
        })
    }
}

impl World {
    pub(super) fn observe(&self, command: &Command, folder: &Folder) -> ObservedCluster {
        let mut machines = Vec::new();
        let mut knows_leader = false;
        for (index, member) in folder.machines().into_iter().enumerate() {
            let role = match (index < folder.members.len(), member.is_voter) {
                (true, true) => MachineRole::Voter(member.id),
                (true, false) => MachineRole::Replica(member.id),
                (false, _) => MachineRole::Leaving(member.id),
            };
            // A host has one session, which is that of the newest member on it.
            let is_displaced =
                folder.machines().iter().any(|it| it.host == member.host && it.id > member.id);
            let is_connected = command.sessions.contains(&member.host)
                && self.hosts[member.host].locked_by == Some(command.operator)
                && self.responds(member.host)
                && !is_displaced;
            let state = is_connected.then(|| self.state_of(member, role, folder));
            knows_leader |= is_connected && self.follows_leader(member.host, folder.generation);
            machines.push(ObservedMachine { role, state });
        }

        let origin = if folder.is_founded { ChainOrigin::Members } else { ChainOrigin::Genesis };
        let observed = ObservedCluster {
            machines,
            membership: self.membership().filter(|_| knows_leader),
            origin: folder.restore.unwrap_or(origin),
            restore: ObservedRestore {
                last_member: folder.unfinished_restore.map(|(id, _)| id),
                is_confirmed: command.is_restore,
                needs_take_over: command.needs_take_over,
            },
            is_backup_settled: command.has_backup || folder.generation > 0,
            allows_pause: true,
        };
        // The preview must end, and begin with the same step.
        let (plan, _) = observed.preview();
        assert!(plan.first().is_none_or(|step| observed.decide() == RolloutDecision::Take(*step)));
        command.seen.replace(Some(observed.clone()));
        observed
    }

    /// Returns whether the command goes on. With `fails`, a step fails without an effect.
    pub(super) fn carry_out(
        &mut self,
        command: &mut Command,
        folder: &mut Folder,
        decision: &RolloutDecision,
        fails: bool,
    ) -> bool {
        match decision {
            RolloutDecision::Take(step) => {
                command.wait_count = 0;
                !fails && self.take(command, folder, *step)
            }
            RolloutDecision::Wait(_) => {
                command.wait_count += 1;
                command.wait_count < WAIT_COUNT_MAX
            }
            RolloutDecision::Stop(_) => false,
            RolloutDecision::Done => {
                self.assert_matches(folder);
                let is_writer = self.prefix_writer == folder.generation;
                assert!(!command.is_restore || is_writer, "a restore leaves its prefix");
                false
            }
        }
    }

    /// Lets the members found a chain, elect a leader, write and catch up.
    pub(super) fn run(&mut self, random: &mut SmallRng) {
        let founders: Vec<_> = (0..HOST_COUNT)
            .filter(|host| self.hosts[*host].installed.is_some_and(|it| it.2))
            .collect();
        let Some(first) = founders.first() else { return self.replicate(random) };
        let are_all_waiting = self.hosts[*first].admitted.iter().all(|host| {
            founders.contains(host) && self.runs(*host) && self.hosts[*host].data == Some(0)
        });
        if are_all_waiting {
            let ids = founders.iter().map(|host| (self.hosts[*host].identity.unwrap().0, true));
            let earlier = self.chains.insert(0, ids.collect());
            assert_eq!(earlier, None, "a second chain is founded");
        }
        self.replicate(random);
    }

    /// Ends a machine, its `ssh`, its disk or its readiness.
    pub(super) fn disturb(&mut self, random: &mut SmallRng) {
        let is_chain_recorded = self.hosts.iter().all(|host| host.installed.is_none_or(|it| !it.2));
        let host = &mut self.hosts[random.random_range(0..HOST_COUNT)];
        match random.random_range(0..20) {
            0..=7 => (host.is_up, host.locked_by) = (false, None),
            8..=13 => (host.is_silent, host.locked_by) = (true, None),
            // A folder from before the founding cannot know of a chain that has no disk.
            14 if is_chain_recorded && host.identity.is_some() => {
                *host = Host {
                    revision: host.revision.take(),
                    identity: host.identity,
                    ..Host::default()
                };
            }
            _ => host.lag = random.random_range(1..10),
        }
    }

    pub(super) fn repair(&mut self, random: &mut SmallRng) {
        for host in &mut self.hosts {
            if (!host.is_up || host.is_silent) && random.random_bool(0.5) {
                host.lag += u32::from(!host.is_up) * 3;
                (host.is_up, host.is_silent) = (true, false);
            }
        }
    }

    pub(super) fn heal(&mut self) {
        for host in &mut self.hosts {
            (host.is_up, host.is_silent, host.locked_by) = (true, false, None);
            host.lag = host.lag.min(3);
        }
    }

    pub(super) fn unlock(&mut self, operator: usize) {
        for host in &mut self.hosts {
            host.locked_by = host.locked_by.filter(|holder| *holder != operator);
        }
    }

    /// Does what `--overwrite` does.
    pub(super) fn overwrite_with(&self, folder: &mut Folder) {
        let seen = self.hosts.iter().filter_map(|host| host.revision.as_ref());
        if seen.clone().any(|seen| !folder.revision.continues(seen)) {
            let number = seen.map(|seen| seen.number).fold(folder.revision.number, u64::max);
            folder.revision = FolderRevision { number, marks: Vec::new() };
            folder.is_founded = true;
        }
    }

    /// Returns whether a majority of the voters has the chain, on machines that the folder keeps.
    pub(super) fn could_continue(&self, folder: &Folder) -> bool {
        let Some(members) = self.chains.get(&folder.generation) else { return !folder.is_founded };
        let has_chain = |id: u64| {
            let described =
                folder.members.iter().find(|member| member.id == id).map(|it| &self.hosts[it.host]);
            described.is_some_and(|host| {
                host.identity == Some((id, folder.generation)) && host.data > Some(0)
            })
        };
        let voters = || members.iter().filter(|(_, is_voter)| **is_voter);
        let is_demoted =
            |id| folder.members.iter().any(|member| member.id == id && !member.is_voter);
        folder.restore.is_none()
            && 2 * voters().filter(|(id, _)| has_chain(**id)).count() > voters().count()
            && !voters().any(|(id, _)| is_demoted(*id))
    }

    fn take(&mut self, command: &mut Command, folder: &mut Folder, step: RolloutStep) -> bool {
        let seen = command.seen.take().unwrap();
        let index = match step {
            RolloutStep::RecordFounding => {
                folder.edit(|folder| folder.is_founded = true);
                return true;
            }
            RolloutStep::EndRestore => {
                folder.edit(|folder| folder.unfinished_restore = None);
                return true;
            }
            RolloutStep::TakeOverPrefix(_) => {
                assert!(command.is_restore, "only a restore takes a prefix over");
                self.prefix_writer = folder.generation;
                command.needs_take_over = false;
                return true;
            }
            RolloutStep::InstallPackage(index)
            | RolloutStep::StopServices(index)
            | RolloutStep::Seed(index)
            | RolloutStep::UpdateFirewall(index)
            | RolloutStep::RecordDeparture(index)
            | RolloutStep::SetAside(index)
            | RolloutStep::SaveBackup(index)
            | RolloutStep::Install(index)
            | RolloutStep::AddMember(index)
            | RolloutStep::Promote(index)
            | RolloutStep::RemoveMember(index) => index,
        };
        let member = folder.machines()[index];
        let is_in_chain = |world: &Self, (id, generation)| {
            world.chains.get(&generation).is_some_and(|it| it.contains_key(&id))
        };
        match step {
            RolloutStep::RecordDeparture(_) => {
                assert!(
                    !is_in_chain(self, (member.id, folder.generation)),
                    "a member is locked out"
                );
                folder.edit(|folder| folder.leaving.retain(|leaving| leaving.id != member.id));
                return true;
            }
            RolloutStep::AddMember(_) | RolloutStep::Promote(_) | RolloutStep::RemoveMember(_) => {
                self.change_members(&seen, member, step);
                return true;
            }
            _ if self.hosts[member.host].locked_by != Some(command.operator) => return false,
            _ => assert!(
                !self.is_newer(&self.hosts[member.host], folder),
                "an older folder changes a machine"
            ),
        }

        let own = (member.id, folder.generation);
        match step {
            RolloutStep::StopServices(_) => {
                assert!(command.is_restore, "only a restore stops members");
                self.hosts[member.host].is_enabled = false;
            }
            RolloutStep::Seed(_) => {
                assert!(command.is_restore, "only a restore replaces a chain");
                let survivors = folder.members.iter().map(|it| (it, &self.hosts[it.host]));
                let survivors =
                    survivors.filter(|(it, host)| host.identity.is_some_and(|(id, _)| id == it.id));
                let ends = survivors.filter_map(|(_, host)| {
                    Some((host.identity?.1, host.data.filter(|end| *end > 0)?))
                });
                let host = &self.hosts[member.host];
                let is_best = ends.max() <= host.identity.map(|it| it.1).zip(host.data);
                assert!(
                    folder.restore != Some(ChainOrigin::Survivors) || is_best,
                    "a longer log is lost"
                );

                // A copy that was taken during the restore can repeat it, unless a machine knows.
                if self.chains.contains_key(&folder.generation) {
                    return false;
                }
                self.chains.insert(folder.generation, BTreeMap::from([(member.id, true)]));
                self.log_end += 1;
                let host = &mut self.hosts[member.host];
                (host.identity, host.data, host.installed) = (Some(own), Some(self.log_end), None);
                host.is_stopped_for_restore = false;
                folder
                    .edit(|folder| (folder.restore, folder.members[index].is_voter) = (None, true));
            }
            RolloutStep::UpdateFirewall(_) => self.hosts[member.host].admitted = folder.admitted(),
            RolloutStep::SetAside(_) => {
                let identity = self.hosts[member.host].identity.unwrap();
                assert!(
                    identity.1 < folder.generation || !is_in_chain(self, identity),
                    "a member loses its data"
                );
                let host = &mut self.hosts[member.host];
                (host.identity, host.data, host.installed, host.is_enabled) =
                    (Some(own), None, None, false);
                host.is_stopped_for_restore = false;
            }
            RolloutStep::SaveBackup(_) => command.has_backup = true,
            RolloutStep::Install(_) => self.install(&seen, index, folder),
            _ => unreachable!("the model's machines have their packages"),
        }
        if !matches!(step, RolloutStep::StopServices(_) | RolloutStep::SaveBackup(_)) {
            self.hosts[member.host].revision = Some(folder.revision.clone());
        }
        true
    }

    fn install(&mut self, seen: &ObservedCluster, index: usize, folder: &Folder) {
        let member = folder.members[index];
        let state = seen.machines[index].state.as_ref().unwrap();
        let host = &mut self.hosts[member.host];
        assert!(!host.is_stopped_for_restore, "a member starts while a restore holds it");
        assert!(!folder.has_mistake, "unchecked settings are installed");
        assert!(
            host.identity.is_none_or(|it| it == (member.id, folder.generation)),
            "foreign data is used"
        );
        assert!(
            !state.needs_upgrade || state.data != MachineData::Own || seen.is_backup_settled,
            "no backup"
        );

        // The machine checks the majority again, so what counts is the planner's knowledge.
        if let Some(membership) = seen.membership.as_ref().filter(|_| state.needs_restart) {
            let voters = membership.voters();
            let others = voters
                .iter()
                .filter(|id| **id != member.id && membership.members[*id].is_ready)
                .count();
            let is_pause = voters.len() <= 2 && others + 1 == voters.len();
            assert!(
                !voters.contains(&member.id) || 2 * others > voters.len() || is_pause,
                "a needed voter stops"
            );

            let is_due = |machine: &ObservedMachine| {
                let state = machine.state.as_ref().filter(|_| machine.role.is_described());
                state.is_some_and(|it| {
                    it.needs_install && it.needs_restart && it.data == MachineData::Own
                })
            };
            let due_count = seen.machines.iter().filter(|machine| is_due(machine)).count();
            assert!(membership.leader != member.id || due_count == 1, "the leader is not the last");
        }

        host.lag += 2 * u32::from(state.needs_restart || !state.is_running);
        host.identity = Some((member.id, folder.generation));
        (host.installed, host.is_enabled, host.admitted) =
            (Some(folder.wanted()), true, folder.admitted());
        host.data.get_or_insert(0);
    }

    fn change_members(&mut self, seen: &ObservedCluster, member: Member, step: RolloutStep) {
        let membership = seen.membership.as_ref().unwrap();
        let mut voters = membership.voters();
        match step {
            RolloutStep::AddMember(_) => {
                let states = seen.machines.iter().filter_map(|machine| machine.state.as_ref());
                assert!(
                    states.clone().all(|state| !state.needs_firewall),
                    "a firewall is still closed"
                );
            }
            RolloutStep::Promote(_) => drop(voters.insert(member.id)),
            _ => drop(voters.remove(&member.id)),
        }
        if voters != membership.voters() {
            let count_ready = |voters: &BTreeSet<u64>| {
                voters.iter().filter(|id| membership.members[*id].is_ready).count()
            };
            let had_majority = 2 * count_ready(&membership.voters()) > membership.voters().len();
            assert!(
                2 * count_ready(&voters) > voters.len() || !had_majority,
                "{step:?} costs the majority"
            );
        }

        // Only a leader changes the members, and it refuses an address that is in use.
        let is_in_use = self
            .membership()
            .is_some_and(|it| it.members.keys().any(|id| self.host_of(*id) == Some(member.host)));
        let Some(members) = self.chains.values_mut().last().filter(|_| self.leader.is_some())
        else {
            return;
        };
        match step {
            RolloutStep::AddMember(_) if is_in_use => {}
            RolloutStep::AddMember(_) => drop(members.insert(member.id, false)),
            RolloutStep::Promote(_) => drop(members.insert(member.id, true)),
            _ => drop(members.remove(&member.id)),
        }
    }

    fn state_of(&self, member: Member, role: MachineRole, folder: &Folder) -> ObservedState {
        let host = &self.hosts[member.host];
        let data = match host.identity {
            Some((_, generation)) if generation < folder.generation => {
                MachineData::EarlierGeneration
            }
            Some((id, _)) if id != member.id => MachineData::FormerMember(id),
            _ if host.data.is_some() => MachineData::Own,
            _ => MachineData::Empty,
        };
        let is_running = self.runs(member.host);
        let needs_install =
            role.is_described() && (host.installed != Some(folder.wanted()) || !is_running);
        let differs =
            host.installed.is_none_or(|it| (it.0, it.1) != (folder.settings, folder.release));
        let is_following = self.follows_leader(member.host, folder.generation);
        let log_end = host
            .identity
            .zip(host.data)
            .filter(|((id, _), end)| *id == member.id && *end > 0 && !is_running);
        ObservedState {
            refuses: self.is_newer(host, folder) || (needs_install && folder.has_mistake),
            data,
            needs_firewall: host.identity.is_some()
                && (host.admitted != folder.admitted()
                    || host.revision.as_ref() != Some(&folder.revision)),
            needs_install,
            needs_upgrade: role.is_described()
                && host.installed.is_some_and(|it| it.1 != folder.release),
            needs_restart: is_running && differs,
            is_running,
            is_stopped_for_restore: host.is_stopped_for_restore,
            is_catching_up: is_following && host.lag > 0,
            is_serving: is_following && host.lag == 0,
            log_end: log_end.map(|((_, generation), end)| (generation, 1, end)),
            ..ObservedState::default()
        }
    }

    fn assert_matches(&self, folder: &Folder) {
        let described = folder.members.iter().map(|member| (member.id, member.is_voter));
        assert_eq!(self.chains[&folder.generation], described.collect(), "the members differ");
        assert!(folder.leaving.is_empty());
        assert_eq!(folder.unfinished_restore, None);
        for member in &folder.members {
            let host = &self.hosts[member.host];
            assert_eq!(host.installed, Some(folder.wanted()));
            assert_eq!(
                host.admitted,
                folder.members.iter().map(|it| it.host).collect(),
                "a firewall differs"
            );
            assert!(self.follows_leader(member.host, folder.generation));
        }
    }

    fn replicate(&mut self, random: &mut SmallRng) {
        let Some(members) = self.chains.values().last() else { return };
        let voters: Vec<_> =
            members.iter().filter(|(_, is_voter)| **is_voter).map(|(id, _)| *id).collect();
        // A member that has lost its log votes again only after it has caught up.
        let is_new = self.log_end == 0;
        let votes = |host: &usize| self.runs(*host) && (is_new || self.hosts[*host].data > Some(0));
        let hosts: Vec<_> =
            voters.iter().filter_map(|id| self.host_of(*id)).filter(votes).collect();
        let has_majority = |host: usize| {
            2 * hosts.iter().filter(|other| self.are_linked(host, **other)).count() > voters.len()
        };
        let candidates: Vec<_> = hosts
            .iter()
            .filter(|host| has_majority(**host))
            .map(|it| self.hosts[*it].identity.unwrap().0)
            .collect();
        if self.leader.is_none_or(|leader| !candidates.contains(&leader)) {
            self.leader = (!candidates.is_empty())
                .then(|| candidates[random.random_range(0..candidates.len())]);
        }

        let generation = *self.chains.keys().last().unwrap();
        self.log_end += u64::from(self.leader.is_some());
        for index in 0..HOST_COUNT {
            if self.follows_leader(index, generation) {
                let host = &mut self.hosts[index];
                host.lag = host.lag.saturating_sub(1);
                if host.lag == 0 || is_new {
                    host.data = Some(self.log_end);
                }
            }
        }
    }

    fn membership(&self) -> Option<ObservedMembership> {
        let (generation, members) = self.chains.last_key_value()?;
        let members = members.iter().map(|(id, is_voter)| {
            let is_ready = self
                .host_of(*id)
                .is_some_and(|it| self.follows_leader(it, *generation) && self.hosts[it].lag == 0);
            (*id, ObservedMember { is_voter: *is_voter, is_ready })
        });
        Some(ObservedMembership { term: 1, leader: self.leader?, members: members.collect() })
    }

    fn follows_leader(&self, host: usize, generation: u64) -> bool {
        let Some((newest, members)) = self.chains.last_key_value() else { return false };
        let is_member = self.hosts[host]
            .identity
            .is_some_and(|(id, own)| own == *newest && members.contains_key(&id));
        let leader =
            self.leader.and_then(|id| self.host_of(id)).filter(|leader| self.runs(*leader));
        *newest == generation
            && is_member
            && self.runs(host)
            && leader.is_some_and(|it| self.are_linked(host, it))
    }

    fn host_of(&self, id: u64) -> Option<usize> {
        let identity = Some((id, *self.chains.keys().last()?));
        self.hosts.iter().position(|host| host.identity == identity)
    }

    fn are_linked(&self, first: usize, second: usize) -> bool {
        self.hosts[first].admitted.contains(&second) && self.hosts[second].admitted.contains(&first)
    }

    fn is_newer(&self, host: &Host, folder: &Folder) -> bool {
        host.revision.as_ref().is_some_and(|seen| !folder.revision.continues(seen))
    }

    fn runs(&self, host: usize) -> bool {
        self.hosts[host].is_up && self.hosts[host].is_enabled
    }

    fn responds(&self, host: usize) -> bool {
        self.hosts[host].is_up && !self.hosts[host].is_silent
    }
}
