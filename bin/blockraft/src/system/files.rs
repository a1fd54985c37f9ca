//! How many files a serving process may have open: each client is one.

/// Raises the number to the most that the system lets this process choose. The usual 1,024 are kept low for programs that
/// cannot count further.
pub(crate) fn open_as_many_as_allowed() {
    #[cfg(unix)]
    {
        use nix::sys::resource::{Resource::RLIMIT_NOFILE, getrlimit, setrlimit};
        /// The highest number that every macOS takes. Its hard limit is infinite, which it may refuse as a soft one.
        const OPEN_MAX: nix::sys::resource::rlim_t = 10_240;
        let raised = getrlimit(RLIMIT_NOFILE).and_then(|(soft, hard)| {
            setrlimit(RLIMIT_NOFILE, hard, hard)
                .or_else(|_| setrlimit(RLIMIT_NOFILE, OPEN_MAX.min(hard).max(soft), hard))
        });
        if let Err(error) = raised {
            tracing::debug!(%error, "the number of open files stays as it is");
        }
    }
}
