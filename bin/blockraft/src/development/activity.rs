//! Prints the lines of a development node's transactions and blocks.

use crate::system::output;
use tokio::sync::mpsc;

/// Lines that wait for the terminal; more are left out.
const QUEUE_LEN_MAX: usize = 4_096;

/// Starts a thread that prints the lines sent to it, including `console.log` lines if `with_console` is set. The separate thread
/// keeps a blocked output from stalling the node.
pub(crate) fn printer(with_console: bool) -> Option<mpsc::Sender<String>> {
    let (lines, mut queue) = mpsc::channel::<String>(QUEUE_LEN_MAX);
    let print = move || {
        while let Some(line) = queue.blocking_recv() {
            let is_wanted = with_console || !line.starts_with("console.log");
            if is_wanted && !output::line(&line) {
                return;
            }
        }
    };
    let printing = std::thread::Builder::new().name("activity".to_owned()).spawn(print);
    printing.ok().map(|_| lines)
}
