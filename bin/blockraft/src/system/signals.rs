//! SIGINT and SIGTERM, and the end of a parent process.

use std::io::Read;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
};

/// Completes at the first SIGINT or SIGTERM since this call, or, if asked, when standard input ends.
pub(crate) fn stop_requested(exit_with_parent: bool) -> impl Future<Output = std::io::Result<()>> {
    let (interrupt, terminate) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    async move {
        let (mut interrupt, mut terminate) = (interrupt?, terminate?);
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            () = parent_gone(), if exit_with_parent => {}
        }
        Ok(())
    }
}

/// The same, also when the terminal is closed: unless `nohup` has said that the process stays.
pub(crate) fn stop_or_hangup() -> impl Future<Output = std::io::Result<()>> {
    let stop = stop_requested(false);
    let hangup = (!is_hangup_ignored()).then(|| signal(SignalKind::hangup()));
    async move {
        let Some(mut hangup) = hangup.transpose()? else { return stop.await };
        tokio::select! {
            stop = stop => stop,
            _ = hangup.recv() => Ok(()),
        }
    }
}

/// Whether the process was started with SIGHUP ignored.
#[cfg(all(target_os = "linux", not(portable)))]
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    ignored.is_none_or(|mask| mask & 1 == 1)
}

/// Other systems tell that only to unsafe code. SIGHUP keeps its action there: it ends the process at once, unless it is ignored.
#[cfg(not(all(target_os = "linux", not(portable))))]
fn is_hangup_ignored() -> bool {
    true
}

/// Completes at the next SIGINT, which ends the node without a clean stop.
pub(crate) async fn interrupted_again() -> std::io::Result<()> {
    signal(SignalKind::interrupt())?.recv().await;
    Ok(())
}

/// Reads standard input on a thread of its own, which ends with the process: the runtime would wait
/// for a read of its own at shutdown, for as long as the parent keeps the pipe open.
async fn parent_gone() {
    let (gone, ended) = oneshot::channel();
    let reader = std::thread::Builder::new().name("parent-watch".to_owned()).spawn(move || {
        let mut byte = [0u8; 1];
        while matches!(std::io::stdin().read(&mut byte), Ok(n) if n > 0) {}
        // The receiver is gone if a signal came first.
        let _ = gone.send(());
    });
    match reader {
        // An error means that the thread is gone, and with it the way to know.
        Ok(_) => ended.await.unwrap_or(()),
        Err(error) => {
            tracing::warn!(%error, "cannot watch for the parent's end");
            std::future::pending().await
        }
    }
}
