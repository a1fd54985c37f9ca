//! Host names of members, resolved in the background so that no reconnection or election waits for
//! a name server.
//!
//! Only the first connection to a name waits for a lookup. Later ones use the last result and the
//! last address that worked, and start a lookup whose result serves the next attempt. They also try
//! the IP address from which the member has last connected, because a name server may cache its
//! former address for a long time.

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fmt, io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::Arc,
    thread,
    time::Duration,
};
use tokio::{
    net::{TcpStream, lookup_host},
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The shortest time between two lookups of a name that has addresses. A lookup that takes longer
/// is mentioned in errors.
const DNS_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between lookups that confirm the address of an open connection.
const DNS_CONFIRMATION_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before the next address of a name is tried concurrently (Happy Eyeballs, RFC 8305).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of cached names. Joining nodes announce theirs, so the membership does not
/// bound it.
const DNS_CACHE_LEN_MAX: usize = 1024;

type DnsLookupFn = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// The error of an attempt to connect. The dialler adds the state of the lookup to I/O errors.
pub trait DialError: Sized {
    /// Wraps an I/O error.
    fn from_io_error(error: io::Error) -> Self;

    /// Returns the I/O error, or this error unchanged if the peer was reached and rejected.
    fn into_io_error(self) -> Result<io::Error, Self>;
}

impl DialError for io::Error {
    fn from_io_error(error: Self) -> Self {
        error
    }

    fn into_io_error(self) -> Result<Self, Self> {
        Ok(self)
    }
}

/// A caching DNS resolver for members' host names; cheap to clone.
#[derive(Clone)]
pub struct CachingDnsResolver {
    lookup: Arc<DnsLookupFn>,
    /// The cached lookups, by `host:port`.
    cache: Arc<Mutex<BTreeMap<String, watch::Sender<DnsCacheEntry>>>>,
}

#[derive(Debug, Default)]
struct DnsCacheEntry {
    /// The result of the last lookup that succeeded.
    resolved: Vec<SocketAddr>,
    last_reached: Option<SocketAddr>,
    /// The address from which the member last connected. See
    /// [`CachingDnsResolver::suggest_fallback_ip`].
    suggested: Option<SocketAddr>,
    /// The error of the last lookup, if it failed.
    error: Option<String>,
    /// The time at which the last lookup started.
    lookup_started_at: Option<Instant>,
    is_lookup_pending: bool,
}

impl Default for CachingDnsResolver {
    fn default() -> Self {
        Self::new(|address| Ok(address.to_socket_addrs()?.collect()))
    }
}

impl fmt::Debug for CachingDnsResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachingDnsResolver").finish_non_exhaustive()
    }
}

impl CachingDnsResolver {
    /// Creates a resolver over a blocking lookup function.
    pub fn new(
        lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self { lookup: Arc::new(lookup), cache: Arc::default() }
    }

    /// Runs `attempt` on the socket addresses of `address` until one succeeds. A name without known
    /// addresses first waits up to `lookup_timeout` for its lookup, which continues afterwards.
    pub async fn dial<T, E: DialError, F: Future<Output = Result<T, E>>>(
        &self,
        address: &str,
        lookup_timeout: Duration,
        attempt: impl Fn(SocketAddr) -> F,
    ) -> Result<T, E> {
        if let Ok(literal) = address.parse() {
            return attempt(literal).await;
        }
        let name = self.refresh(address);
        let mut changes = name.subscribe();
        let is_decided =
            |name: &DnsCacheEntry| !name.is_lookup_pending || !name.resolved.is_empty();
        let _ = timeout(lookup_timeout, async { changes.wait_for(is_decided).await.is_ok() }).await;
        let candidates = name.borrow().candidates();
        let error = match dial_first_reachable(candidates, attempt).await {
            Ok((reached, value)) => {
                name.send_modify(|name| name.last_reached = Some(reached));
                return Ok(value);
            }
            Err(Some(error)) => Some(error.into_io_error()?),
            Err(None) => None,
        };
        let error = name.borrow().connection_error(address, error);
        Err(E::from_io_error(error))
    }

    /// Returns whether a new connection to `address` would go to `peer` too. It never waits.
    ///
    /// A cached IP address may have passed to another member. A caller whose handshake does not
    /// notice that checks its open connections here, which also keeps the lookup recent.
    pub fn leads_to(&self, address: &str, peer: SocketAddr) -> bool {
        let Some(name) = self.cache.lock().get(address).cloned() else { return true };
        let looked_up_at = name.borrow().lookup_started_at;
        if looked_up_at.is_none_or(|at| at.elapsed() >= DNS_CONFIRMATION_INTERVAL) {
            self.refresh(address);
        }

        let entry = name.borrow();
        entry.last_reached == Some(peer) && entry.resolved.contains(&peer)
    }

    /// Adds `ip` as the last candidate for a host name, at the name's port. The handshake decides
    /// whether the member is there.
    pub fn suggest_fallback_ip(&self, address: &str, ip: IpAddr) {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        if let Some(port) = port.filter(|_| address.parse::<SocketAddr>().is_err()) {
            let suggested = SocketAddr::new(ip.to_canonical(), port);
            self.refresh(address).send_modify(|name| name.suggested = Some(suggested));
        }
    }

