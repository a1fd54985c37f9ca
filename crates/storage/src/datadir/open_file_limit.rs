//! The limit on open files of a process. A store needs several for each shard, and each client's
//! connection counts as one.

use nix::sys::resource::{Resource::RLIMIT_NOFILE, getrlimit, rlim_t, setrlimit};

/// The highest soft limit on open files that every macOS accepts. Its hard limit is infinite, which
/// it may refuse as a soft one.
const MACOS_OPEN_FILES_MAX: rlim_t = 10_240;

/// Raises the process's soft limit on open files to the hard limit. The usual soft limit of 1,024
/// only protects programs that use `select`. Opening a database calls this, because a few stores
/// exceed the 256 files of macOS.
pub fn raise_open_file_limit() {
    let raised = getrlimit(RLIMIT_NOFILE).and_then(|(soft, hard)| {
        setrlimit(RLIMIT_NOFILE, hard, hard)
            .or_else(|_| setrlimit(RLIMIT_NOFILE, MACOS_OPEN_FILES_MAX.min(hard).max(soft), hard))
    });
    if let Err(error) = raised {
        tracing::debug!(%error, "failed to raise the open file limit; raise it with `ulimit -n` if the node runs out of file descriptors");
    }
}
