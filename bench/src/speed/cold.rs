//! The measurements that read a large data directory which is not in the page cache.

use super::{
    Bench,
    loads::{IN_BATCHES, send},
    nodes::{BLOCK_TIME, Program, Role},
    requests::NO_BLOCKS,
};
use crate::{
    accounts, compare::Sending, generate, genesis::CHAIN_ID, process::Process, workload::SignedTx,
};
use alloy_primitives::{Address, B256, U64, U256};
use alloy_signer_local::PrivateKeySigner;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

/// Code of a contract that adds 1 to [`SLOTS_PER_CALL`] consecutive slots. The first word of the
/// input names the lowest.
pub(super) const COUNTER: &str = "0x5f3560c881015b600190038054600101815581811160065700";
/// Number of counter contracts. There are several because a contract's storage lies in one shard.
pub(super) const COUNTER_COUNT: u64 = 16;
const SLOTS_PER_CALL: u64 = 200;
const CALL_GAS: u64 = 4_600_000;
/// Number of calls per batch while the chain is prefilled. They use less than half a block, so that
/// the base fee does not rise.
const FILL_CALLS: u64 = 100;
/// Number of calls in one measurement of cold storage slots. They fit in one block.
const COLD_CALLS: u64 = 200;
/// Timeout of a backup, a verification or a scrub.
const COMMAND_WITHIN: Duration = Duration::from_secs(1_800);

/// A chain that the baseline program has prefilled with storage slots. Each program has its own
/// copy of the data directory.
pub(super) struct Filled {
    signers: Vec<PrivateKeySigner>,
    /// Number of calls that write every slot once.
    calls: u64,
    /// The head block number after prefilling.
    head: u64,
    /// Number of calls sent so far to the baseline's copy and to the tested program's copy.
    sent: [u64; 2],
    /// Whether a backup of the program under test has been verified.
    is_verified: bool,
}

impl Filled {
    const fn keys(&self) -> u64 {
        self.calls * SLOTS_PER_CALL
    }

    /// Returns the contract and the lowest slot of a call. After the fill, calls update the same
    /// slots again.
    fn target(&self, number: u64) -> (Address, B256) {
        let index = number % self.calls;
        (counter_address(index % COUNTER_COUNT), U256::from(index * SLOTS_PER_CALL).into())
    }

    fn sign(&self, numbers: Range<u64>) -> Vec<SignedTx> {
        let senders = self.signers.len() as u64;
        let sign = |number: u64| {
            let signer = &self.signers[(number % senders) as usize];
            let (to, slot) = self.target(number);
            generate::call(signer, CHAIN_ID, number / senders, to, slot.into(), CALL_GAS)
        };
        numbers.map(sign).collect()
    }
}