    /// Returns the cache entry of a host name, and starts a lookup unless one is pending or recent.
    fn refresh(&self, address: &str) -> watch::Sender<DnsCacheEntry> {
        let name = {
            let mut names = self.cache.lock();
            if names.len() >= DNS_CACHE_LEN_MAX {
                names.retain(|_, name| name.borrow().last_reached.is_some());
            }
            names.entry(address.to_owned()).or_default().clone()
        };
        let is_due = name.send_if_modified(|name| {
            let is_due = !name.is_lookup_pending && (name.resolved.is_empty() || name.is_stale());
            if is_due {
                name.lookup_started_at = Some(Instant::now());
                name.is_lookup_pending = true;
            }
            is_due
        });
        if is_due {
            let lookup = self.lookup.clone();
            let address = address.to_owned();
            let entry = name.clone();
            let started = thread::Builder::new().name("name-lookup".to_owned()).spawn(move || {
                let result = lookup(&address);
                entry.send_modify(|name| name.finish_lookup(result));
            });
            if let Err(error) = started {
                name.send_modify(|name| name.finish_lookup(Err(error)));
            }
        }
        name
    }
}

impl DnsCacheEntry {
    fn is_stale(&self) -> bool {
        self.lookup_started_at.is_none_or(|at| at.elapsed() >= DNS_REFRESH_INTERVAL)
    }

    fn finish_lookup(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.is_lookup_pending = false;
        match result {
            Ok(resolved) if resolved.is_empty() => {
                self.error = Some("the name resolves to no address".to_owned())
            }
            Ok(resolved) => {
                self.resolved = resolved;
                self.error = None;
            }
            Err(error) => self.error = Some(error.to_string()),
        }
    }

    /// Returns the addresses to try. The last one that worked comes first, or last if the name no
    /// longer has it.
    fn candidates(&self) -> Vec<SocketAddr> {
        let mut candidates = self.resolved.clone();
        candidates.sort_by_key(|address| Some(*address) != self.last_reached);
        for fallback in self.suggested.into_iter().chain(self.last_reached) {
            if !candidates.contains(&fallback) {
                candidates.push(fallback);
            }
        }
        candidates
    }

    /// Returns the error of a failed connection, which names the lookup if that has failed or is
    /// overdue.
    fn connection_error(&self, address: &str, connecting: Option<io::Error>) -> io::Error {
        let is_overdue = self.is_lookup_pending && self.is_stale();
        let lookup = match &self.error {
            Some(error) => format!("the DNS lookup of {address} failed: {error}"),
            None => format!("the DNS lookup of {address} has not finished"),
        };
        match connecting {
            None => io::Error::other(lookup),
            Some(error) if self.error.is_none() && !is_overdue => error,
            Some(error) => io::Error::new(
                error.kind(),
                format!("{lookup}; at its last known address: {error}"),
            ),
        }
    }
}

/// Looks up `HOST:PORT`, and connects to the first of its addresses that responds. Unlike
/// [`TcpStream::connect`], it does not wait for an address whose packets are dropped.
pub async fn connect_to_host(address: &str) -> io::Result<TcpStream> {
    let candidates = lookup_host(address).await?.collect();
    match dial_first_reachable(candidates, TcpStream::connect).await {
        Ok((_, stream)) => Ok(stream),
        Err(Some(error)) => Err(error),
        Err(None) => Err(io::Error::other("the name resolves to no address")),
    }
}

/// Tries the addresses in order, starting each when the previous one has failed or is slow. If all
/// fail, returns the first one's error.
async fn dial_first_reachable<T, E, F: Future<Output = Result<T, E>>>(
    candidates: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<(SocketAddr, T), Option<E>> {
    let first = candidates.first().copied();
    let mut first_error = None;
    let mut waiting = candidates.into_iter();
    let mut running = FuturesUnordered::new();
    loop {
        if let Some(address) = waiting.next() {
            let attempt = attempt(address);
            running.push(async move { (address, attempt.await) });
        }
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some((address, Ok(value))) => return Ok((address, value)),
                Some((address, Err(error))) if Some(address) == first => first_error = Some(error),
                Some((_, Err(_))) => {}
                None => return Err(first_error),
            },
            () = sleep(CONNECTION_ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "node1.test:8545";
    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn silent_address_is_skipped_and_a_former_one_is_given_up() {
        let [silent, former, current] =
            [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let record = Arc::new(Mutex::new(vec![silent, former]));
        let served = record.clone();
        let resolver = CachingDnsResolver::new(move |_| Ok(served.lock().clone()));
        let attempt = move |address: SocketAddr| async move {
            if address == silent {
                std::future::pending::<()>().await;
            }
            io::Result::Ok(address)
        };
        assert_eq!(resolver.dial(NAME, TIMEOUT, attempt).await.unwrap(), former);
        assert!(resolver.leads_to(NAME, former));

        *record.lock() = vec![current];
        let name = resolver.cache.lock()[NAME].clone();
        name.send_modify(|entry| entry.lookup_started_at = None);
        let mut lookups = name.subscribe();
        while resolver.leads_to(NAME, former) {
            timeout(TIMEOUT, lookups.changed()).await.unwrap().unwrap();
        }
        assert_eq!(resolver.dial(NAME, TIMEOUT, attempt).await.unwrap(), current);
        assert!(resolver.leads_to(NAME, current));
    }
}
