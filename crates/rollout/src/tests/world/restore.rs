//! The parts of `cluster restore` that come before the planner's steps, and `--abandon`.

use super::{Command, Folder, HOST_COUNT, World};
use crate::{ChainOrigin, InterruptedRestore, RepeatedRestore};
use rand::{RngExt, rngs::SmallRng};

impl Command {
    /// Starts a `cluster restore` that the operator confirms. Returns `None` if it refuses.
    pub(in crate::tests) fn start_restore(
        world: &mut World,
        folder: &Folder,
        operator: usize,
        has_backup: bool,
    ) -> Option<Self> {
        let mut command = Self::start(world, folder, operator)?;
        command.is_restore = true;
        command.needs_take_over = true;

        let observed = world.observe(&command, folder);
        let is_same = folder.unfinished_restore.is_some_and(|(_, source)| source == has_backup);
        let way =
            if is_same { observed.repeated_restore(has_backup) } else { RepeatedRestore::Restart };
        let mut states = observed.machines.iter().filter_map(|machine| machine.state.as_ref());
        let is_refused = states.any(|state| state.refuses)
            || match way {
                RepeatedRestore::Finish => false,
                RepeatedRestore::Restart => !has_backup && world.leader.is_some(),
                RepeatedRestore::Unreachable(_) => true,
            };
        if is_refused {
            world.unlock(operator);
            return None;
        }

        command.stopping = (way == RepeatedRestore::Restart).then_some(has_backup);
        Some(command)
    }

    /// Starts the restore of a backup that no earlier command has named.
    pub(in crate::tests) fn start_new_restore(world: &mut World, folder: &Folder) -> Option<Self> {
        let command = Self::start(world, folder, 0)?;
        Some(Self { is_restore: true, needs_take_over: true, stopping: Some(true), ..command })
    }

    pub(in crate::tests) const fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }
}

impl World {
    pub(in crate::tests) fn chain_count(&self) -> usize {
        self.chains.len()
    }

    /// Starts a member that a pending restore has stopped, as an operator could with `systemctl`.
    pub(in crate::tests) fn start_by_hand(&mut self, folder: &Folder, random: &mut SmallRng) {
        let host = &mut self.hosts[random.random_range(0..HOST_COUNT)];
        host.is_enabled |= folder.restore.is_some() && host.installed.is_some();
    }

    /// Stops one member, or begins the generation if all have stopped. Returns whether the command
    /// goes on.
    pub(in crate::tests) fn prepare_restore(
        &mut self,
        command: &mut Command,
        folder: &mut Folder,
    ) -> bool {
        let observed = self.observe(command, folder);
        if let Some(index) = observed.members_to_stop().first() {
            let host = &mut self.hosts[folder.machines()[*index].host];
            host.is_enabled = false;
            host.is_stopped_for_restore = true;
            return true;
        }

        let responding = folder.members.iter().zip(&observed.machines);
        let responding = responding.filter(|(_, machine)| machine.state.is_some());
        let members: Vec<_> = responding.map(|(member, _)| *member).collect();
        let Some(first) = members.iter().find(|member| member.is_voter) else { return false };
        let has_backup = command.stopping.take().unwrap();
        let origin =
            if has_backup { ChainOrigin::Backup(first.id) } else { ChainOrigin::Survivors };

        folder.edit(|folder| {
            let mut dropped = folder.machines();
            dropped.retain(|former| members.iter().all(|member| member.id != former.id));
            folder.dropped.extend(dropped);
            folder.members = members.clone();
            folder.leaving.clear();
            folder.generation += u64::from(!observed.has_unused_generation());
            folder.is_founded = true;
            folder.restore = Some(origin);
            folder.unfinished_restore = Some((folder.last_id, has_backup));
        });
        true
    }

    /// Runs `cluster restore --abandon`. Returns whether it has abandoned a restore.
    pub(in crate::tests) fn abandon_restore(
        &mut self,
        folder: &mut Folder,
        operator: usize,
    ) -> bool {
        let Some(command) = Command::start(self, folder, operator) else { return false };
        let observed = self.observe(&command, folder);
        self.unlock(operator);
        let mut states = observed.machines.iter().filter_map(|machine| machine.state.as_ref());
        if states.any(|state| state.refuses)
            || observed.interrupted_restore() != Some(InterruptedRestore::Reversible)
        {
            return false;
        }

        let machines = folder.machines();
        let hosts: Vec<_> =
            observed.members_to_resume().into_iter().map(|index| machines[index].host).collect();
        let generations = hosts.iter().map(|host| self.hosts[*host].identity.unwrap().1);
        let generation = generations.max().unwrap();
        if folder.restore.is_some() && generation + 1 != folder.generation {
            return false;
        }
        for host in hosts {
            let host = &mut self.hosts[host];
            if host.identity.unwrap().1 == generation {
                host.is_enabled = host.installed.is_some();
                host.is_stopped_for_restore = false;
            }
        }

        if folder.restore.is_some() {
            let members = self.chains.get(&generation).cloned().unwrap_or_default();
            folder.edit(|folder| {
                folder.generation = generation;
                folder.restore = None;
                folder.unfinished_restore = None;
                folder.leaving.append(&mut folder.dropped);
                folder.leaving.retain(|member| members.contains_key(&member.id));
            });
        }
        true
    }
}
