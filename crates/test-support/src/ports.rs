//! Reserves ports across all test processes of a user.
//!
//! A process reserves port `n` by locking byte `n` of a shared file. The kernel releases the lock
//! when the process exits, so a port stays reserved while a node restarts. `tests/support.py` uses
//! the same file and range.

use nix::{
    fcntl::{FcntlArg, fcntl},
    libc,
    unistd::Uid,
};
use parking_lot::Mutex;
use std::{fs::File, net::Ipv4Addr, ops::Range, sync::LazyLock};
use tokio::net::TcpSocket;

/// The range from which tests reserve ports. It lies below the ephemeral range, and below the
/// benchmarks' ports.
const TEST_PORT_RANGE: Range<u16> = 10_000..18_000;

/// Reserves `count` consecutive ports until this process exits, and returns the first.
pub fn reserve_ports(count: u16) -> u16 {
    // Locks do not exclude the process that holds them, so it visits each port only once.
    static NEXT: Mutex<u16> = Mutex::new(TEST_PORT_RANGE.start);
    let mut next = NEXT.lock();
    let first = (*next..=TEST_PORT_RANGE.end - count)
        .find(|&first| try_lock_ports(first, count) && (first..first + count).all(is_port_free))
        .unwrap_or_else(|| panic!("no {count} consecutive ports are free in {TEST_PORT_RANGE:?}"));
    *next = first + count;
    first
}

/// Returns whether 127.0.0.2 and 127.0.0.3 can be bound, and reports a skip otherwise. macOS
/// configures only 127.0.0.1.
pub fn has_loopback_aliases() -> bool {
    let can_bind = |host: u8| {
        TcpSocket::new_v4().unwrap().bind((Ipv4Addr::new(127, 0, 0, host), 0).into()).is_ok()
    };
    let has_aliases = can_bind(2) && can_bind(3);
    if !has_aliases {
        crate::report_skipped_test("the loopback addresses 127.0.0.2 and 127.0.0.3", None);
    }
    has_aliases
}

fn try_lock_ports(first: u16, count: u16) -> bool {
    // The path ignores `TMPDIR`, which may differ between processes that share the ports.
    static FILE: LazyLock<File> = LazyLock::new(|| {
        let path = format!("/tmp/blockraft-test-ports-{}.lock", Uid::current());
        let file = File::options().create(true).append(true).open(&path);
        file.unwrap_or_else(|error| panic!("cannot open {path}: {error}"))
    });
    let lock = libc::flock {
        l_type: libc::F_WRLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: first.into(),
        l_len: count.into(),
        l_pid: 0,
    };
    fcntl(&*FILE, FcntlArg::F_SETLK(&lock)).is_ok()
}

/// Returns whether a port can be bound. It does not listen, because a child process that another
/// thread is spawning would briefly inherit the listener and keep the port busy.
fn is_port_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{env, net::TcpListener, process::Command, thread};

    #[test]
    fn reserved_ports_are_not_given_out_again_in_any_process() {
        let first = reserve_ports(3);
        if let Ok(reserved) = env::var("PORTS_OF_PARENT") {
            return assert!(first.abs_diff(reserved.parse().unwrap()) >= 3);
        }
        assert!(reserve_ports(1) >= first + 3);
        let mut child = Command::new(env::current_exe().unwrap());
        child.arg(thread::current().name().unwrap()).env("PORTS_OF_PARENT", first.to_string());
        let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
        assert!(output.contains("ok. 1 passed"), "{output}");
    }

    #[test]
    fn a_port_with_a_listener_is_not_free() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!is_port_free(listener.local_addr().unwrap().port()));
    }
}
