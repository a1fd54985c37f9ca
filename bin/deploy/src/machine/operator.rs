//! The operator's requests on standard input, and the end of all waits when the operator is gone.

use crate::{deadline::Deadline, protocol::KEEPALIVE_INTERVAL};
use std::{
    error::Error,
    fmt, io, iter,
    sync::{
        Mutex, PoisonError,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

/// The number of missed keepalives after which the operator counts as gone.
const MISSED_KEEPALIVE_COUNT_MAX: u32 = 6;
/// The time that a step gets after the end of the input. An ordinary restart finishes within it.
const FINISH_WAIT: Duration = Duration::from_secs(5);
const PRESENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time from which the operator counts as gone; `None` for a command without a connection.
static DEPARTURE: Mutex<Option<Deadline>> = Mutex::new(None);

/// The error of a wait that has ended because the operator is gone.
#[derive(Debug)]
pub(super) struct OperatorGone;

/// Returns the requests, one in each line, until the operator is gone.
pub(super) fn requests() -> io::Result<impl Iterator<Item = String>> {
    let silence = MISSED_KEEPALIVE_COUNT_MAX * KEEPALIVE_INTERVAL;
    expect_departure_in(silence);
    let (sender, lines) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            expect_departure_in(silence);
            // Keepalives are not queued, so that the end of the input is seen during a step.
            if !line.is_empty() && sender.send(line).is_err() {
                return;
            }
        }
        expect_departure_in(FINISH_WAIT);
    })?;

    Ok(iter::from_fn(move || {
        loop {
            match lines.recv_timeout(PRESENCE_CHECK_INTERVAL) {
                Err(RecvTimeoutError::Timeout) if ensure_present().is_ok() => {}
                received => return received.ok(),
            }
        }
    }))
}

/// Fails once the operator is gone. Every long wait calls it, because it holds the machine's lock.
pub(super) fn ensure_present() -> Result<(), OperatorGone> {
    let departure = DEPARTURE.lock().unwrap_or_else(PoisonError::into_inner);
    if departure.as_ref().is_some_and(Deadline::has_passed) { Err(OperatorGone) } else { Ok(()) }
}

fn expect_departure_in(duration: Duration) {
    *DEPARTURE.lock().unwrap_or_else(PoisonError::into_inner) = Some(Deadline::after(duration));
}

impl fmt::Display for OperatorGone {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the command was interrupted: repeat it")
    }
}

impl Error for OperatorGone {}
