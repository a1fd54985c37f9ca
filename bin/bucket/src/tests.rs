//! A seeded simulation of four clusters that save to one prefix at once.
//!
//! Each command runs on its own thread, but only one request is served at a time, in an order that
//! the seed decides. Commands are killed at any request, and the clock jumps in both directions.
//! `BUCKET_SEED` repeats one run, and `BUCKET_SEED_COUNT` sets the number of runs.

mod bucket;
mod clusters;

use crate::{
    history::AppliedLog,
    layout,
    prefix::{BackupPrefix, ForeignPrefixError},
    retention::BackupRetention,
    save::save,
    series::{BackupOrigin, StoredBackup},
    writer::{RunningCluster, WriterRecord},
};
use bucket::{ObjectChange, RequestFate, RequestTurns, SimulatedBucket, SimulatedClient};
use clusters::{GENESIS_HASH, UNRELATED, add_member, create_clusters, parted_log, upload_chain};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IteratorRandom};
use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    num::NonZeroU32,
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc,
        mpsc::{self, Receiver, Sender},
    },
    thread::{self, JoinHandle},
};

const PREFIX: &str = "chain";
const COMMAND_COUNT: usize = 50;
const CONCURRENT_COMMAND_COUNT_MAX: usize = 4;
const YEAR_SECONDS: u64 = 365 * 86_400;

#[test]
fn prefix_restores_its_writers_newest_backup_and_no_other_cluster_deletes_one() {
    let number = |name| env::var(name).ok().map(|text: String| text.parse::<u64>().unwrap());
    let seeds = match number("BUCKET_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("BUCKET_SEED_COUNT").unwrap_or(60),
    };

    let mut coverage = BTreeSet::new();
    for seed in seeds.clone() {
        let run = panic::catch_unwind(AssertUnwindSafe(|| Simulation::new(seed).run()));
        coverage.extend(run.unwrap_or_else(|_| panic!("BUCKET_SEED={seed} repeats this failure")));
    }
    if seeds.count() > 1 {
        let expected = ["deletion", "kill", "new members", "refusal", "save", "take-over"];
        assert_eq!(Vec::from_iter(coverage), expected);
    }
}

#[test]
fn image_that_lacks_the_newest_backup_deletes_nothing_and_takes_over_into_another_series() {
    let Simulation { prefix, bucket, clusters, .. } = Simulation::new(0);
    let with_log = |log| RunningCluster { log, ..clusters[0].clone() };
    let retention = BackupRetention { origin: BackupOrigin::Schedule, keep: NonZeroU32::new(1) };
    let save_as = |cluster: &RunningCluster| {
        save(&prefix, cluster, retention, 0, &mut |store, base| {
            upload_chain(&**store, base, 0, &cluster.log, false)
        })
    };
    let before_the_image = with_log(AppliedLog { last_index: 5, ..parted_log(1) });
    let original = with_log(parted_log(1));
    save_as(&before_the_image).unwrap();
    let newest = save_as(&original).unwrap().url;

    bucket.lock().changes.clear();
    let image = with_log(parted_log(2));
    assert!(save_as(&image).unwrap_err().is::<ForeignPrefixError>());
    assert!(save_as(&before_the_image).unwrap_err().to_string().contains("less of the log"));
    assert!(bucket.lock().changes.is_empty());

    assert!(prefix.take_over(&original, GENESIS_HASH, None, 1).unwrap().was_writer);
    assert!(!prefix.take_over(&image, GENESIS_HASH, None, 1).unwrap().was_writer);
    assert!(save_as(&original).unwrap_err().is::<ForeignPrefixError>());
    save_as(&image).unwrap();
    let (_, series, number) = layout::split_key(&newest);
    assert!(prefix.series(series.unwrap()).find(number.unwrap()).unwrap().is_some());
}

#[derive(Clone, Copy, Debug)]
enum CommandKind {
    Save(BackupRetention),
    TakeOver,
}

struct RunningCommand {
    cluster: usize,
    kind: CommandKind,
    /// Its share of the requests. A slow command outlasts several others.
    speed: u32,
    /// Receives a message at each request, and closes when the command ends.
    waiting: Receiver<()>,
    fates: Sender<RequestFate>,
    /// Returns the URL of the saved backup.
    thread: JoinHandle<anyhow::Result<String>>,
}