impl Bench<'_> {
    /// Fills a data directory through the baseline and copies it for each program, unless that has
    /// been done already.
    pub(super) async fn fill(&mut self) -> anyhow::Result<()> {
        if self.filled.is_some() {
            return Ok(());
        }
        let (Some(baseline), Some(tested)) =
            (self.program(Role::Baseline), self.program(Role::Tested))
        else {
            anyhow::bail!(
                "the cold-cache benchmarks need both the current binary and the baseline binary (--baseline)"
            );
        };
        let original = self.scenario.dir.join("filled");
        ensure!(
            !original.exists(),
            "cannot run this benchmark: an earlier step failed to fill the data directory with test data"
        );
        let calls = self.args.keys.div_ceil(SLOTS_PER_CALL);
        let signers = accounts::senders(self.args.accounts.into());
        let mut filled = Filled { signers, calls, head: 0, sent: [calls; 2], is_verified: false };
        let mut node = self.start_dev(baseline, &original, 0.0).await?;
        for first in (0..calls).step_by(FILL_CALLS as usize) {
            if first.is_multiple_of(25 * FILL_CALLS) {
                let done = first * SLOTS_PER_CALL;
                let keys = filled.keys();
                self.scenario.format.note(format_args!("  filling: {done} of {keys} keys"));
            }
            let transactions = filled.sign(first..calls.min(first + FILL_CALLS));
            send(&node, transactions, Sending { connections: 1, batch: FILL_CALLS as usize })
                .await?;
        }
        filled.head = node.client.call::<U64>("eth_blockNumber", json!([])).await?.to();
        node.stop()?;
        // Both programs get a copy, because a copy is less fragmented on disk than the original.
        for program in [baseline, tested] {
            let copy = self.datadir(program);
            for file in files(&original)? {
                let target = copy.join(file.strip_prefix(&original)?);
                fs::create_dir_all(
                    target
                        .parent()
                        .context("the path of the copied file has no parent directory")?,
                )?;
                fs::copy(&file, target)?;
            }
            // The first start may migrate the directory, which is not measured.
            self.start_dev(program, &copy, NO_BLOCKS).await?.stop()?;
        }
        fs::remove_dir_all(original)?;
        self.filled = Some(filled);
        Ok(())
    }

    /// Returns the backup speed in keys per second, on a node that has just started. The first
    /// backup of the program under test is also verified.
    pub(super) async fn backup_rate(
        &mut self,
        program: &Program,
        dir: &Path,
    ) -> anyhow::Result<f64> {
        let datadir = self.evicted_datadir(program)?;
        let file = dir.join("backup");
        let node = self.start_dev(program, &datadir, NO_BLOCKS).await?;
        let mut save = Command::new(&program.path);
        save.args(["snapshot", "save"]).arg(&file).arg("--datadir").arg(&datadir);
        let (saved, seconds) = run_timed(save, &dir.join("save.log")).await?;
        node.stop()?;
        let filled = self.filled()?;
        let is_complete = saved["block"].as_u64() >= Some(filled.head)
            && fs::metadata(&file)?.len() >= filled.keys();
        ensure!(
            is_complete,
            "the backup is incomplete: it ends before the test chain's head, or is too small to hold its state; \
             `blockraft snapshot save` reported {saved}"
        );
        if program.role == Role::Tested && !filled.is_verified {
            let mut verify = Command::new(&program.path);
            verify.args(["snapshot", "verify"]).arg(&file);
            run_timed(verify, &dir.join("verify.log")).await?;
            filled.is_verified = true;
        }
        Ok(filled.keys() as f64 / seconds)
    }

    /// Returns the scrub speed in keys per second.
    pub(super) async fn scrub_rate(
        &mut self,
        program: &Program,
        dir: &Path,
    ) -> anyhow::Result<f64> {
        let mut scrub = Command::new(&program.path);
        scrub.args(["db", "scrub", "--datadir"]).arg(self.evicted_datadir(program)?);
        let (report, seconds) = run_timed(scrub, &dir.join("scrub.log")).await?;
        let keys = self.filled()?.keys();
        ensure!(
            report["slots"].as_u64() >= Some(keys),
            "the scrub did not check all storage slots: {report}"
        );
        Ok(keys as f64 / seconds)
    }

    /// Returns the storage slots per second that calls update on a node that has just started, from
    /// the first send to the last block.
    pub(super) async fn cold_slot_rate(&mut self, program: &Program) -> anyhow::Result<f64> {
        let datadir = self.evicted_datadir(program)?;
        let mut node = self.start_dev(program, &datadir, BLOCK_TIME).await?;
        let filled = self.filled()?;
        let sent = &mut filled.sent[usize::from(program.role == Role::Tested)];
        let numbers = *sent..*sent + COLD_CALLS.min(filled.calls);
        *sent = numbers.end;
        let report = send(&node, filled.sign(numbers.clone()), IN_BATCHES).await?;
        for number in numbers {
            let (contract, slot) = filled.target(number);
            let expected = number / filled.calls + 1;
            let params = json!([contract, slot, "latest"]);
            let value: U256 = node.client.call("eth_getStorageAt", params).await?;
            ensure!(
                value == U256::from(expected),
                "storage slot {slot} has the value {value}, expected {expected}"
            );
        }
        node.stop()?;
        Ok(report.included_per_s * SLOTS_PER_CALL as f64)
    }

    fn filled(&mut self) -> anyhow::Result<&mut Filled> {
        self.filled.as_mut().context("the data directory has not been filled with test data")
    }

    fn datadir(&self, program: &Program) -> PathBuf {
        self.scenario.dir.join(format!("filled-{program}"))
    }

    /// Removes a program's data directory from the page cache, and returns its path.
    fn evicted_datadir(&self, program: &Program) -> anyhow::Result<PathBuf> {
        let datadir = self.datadir(program);
        for path in files(&datadir)? {
            let file = File::open(path)?;
            // The kernel keeps dirty pages.
            file.sync_data()?;
            #[cfg(target_os = "linux")]
            nix::fcntl::posix_fadvise(
                &file,
                0,
                0,
                nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED,
            )?;
        }
        Ok(datadir)
    }
}

/// Returns the address of the counter contract with this index.
pub(super) const fn counter_address(index: u64) -> Address {
    Address::repeat_byte(0x70 + index as u8)
}

/// Returns whether files in a folder can be removed from the page cache.
#[cfg(target_os = "linux")]
pub(super) fn can_evict(dir: &Path) -> anyhow::Result<bool> {
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};
    Ok(statfs(dir)?.filesystem_type() != TMPFS_MAGIC)
}

/// Returns false, because only Linux has the call that removes a file from the page cache.
#[cfg(not(target_os = "linux"))]
pub(super) fn can_evict(_: &Path) -> anyhow::Result<bool> {
    Ok(false)
}

/// Runs a `blockraft` command that must succeed, and returns its JSON result and its duration in
/// seconds.
async fn run_timed(mut command: Command, log: &Path) -> anyhow::Result<(Value, f64)> {
    let start = Instant::now();
    Process::start(command.args(["-o", "json"]), log)?.succeed(COMMAND_WITHIN).await?;
    let seconds = start.elapsed().as_secs_f64();
    // Progress lines precede the result.
    let text = fs::read_to_string(log)?;
    let result: String = text.lines().skip_while(|line| !line.starts_with('{')).collect();
    let result = serde_json::from_str(&result);
    Ok((
        result.with_context(|| format!("{} contains no benchmark result", log.display()))?,
        seconds,
    ))
}

/// Returns the regular files in a folder and below it.
fn files(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            all.extend(files(&path)?);
        } else if path.is_file() {
            all.push(path);
        }
    }
    Ok(all)
}