struct Simulation {
    random: SmallRng,
    bucket: Arc<Mutex<SimulatedBucket>>,
    /// The prefix, for requests that are served at once.
    prefix: BackupPrefix,
    clusters: Vec<RunningCluster>,
    running: Vec<RunningCommand>,
    /// The cluster that has the prefix, and its series.
    writer: Option<(usize, String)>,
    /// The cluster that each series was given to.
    owners: BTreeMap<String, usize>,
    /// The highest number that a record of each series has had.
    newest: BTreeMap<String, u64>,
    /// The keys of the records that were saved by hand, and that no command was asked to delete.
    manual_records: BTreeSet<String>,
    /// Whether commands give `--keep`.
    commands_delete: bool,
    coverage: BTreeSet<&'static str>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        let bucket = Arc::new(Mutex::new(SimulatedBucket::default()));
        let client = SimulatedClient { bucket: bucket.clone(), turns: None };
        Self {
            bucket,
            prefix: BackupPrefix::new(Arc::new(client), PREFIX),
            clusters: create_clusters(&mut random),
            running: Vec::new(),
            writer: None,
            owners: BTreeMap::new(),
            newest: BTreeMap::new(),
            manual_records: BTreeSet::new(),
            commands_delete: random.random_bool(0.3),
            coverage: BTreeSet::new(),
            random,
        }
    }

    fn run(mut self) -> BTreeSet<&'static str> {
        let mut started = 0;
        while started < COMMAND_COUNT || !self.running.is_empty() {
            if self.running.is_empty() {
                self.bucket.lock().now = self.random.random_range(0..YEAR_SECONDS);
                self.replace_member();
            }
            let has_room = self.running.len() < CONCURRENT_COMMAND_COUNT_MAX;
            if started < COMMAND_COUNT
                && (self.running.is_empty() || (has_room && self.random.random_bool(0.04)))
            {
                self.start_command();
                started += 1;
            }
            self.serve_request();
        }
        self.check_final_save();
        self.coverage
    }

    /// Replaces one of the writer's members, as its leader's schedule sees it.
    fn replace_member(&mut self) {
        let Some((writer, _)) = self.writer else { return };
        if !self.random.random_bool(0.3) {
            return;
        }
        let cluster = &mut self.clusters[writer];
        let leaving = *cluster.identity.members.keys().choose(&mut self.random).unwrap();
        add_member(&mut cluster.identity, &mut self.random);
        self.prefix.confirm_writer(cluster).unwrap();
        cluster.identity.members.remove(&leaving);
        self.prefix.confirm_writer(cluster).unwrap();

        self.check_changes(writer, false);
        self.coverage.insert("new members");
    }

    fn start_command(&mut self) {
        let cluster = match self.writer {
            Some((writer, _)) if self.random.random_bool(0.6) => writer,
            _ => self.random.random_range(0..self.clusters.len()),
        };
        let keep = NonZeroU32::new(self.random.random_range(1..=3));
        let kind = match self.random.random_range(0..10) {
            0 => CommandKind::TakeOver,
            1 | 2 => {
                let keep = keep.filter(|_| self.commands_delete);
                CommandKind::Save(BackupRetention { origin: BackupOrigin::Command, keep })
            }
            _ => CommandKind::Save(BackupRetention { origin: BackupOrigin::Schedule, keep }),
        };

        let (waiting_sender, waiting) = mpsc::channel();
        let (fates, fate_receiver) = mpsc::channel();
        let turns =
            RequestTurns { waiting: waiting_sender, fates: fate_receiver, is_killed: false };
        let client =
            SimulatedClient { bucket: self.bucket.clone(), turns: Some(Mutex::new(turns)) };
        let prefix = BackupPrefix::new(Arc::new(client), PREFIX);
        let identity = self.clusters[cluster].clone();
        let nonce = self.random.random();
        let replaces_state = self.random.random_bool(0.3);
        let thread = thread::Builder::new().spawn(move || match kind {
            CommandKind::TakeOver => {
                Ok(prefix.take_over(&identity, GENESIS_HASH, None, nonce)?.record.series)
            }
            CommandKind::Save(retention) => {
                let saved = save(&prefix, &identity, retention, nonce, &mut |store, base| {
                    upload_chain(&**store, base, cluster, &identity.log, replaces_state)
                });
                Ok(saved?.url)
            }
        });

        waiting.recv().unwrap();
        let speed = [1, 10, 10][self.random.random_range(0..3)];
        let thread = thread.unwrap();
        self.running.push(RunningCommand { cluster, kind, speed, waiting, fates, thread });
    }

    fn serve_request(&mut self) {
        let turns = self.running.iter().enumerate();
        let turns = turns.flat_map(|(index, command)| (0..command.speed).map(move |_| index));
        let index = turns.choose(&mut self.random).unwrap();
        let fate = match self.random.random_range(0..200) {
            0 => RequestFate::KilledBefore,
            1 => RequestFate::KilledAfter,
            _ => RequestFate::Served,
        };
        if fate != RequestFate::Served {
            self.coverage.insert("kill");
        }

        let command = &self.running[index];
        command.fates.send(fate).unwrap();
        let has_ended = command.waiting.recv().is_err();
        self.bucket.lock().now += 1;
        self.check_changes(command.cluster, matches!(command.kind, CommandKind::TakeOver));
        if has_ended {
            let command = self.running.remove(index);
            self.record_result(command);
        }
    }

    fn record_result(&mut self, command: RunningCommand) {
        match (command.thread.join().unwrap(), command.kind) {
            (Ok(url), CommandKind::Save(retention)) => {
                self.coverage.insert("save");
                if retention.origin == BackupOrigin::Command && !self.commands_delete {
                    let (_, series, number) = layout::split_key(&url);
                    let key = self.prefix.series(series.unwrap()).record_key(number.unwrap());
                    self.manual_records.insert(key);
                    self.check_prefix();
                }
            }
            (Err(error), _) if error.is::<ForeignPrefixError>() => {
                self.coverage.insert("refusal");
            }
            _ => {}
        }
    }

    /// Checks the changes that a command of `cluster` has just made.
    fn check_changes(&mut self, cluster: usize, is_take_over: bool) {
        let changes = std::mem::take(&mut self.bucket.lock().changes);
        for change in &changes {
            let (ObjectChange::Created(key) | ObjectChange::Deleted(key)) = change;
            match (change, &key.split('/').collect::<Vec<_>>()[1..]) {
                (ObjectChange::Created(_), ["writers", _]) => {
                    self.check_new_writer(key, cluster, is_take_over);
                }
                (ObjectChange::Created(_), [series, "backups", name]) => {
                    assert_eq!(self.owners[*series], cluster, "{key} is saved by another cluster");
                    let number = name.trim_end_matches(".json").parse().unwrap();
                    let newest = self.newest.entry((*series).to_owned()).or_default();
                    *newest = (*newest).max(number);
                }
                (ObjectChange::Deleted(_), [series, "backups", _]) => {
                    assert_eq!(
                        self.owners[*series], cluster,
                        "{key} is deleted by another cluster"
                    );
                    self.coverage.insert("deletion");
                }
                (_, [_, "data", _]) => {}
                _ => panic!("unexpected change {change:?}"),
            }
        }
        if !changes.is_empty() {
            self.check_prefix();
        }
    }

    fn check_new_writer(&mut self, key: &str, cluster: usize, is_take_over: bool) {
        let content = self.prefix.store.get(key).unwrap().unwrap();
        let WriterRecord { series, .. } = serde_json::from_slice(&content).unwrap();
        if let Some(earlier) = self.writer.replace((cluster, series.clone()))
            && earlier != (cluster, series.clone())
        {
            assert!(is_take_over, "the prefix has changed hands without a command");
            self.coverage.insert("take-over");
        }
        assert_eq!(*self.owners.entry(series).or_insert(cluster), cluster);
    }

    fn check_prefix(&self) {
        for key in &self.manual_records {
            assert!(self.bucket.lock().objects.contains_key(key), "{key} was saved by hand");
        }
        for (name, number) in &self.newest {
            let series = self.prefix.series(name);
            let newest = series.read_newest().unwrap().unwrap();
            assert_eq!(newest.number, *number);
            for kept in newest.record.kept.iter().flat_map(BTreeMap::keys) {
                self.check_files(&series.find(*kept).unwrap().expect("a kept backup exists"));
            }
        }

        let Some((_, series)) = &self.writer else { return };
        if let Some(number) = self.newest.get(series) {
            let restored = self.prefix.read_newest().unwrap().unwrap();
            assert_eq!(restored.url(), self.prefix.series(series).url(number));
        }
    }

    fn check_files(&self, backup: &StoredBackup) {
        let owner = self.owners[&backup.series.name] as u8;
        for (file, _) in backup.record.manifest.files() {
            let content =
                self.prefix.store.get(&backup.series.data_key(&layout::piece_name(file, 0)));
            assert_eq!(content.unwrap(), Some(vec![owner]), "{file} of {}", backup.url());
        }
    }

    /// Checks that only the writer can save, and that its save leaves nothing unused.
    fn check_final_save(&mut self) {
        let Some((writer, name)) = self.writer.clone() else { return };
        let retention = BackupRetention { origin: BackupOrigin::Command, keep: NonZeroU32::new(1) };
        self.manual_records.clear();
        for (cluster, identity) in self.clusters.clone().iter().enumerate() {
            let saved = save(&self.prefix, identity, retention, 0, &mut |store, base| {
                assert_eq!(cluster, writer, "another cluster uploads");
                upload_chain(&**store, base, cluster, &identity.log, false)
            });
            match saved {
                Ok(saved) => assert_eq!(cluster, writer, "{saved:?}"),
                Err(error) => {
                    assert_ne!(cluster, writer, "{error:#}");
                    assert!(self.bucket.lock().changes.is_empty());
                }
            }
            self.check_changes(cluster, false);
        }

        let series = self.prefix.series(&name);
        assert_eq!(series.list_records().unwrap().len(), 1);
        let file_count = series.read_newest().unwrap().unwrap().record.manifest.files().count();
        assert_eq!(series.list_data().unwrap().objects.len(), file_count);

        let other_chain = if writer == UNRELATED { 0 } else { UNRELATED };
        let refusal = self.prefix.take_over(&self.clusters[other_chain], GENESIS_HASH, None, 0);
        assert!(refusal.unwrap_err().to_string().contains("its own prefix"));
    }
}
